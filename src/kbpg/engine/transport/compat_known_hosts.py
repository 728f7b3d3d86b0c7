"""Find the host keys that kbpg 0.1 saved. Unlike ssh, it added the port to a `HostKeyAlias`."""


def former_key_name(key_alias: str | None, port: int) -> str | None:
    return f"[{key_alias.lower()}]:{port}" if key_alias and port != 22 else None
