"""Generate the inventory's reference: `python script/inventory_reference.py > docs/inventory.md`."""

import sys
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

from kbpg.inventory.document import format_exact_size
from kbpg.inventory.model import DEFAULT_PRESET, PRESETS, Inventory
from kbpg.inventory.prediction import predict_recovery_times
from kbpg.inventory.services import MANAGED_PARAMETERS
from kbpg.inventory.types import RESERVED_DATABASES, RESERVED_ROLES, Section, section_model_of

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo


# --- Failover presets and their predicted recovery times ---


PRESET_INTRODUCTION = f"""\
## Failover presets

`failover` selects the preset. The default is
`{DEFAULT_PRESET}`. A preset provides the defaults of the keys below, and a key that you set overrides it.
Failover from an unresponsive primary takes about `ttl`. Longer timers tolerate longer network interruptions
and virtual machine pauses without a failover: [measurements](benchmarks.md#unnecessary-failovers).
"""
PREDICTION = """\
These predictions are for the settings of `kbpg init`; `kbpg status` computes them for your inventory. Each is the
typical gap between two acknowledged writes of a client that connects through PgBouncer. The range in parentheses runs
from the best to the worst timing of the fault.
"""


def preset_inventory(name: str) -> Inventory:
    """Return an inventory like that of `kbpg init`, with the preset `name` and documentation addresses (RFC 5737)."""
    hosts = [{"name": f"host-{number}", "address": f"192.0.2.{number}"} for number in range(1, 5)]
    return Inventory.model_validate(
        {
            "cluster": {"name": "preset", "failsafe_mode": True},
            "consensus": "etcd",
            "build": {"patch_patroni": "auto"},
            "failover": name,
            "db": hosts[:3],
            "proxies": hosts[3:],
        }
    )


def render_presets_section() -> str:
    headings = [f"`{name}`" for name in PRESETS]
    keys = [(section, key) for section, values in PRESETS[DEFAULT_PRESET].items() for key in values]
    values = ([f"`{s}.{k}`", *(f"`{preset[s][k]}`" for preset in PRESETS.values())] for s, k in keys)
    by_fault = zip(*(predict_recovery_times(preset_inventory(name)) for name in PRESETS), strict=True)
    times = ([row[0].title, *(each.summary for each in row)] for row in by_fault)
    parts = [PRESET_INTRODUCTION, _markdown_table(["key", *headings], values)]
    return "\n".join([*parts, PREDICTION, _markdown_table(["fault", *headings], times)])


def _markdown_table(headings: list[str], rows: Iterable[list[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |\n" for cells in (headings, *rows))
    return "".join([head, "|---" * len(headings) + "|\n", *body])


# --- Tables of sections and keys ---


INTRODUCTION = """\
# The inventory

<!-- Written by `python script/inventory_reference.py`; change the models, not this file. -->

One YAML file describes the desired state of the cluster: `inventory.yaml` in the current directory, or the file given
with `-i PATH`. `cluster`, `db` and `proxies` are required. `kbpg inventory check` validates it.

How values are read:

- The file may be in UTF-8, or in UTF-16 or UTF-32 as some Windows editors save it, with any line endings and with or
  without a byte order mark. When `kbpg config set` changes it, it writes UTF-8 with LF.
- Enumerated values, such as `etcd` or `sun`, may be in any letter case, and days may be written in full.
- Sizes are bytes, or `kB`, `MB`, `GB`, `TB`, in upper or lower case. Units are multiples of 1024: `1.5GB`, `1.5 GiB`
  and `1536M` are the same. Durations are seconds, or `90s`, `30m`, `1.5h`, `1h30m`, `2 days`.
- A number may be quoted, and may have `_` between its digits. Commas and leading zeros are rejected as ambiguous.
- `tls: off` and `tls: require` are short for a section with this `mode`.
- Paths on the controller are relative to the inventory's directory; `~/` is expanded.
- A boolean may also be written as `yes`, `on`, `no` or `off`. Where text is expected, these words must be quoted, and
  so must `3.12`, because YAML parsers read them as other types.
- Values under `postgresql.parameters` are passed to PostgreSQL, with units converted to its spelling: `64M` becomes
  `64MB`, `1h30m` becomes `90min`. `5m` is rejected: it could be minutes or megabytes.
- Role and database names consist of lower-case letters, digits and `_`: such names mean the same with and
  without quotes in SQL, psql, `pg_hba.conf` and `pgbouncer.ini`.
- Anchors, aliases, merge keys, tags, duplicate keys and multiple documents are rejected.
"""

RULES = """\
## Validation rules

- Host names and addresses must be unique, except that a db host may also be a proxy.
- Addresses must be IPv4 addresses, not names, because Raft compares them as strings. Loopback, multicast, link-local
  and unspecified addresses are rejected.
- Ports on the same host must differ from each other and from its SSH port.
- A host cannot be named `ca` or `kbpg`, because kbpg already uses certificate files with these names.
- `allowed_clients` takes networks without host bits, not names, and must not cover all addresses.
- `load_balancer` must not be one of the hosts. `app_user` must not be the superuser.
- The host key type is negotiated per connection, so list all keys under `ssh.fingerprint`, or at least the ed25519
  key, which kbpg prefers. A pinned key needs no known_hosts entry, but an entry with a different key of the same
  type, or a revoked key, is still an error.
- Names under `databases` and `roles` must be unique. A role cannot be named like `cluster.superuser`, nor a database
  like `NAME_ro`, PgBouncer's read-only name for another. Owners, groups and the objects of grants must be in the
  inventory, or predefined.
- An entry in `databases` may name `cluster.database`, and an entry in `roles` may name `cluster.app_user`, to add to
  their configuration. The application role always owns the application database, whose pool sizes are
  `pgbouncer.pool_size` and `pgbouncer.read_pool_size`.
- Unless it is 0, `haproxy.memory_limit` must be at least 128 MB plus 105 kB for each of `max_connections`, and
  `pgbouncer.memory_limit` at least 64 MB per process plus 64 kB for each client and server connection.
- `max_parallel_maintenance_workers` must stay 0 with pgvector 0.6.0 to 0.8.1 (CVE-2026-3172).
- A `wal_keep_size` below 16 MB is raised to 16 MB, Patroni's minimum. `maintenance_work_mem` is capped at the memory
  that `shared_buffers` leaves on the smallest db host, because a parallel HNSW index build allocates all of it at
  once. `plan` and `apply-all` report these adjustments. The container's `/dev/shm` is sized for
  `maintenance_work_mem` and `work_mem`, and is at least 8 GB; increasing it recreates the containers one at a time.
- With `backup`, you cannot set `archive_mode`, `archive_command`, `archive_library` or `archive_timeout` under
  `postgresql.parameters`.
- `synchronous_commit` must not be `off` or `local` for the cluster, or for the application's role or database, unless
  `cluster.synchronous` is `off`.
- `wal_level` must be `replica` or `logical`; [slots and publications](cdc.md) need `logical`.
"""


MANAGED = """\
## PostgreSQL settings that cannot be set

These are refused under `postgresql.parameters`. Write the names of other settings in lower case.
"""
RESERVED = """\
## Reserved names

All names that start with `pg_` are reserved, as are the following.

- roles: {}
- databases: {}
- among the roles, only `cluster.superuser` may be named `postgres`
"""


def render_reference() -> str:
    managed = ([f"`{name}`", why] for name, why in sorted(MANAGED_PARAMETERS.items()))
    reserved = (
        ", ".join(f"`{name}` ({why})" for name, why in names.items())
        for names in (RESERVED_ROLES, RESERVED_DATABASES)
    )
    parts = [INTRODUCTION, _render_table("Top level", None, Inventory), *_render_sections("", Inventory)]
    parts += [render_presets_section(), RULES, MANAGED, _markdown_table(["setting", "why"], managed)]
    return "\n".join([*parts, RESERVED.format(*reserved)])


def _render_sections(prefix: str, model: type[Section]) -> Iterator[str]:
    for name, field in model.model_fields.items():
        if (inner := section_model_of(field.annotation)) and not prefix.startswith("proxies"):
            path = f"{prefix}{name}{'[]' if _is_list(field) else ''}"
            yield _render_table(f"`{path}`", field.description, inner)
            yield from _render_sections(f"{path}.", inner)


def _render_table(title: str, description: str | None, model: type[Section]) -> str:
    lines = [f"## {title}", ""]
    if description:
        lines += [f"{description[0].upper()}{description[1:]}.", ""]
    lines += ["| key | default | kind | meaning |", "|---|---|---|---|"]
    for name, field in model.model_fields.items():
        if not section_model_of(field.annotation):
            meaning = (field.description or "").replace("|", "\\|")
            lines.append(f"| `{name}` | {_format_default(field)} | {_format_type(field)} | {meaning} |")
        elif model is not Inventory:
            what = "list" if _is_list(field) else "section"
            lines.append(f"| `{name}` | | {what} | {field.description} |")
    return "\n".join([*lines, ""])


def _is_list(field: FieldInfo) -> bool:
    return get_origin(field.annotation) is tuple


def _format_default(field: FieldInfo) -> str:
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
        return f"`{format_exact_size(value)}`"
    if _is_seconds(field) and value > 86400 and value % 86400 == 0:
        return f"`{value // 86400}d`"
    if _is_seconds(field) and value >= 600:
        return f"`{value // 60}m`" if value % 3600 else f"`{value // 3600}h`"
    return f"`{value}`"


def _is_size(field: FieldInfo) -> bool:
    return (field.description or "").startswith("bytes")


def _is_seconds(field: FieldInfo) -> bool:
    return (field.description or "").startswith("seconds")


def _format_type(field: FieldInfo) -> str:
    annotation: Any = field.annotation
    if annotation == bool | Literal["auto"]:
        return "`auto`, `true`, `false`"
    optional = type(None) in get_args(annotation)
    inner = (
        next((a for a in get_args(annotation) if a is not type(None)), annotation) if optional else annotation
    )
    while get_origin(inner) not in (None, Literal, dict, tuple):
        inner = get_args(inner)[0]
    return _format_base_type(field, inner) + (" or `null`" if optional else "")


def _format_base_type(field: FieldInfo, inner: Any) -> str:
    if get_origin(inner) is Literal:
        return ", ".join(f"`{choice}`" for choice in get_args(inner))
    if get_origin(inner) is tuple:
        return "list"
    if get_origin(inner) is dict:
        return "keys and values"
    description = field.description or ""
    for start, kind in (("bytes", "size"), ("seconds", "duration"), ("milliseconds", "milliseconds")):
        if description.startswith(start) and inner is int:
            return kind + _format_range(field)
    named = {str: "text", int: "whole number", float: "number", bool: "`true`, `false`"}
    return named[inner] + _format_range(field)


def _format_range(field: FieldInfo) -> str:
    low = next((b.ge for b in field.metadata if hasattr(b, "ge")), None)
    high = next((b.le for b in field.metadata if hasattr(b, "le")), None)
    if low is None or high is None or _is_size(field):
        return ""
    return f", {low} to {high}"


if __name__ == "__main__":
    sys.stdout.write(render_reference())
