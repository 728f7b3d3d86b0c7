"""`docs/inventory.md` from the models: `python -m kbpg.inventory.reference > docs/inventory.md`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

from kbpg.inventory.document import human_size
from kbpg.inventory.model import DEFAULT, PRESETS, Inventory
from kbpg.inventory.prediction import recovery_times
from kbpg.inventory.services import OWNED
from kbpg.inventory.types import RESERVED_DATABASES, RESERVED_ROLES, Section, section_of

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo


# --- The presets as a table, with the recovery times predicted from them ---


PRESET_INTRODUCTION = f"""\
## Failover presets

`failover` names the preset. The inventory that comes with kbpg names `instant`; one without this key has
`{DEFAULT}`. A preset gives the defaults of the keys below, and a key that stands in its section wins. A leader that
goes silent costs about its `ttl`. The longer the timers, the longer a network may stutter, or a virtual machine
stand still, without a failover: [measurements](benchmarks.md#unnecessary-failovers).
"""
PREDICTION = """\
Predicted recovery times follow from these timers alone (`kbpg status` computes them from the inventory at hand): how
long one client that writes through PgBouncer usually waits between two acknowledged writes, and in brackets from the
luckiest moment for the fault to the unluckiest.
"""


def preset_inventory(name: str) -> Inventory:
    """Return a smallest inventory with the preset `name`; its hosts have addresses for documentation (RFC 5737)."""
    hosts = [{"name": f"host-{number}", "address": f"192.0.2.{number}"} for number in range(1, 5)]
    return Inventory.model_validate(
        {"cluster": {"name": "preset"}, "failover": name, "db": hosts[:3], "proxies": hosts[3:]}
    )


def preset_reference() -> str:
    """Return the section: the keys of each preset, and its predicted recovery times."""
    inventories = {name: preset_inventory(name) for name in PRESETS}
    keys = [(section, key) for section, values in PRESETS[DEFAULT].items() for key in values]
    values = {f"`{s}.{k}`": [f"`{PRESETS[name][s][k]}`" for name in PRESETS] for s, k in keys}
    times = {name: recovery_times(inventory) for name, inventory in inventories.items()}
    predicted = {
        recovery.title: [times[name][row].text for name in PRESETS]
        for row, recovery in enumerate(times[DEFAULT])
    }
    return "\n".join(
        [PRESET_INTRODUCTION, *_preset_table("key", values), PREDICTION, *_preset_table("fault", predicted)]
    )


def _preset_table(first: str, rows: Mapping[str, Iterable[str]]) -> list[str]:
    lines = [_line([first, *(f"`{name}`" for name in PRESETS)]), "|---" * (len(PRESETS) + 1) + "|"]
    return [*lines, *(_line([title, *cells]) for title, cells in rows.items()), ""]


def _line(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


# --- The sections and keys as tables ---


INTRODUCTION = """\
# The inventory

<!-- Written by `python -m kbpg.inventory.reference`; change the models, not this file. -->

One YAML file says what must be; `kbpg` reads it with `-i PATH`, by default `inventory.yaml` here.
`cluster`, `db` and `proxies` are required. The file that comes with kbpg has every other key with its
default, commented out.

- `kbpg inventory check` names every problem of the file at once, with line and path; it contacts no host.
- `kbpg inventory schema` prints its JSON Schema, for editors.

How values are read:

- The file is text in UTF-8, or in UTF-16 or UTF-32 as some editors on Windows save it, with any line ends and with or
  without a byte order mark. Where `kbpg config set` changes it, it is UTF-8 with LF afterwards.
- Sizes are bytes, or `kB`, `MB`, `GB`, `TB`, in upper or lower case. Each counts by 1024: `1.5GB`, `1.5 GiB` and
  `1536M` are the same. Durations are seconds, or `90s`, `30m`, `1.5h`, `1h30m`, `2 days`.
- A number may be in quotes, and may have `_` between its digits. A comma in a number is refused, and so is a
  number that begins with 0: both mean different things to different readers.
- `tls: off` and `tls: require` are short for a section with this `mode`.
- Paths are relative to the inventory's directory; `~/` is expanded.
- Where `true` or `false` is wanted, `yes`, `on`, `no` and `off` mean the same. Where text is wanted they are refused
  without quotes, and so is an unquoted `3.10`, because other YAML readers take them for something else.
- Values under `postgresql.parameters` are PostgreSQL's. Units in another spelling get PostgreSQL's: `64M` becomes
  `64MB`, `1h30m` becomes `90min`. `5m` is refused: it could be minutes or megabytes.
- Names of roles and databases are lower-case letters, digits and `_`: such names mean the same with and
  without quotes in SQL, psql, `pg_hba.conf` and `pgbouncer.ini`.
- Anchors, aliases, merge keys, tags, duplicate keys and a second document are refused.
"""

RULES = """\
## Rules between the keys

- Three db hosts, or a larger odd number; at least one proxy. Names and addresses differ across both lists.
- Addresses are IPv4 addresses, not names: Raft compares them as strings. Loopback, multicast, link-local and
  unspecified addresses are refused.
- `loop_wait + 2 * retry_timeout <= ttl`, or Patroni refuses the timers.
- With a `ttl` below 20 s, `prepare.max_clock_skew` is at most `ttl - loop_wait - retry_timeout - 1`.
- Ports differ where they meet: `postgresql`, `patroni`, `raft` and SSH on the db hosts; `primary`,
  `replicas`, `stats`, `pgbouncer` and SSH on the proxies.
- No host is called `ca` or `kbpg`: their certificates' files are not a host's.
- With `firewall: managed` no SSH port, whichever way SSH goes, is one of the ports of kbpg on that host.
  `allowed_clients` needs it, holds networks without host bits, no names, and not everyone's addresses.
- `load_balancer` is none of the hosts. `app_user` is not the superuser.
- `fingerprint` is one `SHA256:…` or a list, 43 characters of base64, as `ssh-keygen -lf` prints it on the host.
  Which of its keys a host shows is agreed in the connection: pin all of them, or at least the ed25519 one, which
  kbpg asks for first. Pinned, no other key is taken, not with `--accept-new-host-keys` either, and no entry in
  known_hosts is needed; an entry of the same type with another key, or a revoked key, still stops.
- Names under `databases` and `roles` are all different, also from `cluster.superuser` and from `NAME_ro`, by which
  PgBouncer serves each database for reads. Owners, groups and the places of grants are in the inventory.
- An entry of `databases` may name `cluster.database`, and one of `roles` `cluster.app_user`: it adds to what these
  have anyway. The application's role owns the application's database, whose pools are `pgbouncer.pool_size` and
  `pgbouncer.read_pool_size`.
- Patroni is 3.3.6 or newer, 3.3 or 4.x. `synchronous: quorum` needs Patroni 4; with 3.3 it becomes Patroni's
  `synchronous_mode: true` with named replicas: the death of one stalls commits for up to `ttl`.
- `haproxy.memory_limit`, where it is given, is at least 128 MB and 105 kB for each of `max_connections`;
  `pgbouncer.memory_limit` at least 64 MB and 64 kB for each client and each connection of its pools
  (`src/kbpg/inventory/rules.py`). Left out, it is as much, and never less than 1 GB.
- `max_parallel_maintenance_workers` stays 0 while pgvector is 0.6.0 to 0.8.1 (CVE-2026-3172).
- `wal_keep_size` below 16 MB becomes 16 MB, the least that Patroni takes. `maintenance_work_mem` becomes what
  `shared_buffers` leave of the smallest db host's memory, where it is more: a parallel build of an HNSW index
  takes all of it at once. `plan` and `apply-all` say so. The container's `/dev/shm` is as large as
  `maintenance_work_mem` and `work_mem` need, and 8 GB at least; a larger one replaces the containers, one after the
  other.
- `backup.repositories` has each type once, with the keys that the table names for it. `backup.keep` is at least
  `backup.full_every`. With `backup`, `archive_mode`, `archive_command`, `archive_library` and `archive_timeout` may
  not stand under `postgresql.parameters`.
- `synchronous_commit` may not be `off` or `local`, unless `cluster.synchronous` is `off`.
- `wal_level` is `replica` or `logical`. A change restarts every node; before the way back logical slots have to be
  dropped (see [configuration.md](configuration.md#logical-replication)).
"""


def reference() -> str:
    """Return the whole reference as Markdown."""
    parts = [INTRODUCTION, *_tables(), preset_reference(), RULES, _owned(), _reserved()]
    return "\n".join(parts)


def _tables() -> Iterator[str]:
    yield _table("Top level", None, Inventory, only_values=True)
    for name, field in Inventory.model_fields.items():
        inner = section_of(field.annotation)
        if inner:
            yield from _section(f"{name}[]" if _is_list(field) else name, field, inner)


def _section(path: str, field: FieldInfo, model: type[Section]) -> Iterator[str]:
    yield _table(f"`{path}`", field.description, model)
    for name, inner_field in model.model_fields.items():
        inner = section_of(inner_field.annotation)
        if inner and not path.startswith("proxies"):
            yield from _section(f"{path}.{name}{'[]' if _is_list(inner_field) else ''}", inner_field, inner)


def _table(title: str, description: str | None, model: type[Section], *, only_values: bool = False) -> str:
    lines = [f"## {title}", ""]
    if description:
        lines += [f"{description[0].upper()}{description[1:]}.", ""]
    lines += ["| key | default | kind | meaning |", "|---|---|---|---|"]
    for name, field in model.model_fields.items():
        if section_of(field.annotation):
            if not only_values:
                what = "list" if _is_list(field) else "section"
                lines.append(f"| `{name}` | | {what} | {field.description}: see below |")
            continue
        lines.append(f"| `{name}` | {_default(field)} | {_kind(field)} | {_cell(field.description or '')} |")
    return "\n".join([*lines, ""])


def _is_list(field: FieldInfo) -> bool:
    return get_origin(field.annotation) is tuple


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value = field.default
    if value is None:
        return "`null`"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, str):
        return f"`{value}`" if value else '`""`'
    if isinstance(value, tuple):
        return f"`[{', '.join(map(str, value))}]`"
    if _is_size(field):
        return f"`{human_size(value)}`"
    if _is_seconds(field) and value > 86400 and value % 86400 == 0:
        return f"`{value // 86400}d`"
    if _is_seconds(field) and value >= 600:
        return f"`{value // 60}m`" if value % 3600 else f"`{value // 3600}h`"
    return f"`{value}`"


def _is_size(field: FieldInfo) -> bool:
    return (field.description or "").startswith("bytes")


def _is_seconds(field: FieldInfo) -> bool:
    return (field.description or "").startswith("seconds")


def _kind(field: FieldInfo) -> str:
    annotation: Any = field.annotation
    optional = type(None) in get_args(annotation)
    inner = (
        next((a for a in get_args(annotation) if a is not type(None)), annotation) if optional else annotation
    )
    while get_origin(inner) not in (None, Literal, dict, tuple):
        inner = get_args(inner)[0]
    return _base_kind(field, inner) + (" or `null`" if optional else "")


def _base_kind(field: FieldInfo, inner: Any) -> str:
    if get_origin(inner) is Literal:
        return ", ".join(f"`{choice}`" for choice in get_args(inner))
    if get_origin(inner) is tuple:
        return "list"
    if get_origin(inner) is dict:
        return "keys and values"
    description = field.description or ""
    for start, kind in (("bytes", "size"), ("seconds", "duration"), ("milliseconds", "milliseconds")):
        if description.startswith(start) and inner is int:
            return kind + _range(field)
    named = {str: "text", int: "whole number", float: "number", bool: "`true`, `false`"}
    return named[inner] + _range(field)


def _range(field: FieldInfo) -> str:
    low = next((b.ge for b in field.metadata if hasattr(b, "ge")), None)
    high = next((b.le for b in field.metadata if hasattr(b, "le")), None)
    if low is None or high is None or _is_size(field):
        return ""
    return f", {low} to {high}"


def _owned() -> str:
    lines = [
        "## PostgreSQL settings that cannot be set",
        "",
        "Everything else PostgreSQL knows can stand under `postgresql.parameters`, in lower case.",
        "",
        "| setting | why |",
        "|---|---|",
    ]
    return "\n".join([*lines, *(f"| `{name}` | {why} |" for name, why in sorted(OWNED.items())), ""])


def _reserved() -> str:
    lines = ["## Reserved names", "", "Besides all names that start with `pg_`.", ""]
    for title, names in (("roles", {**RESERVED_ROLES}), ("databases", RESERVED_DATABASES)):
        lines.append(f"- {title}: " + ", ".join(f"`{name}` ({why})" for name, why in names.items()))
    lines.append("- the application role also cannot be `postgres`")
    return "\n".join([*lines, ""])


if __name__ == "__main__":
    sys.stdout.write(reference())


# --- The JSON Schema of the inventory, for editors ---


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of an inventory file, with descriptions and defaults.

    It knows single values only: the rules between fields are `kbpg inventory check`'s.
    """
    schema = Inventory.model_json_schema(mode="validation")
    definitions = schema["$defs"]
    models: list[type[Section]] = [Inventory, *sections(Inventory)]
    for model in models:
        properties = schema["properties"] if model is Inventory else definitions[model.__name__]["properties"]
        for name, field in model.model_fields.items():
            properties[name].pop("title", None)
            _bounds(properties[name], field.metadata)
            inner = section_of(field.annotation)
            if inner and not field.is_required() and "$ref" in properties[name]:
                properties[name]["anyOf"] = [{"$ref": properties[name].pop("$ref")}, {"type": "null"}]
                if inner.word:
                    properties[name]["anyOf"].append(
                        _word(definitions[inner.__name__]["properties"][inner.word])
                    )
                del properties[name]["default"]
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema, "title": "kbpg inventory"}


def sections(model: type[Section]) -> Iterator[type[Section]]:
    """Yield every section below `model`, outer ones first."""
    for field in model.model_fields.values():
        inner = section_of(field.annotation)
        if inner:
            yield inner
            yield from sections(inner)


def _word(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of a plain word that stands for a section: that of the key it means."""
    return {key: schema[key] for key in ("enum", "type") if key in schema}


def _bounds(schema: dict[str, Any], metadata: list[Any]) -> None:
    """Put in the bounds that a kind of value with a schema of its own (sizes, durations) leaves out.

    Where the value may be null, pydantic writes them in words of its own, which no editor knows.
    """
    value = next((each for each in schema.get("anyOf", ()) if each.get("type") != "null"), schema)
    for bound in metadata:
        for name, keyword in (("ge", "minimum"), ("le", "maximum"), ("gt", "exclusiveMinimum")):
            if hasattr(bound, name):
                value.pop(name, None)
                value[keyword] = getattr(bound, name)
