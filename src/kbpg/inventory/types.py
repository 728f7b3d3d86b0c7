"""Annotated types for inventory values, with their parsing, validation and JSON Schema."""

import ipaddress
import re
from collections.abc import Iterator
from fractions import Fraction
from functools import cache
from typing import Annotated, Any, ClassVar, Literal, Union, get_args, get_origin

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    WithJsonSchema,
    model_validator,
)

from kbpg.inventory import document
from kbpg.inventory.document import SIZE_UNITS, ZeroPaddedNumber, format_value

# --- Reserved certificate names ---


CA = "ca"
CLIENT = "kbpg"
"""Common name of kbpg's own client certificate, and the name of its files."""
RESERVED_HOST_NAMES = (CA, CLIENT)
"""Names that a host cannot have, because its certificate files would collide with these."""


# --- Numbers, sizes and durations ---
# Commas are never accepted: 1,000 means a thousand in some locales and one in others.


DURATION_UNITS = {"ms": Fraction(1, 1000), "s": Fraction(1), "min": Fraction(60), "h": Fraction(3600)}
DURATION_UNITS["d"] = Fraction(86400)
"""Units of durations as PostgreSQL spells them, in seconds."""

_SIZES: dict[str, str | None] = {"": None, "b": None, "byte": None, "bytes": None}
_SIZES |= {
    spelling: unit
    for unit in SIZE_UNITS
    for spelling in (unit[0].lower(), f"{unit[0].lower()}b", f"{unit[0].lower()}ib")
}
"""Accepted spellings of size units, in lower case. All are multiples of 1024, as in PostgreSQL."""
_DURATION_UNIT_ALIASES = {
    "ms": ("msec", "msecs", "millisecond", "milliseconds"),
    "s": ("sec", "secs", "second", "seconds"),
    "min": ("m", "mins", "minute", "minutes"),
    "h": ("hr", "hrs", "hour", "hours"),
    "d": ("day", "days"),
}
_DURATIONS = {
    spelling: unit for unit, others in _DURATION_UNIT_ALIASES.items() for spelling in (unit, *others)
}

_DIGITS = r"(?:0|[1-9][0-9]{0,17})(?:\.[0-9]{1,9})?"
_QUANTITY = re.compile(rf"({_DIGITS}) ?([A-Za-z]*)")
_PART = re.compile(rf"({_DIGITS}) ?([A-Za-z]+)(?: *, *| +and +| *)")
_INTEGER = re.compile(r"[-+]?(0|[1-9][0-9]{0,17})")
_BOOLEANS = {"true": True, "yes": True, "on": True, "y": True}
_BOOLEANS |= {"false": False, "no": False, "off": False, "n": False}


def parse_integer(text: str) -> int | None:
    digits = _strip_digit_underscores(text)
    return int(digits) if _INTEGER.fullmatch(digits) else None


def parse_decimal(text: str) -> float | None:
    digits = _strip_digit_underscores(text)
    return float(digits) if re.fullmatch(rf"[-+]?{_DIGITS}", digits) else None


def parse_boolean(text: str) -> bool | None:
    """Parse true, yes, on, y or their opposites; return None for anything else."""
    return _BOOLEANS.get(text.strip().lower())


def parse_size(text: str) -> int:
    """Parse a size into bytes: 1.5GB, 512 MB, 1 GiB, 16M, 4096. Raises ValueError."""
    match = _QUANTITY.fullmatch(_strip_digit_underscores(text))
    if not match or match[2].lower() not in _SIZES:
        raise ValueError(
            "expected a size such as 16MB, 1GB or a number of bytes, got "
            f"{format_value(text)}{digit_separator_hint(text)}"
        )
    unit = _SIZES[match[2].lower()]
    return round(Fraction(match[1]) * (SIZE_UNITS[unit] if unit else 1))


def parse_duration(text: str, *, plain: str = "s") -> Fraction | None:
    """Parse a duration into seconds: 90s, 1.5h, 1h30m, 2 hours. Return None if `text` is not a duration.

    `plain` is the unit of a bare number.
    """
    written = _strip_digit_underscores(text)
    if re.fullmatch(_DIGITS, written):
        return Fraction(written) * DURATION_UNITS[plain]
    total = Fraction(0)
    at = 0
    last = None
    while at < len(written):
        match = _PART.match(written, at)
        unit = DURATION_UNITS.get(_DURATIONS.get(match[2].lower(), "")) if match else None
        if match is None or unit is None or (last is not None and unit >= last):
            return None
        total = total + Fraction(match[1]) * unit
        at = match.end()
        last = unit
    return total if last is not None else None


def digit_separator_hint(text: str) -> str:
    """Return a hint to append to an error message if `text` has a comma, apostrophe or space between digits."""
    if re.search(r"[0-9][,'’ \u00a0\u202f][0-9]", text):
        return ": use a decimal point, and no thousands separator"
    return ""


def normalize_parameter_units(text: str) -> str:
    """Return a parameter value with its unit in PostgreSQL's spelling; other values are returned unchanged.

    Raises ValueError for an ambiguous unit.
    """
    if re.fullmatch(r"[1-9][0-9]{0,2}(_[0-9]{3})+", text.strip()):
        return _strip_digit_underscores(text)
    match = _QUANTITY.fullmatch(text.strip())
    if match and match[2]:
        number, written = match[1], match[2]
        if written in {*SIZE_UNITS, *DURATION_UNITS, "B", "us"}:
            return text
        if written == "m":
            raise ValueError(
                f"{format_value(text)} could be minutes or megabytes: write {number}min or {number}MB"
            )
        if unit := _SIZES.get(written.lower()) or _DURATIONS.get(written.lower()):
            return f"{number}{unit}"
        return text
    total = parse_duration(text) if match is None and re.search(r"[A-Za-z]", text) else None
    if total is None:
        return text
    unit = next(
        unit for unit in reversed(DURATION_UNITS) if total % DURATION_UNITS[unit] == 0 or unit == "ms"
    )
    return f"{round(total / DURATION_UNITS[unit])}{unit}"


def _strip_digit_underscores(text: str) -> str:
    return re.sub(r"(?<=[0-9])_(?=[0-9])", "", text.strip())


# --- Annotated types ---


STRING_SCHEMA = WithJsonSchema({"type": "string"})
_FINGERPRINT = {"type": "string", "pattern": "^SHA256:[A-Za-z0-9+/]{43}$"}


def _coerce_size(value: Any) -> Any:
    return parse_size(value) if isinstance(value, str) else value


def _coerce_whole_seconds(value: Any) -> Any:
    if isinstance(value, str):
        found = parse_duration(value)
        if found is None:
            raise ValueError(
                "expected seconds or a duration such as 90s, 30m or 1h, got "
                f"{format_value(value)}{digit_separator_hint(value)}"
            )
        if found.denominator != 1:
            raise ValueError(f"expected whole seconds, got {format_value(value)}")
        return int(found)
    return value


def _coerce_fractional_seconds(value: Any) -> Any:
    if isinstance(value, str) and (found := parse_duration(value)) is not None:
        return float(found)
    return value


def _coerce_milliseconds(value: Any) -> Any:
    if isinstance(value, str):
        found = parse_duration(value, plain="ms")
        if found is None or (found * 1000).denominator != 1:
            raise ValueError(
                f"expected milliseconds such as 500 or 500ms, got {format_value(value)}{digit_separator_hint(value)}"
            )
        return int(found * 1000)
    return value


def _require_boolean_or_auto(value: Any) -> Any:
    """Give one error, where the union would give one for each of its types."""
    if isinstance(value, bool) or value == "auto":
        return value
    raise ValueError("expected auto, true or false")


BooleanOrAuto = Annotated[bool | Literal["auto"], BeforeValidator(_require_boolean_or_auto)]


def none_to_empty_tuple(value: Any) -> Any:
    """Convert a list without entries, which YAML reads as null, to an empty tuple."""
    return () if value is None else value


def matching(pattern: str, expected: str) -> AfterValidator:

    def validate(value: str) -> str:
        if not re.fullmatch(pattern, value):
            raise ValueError(f"expected {expected}, got {format_value(value)}")
        return value

    return AfterValidator(validate)


def _string_schema(pattern: str, **more: int) -> WithJsonSchema:
    return WithJsonSchema({"type": "string", "pattern": pattern, **more})


def _integer_or_string_schema(pattern: str) -> WithJsonSchema:
    return WithJsonSchema({"type": ["integer", "string"], "minimum": 0, "pattern": pattern})


EmptyList = BeforeValidator(none_to_empty_tuple)
Text = Annotated[
    str, BeforeValidator(document.validate_text), WithJsonSchema({"type": "string", "minLength": 1})
]
FreeText = Annotated[str, BeforeValidator(document.validate_text_or_empty), STRING_SCHEMA]
Identifier = Annotated[
    Text,
    AfterValidator(document.validate_identifier),
    _string_schema("^(?!pg_)[a-z_][a-z0-9_]*$", maxLength=63),
]
ClusterName = Annotated[
    Text,
    matching(
        r"[a-z][a-z0-9_-]{0,39}",
        "1 to 40 lower-case letters, digits, _ and -, starting with a letter (it is Patroni's scope and part of "
        "file names)",
    ),
    _string_schema("^[a-z][a-z0-9_-]*$", maxLength=40),
]
HostName = Annotated[
    Text,
    AfterValidator(document.validate_host_name),
    _string_schema("^[a-z0-9]([a-z0-9-]*[a-z0-9])?$", maxLength=63),
]
Address = Annotated[
    Text, AfterValidator(document.validate_address), WithJsonSchema({"type": "string", "format": "ipv4"})
]
Endpoint = Annotated[Text, AfterValidator(document.validate_endpoint), STRING_SCHEMA]
OutsideEndpoint = Annotated[Text, AfterValidator(document.validate_client_endpoint), STRING_SCHEMA]
BaseDir = Annotated[Text, AfterValidator(document.validate_base_dir), _string_schema("^(/[A-Za-z0-9._-]+)+$")]
LocalPath = Annotated[Text, AfterValidator(document.validate_local_path), STRING_SCHEMA]
UserName = Annotated[
    Text,
    AfterValidator(document.validate_login_name),
    _string_schema("^[A-Za-z0-9_][A-Za-z0-9_.-]*$", maxLength=32),
]
JumpHost = Annotated[Text, AfterValidator(document.validate_jump_host), STRING_SCHEMA]
Fingerprints = Annotated[
    tuple[str, ...],
    BeforeValidator(document.validate_fingerprints),
    WithJsonSchema({"anyOf": [_FINGERPRINT, {"type": "array", "items": _FINGERPRINT}, {"type": "null"}]}),
]
"""One fingerprint or a list of them, as a tuple."""
Release = Annotated[
    Text,
    matching(r"(0|[1-9][0-9]{0,4})(\.(0|[1-9][0-9]{0,4})){2}", "a full version such as 4.1.5"),
    BeforeValidator(document.reject_numeric_version),
    _string_schema(r"^[0-9]+\.[0-9]+\.[0-9]+$"),
]
PythonRelease = Annotated[
    Text,
    matching(r"3\.1[1-5]", 'a Python version such as "3.12" (3.11 to 3.15)'),
    _string_schema(r"^3\.1[1-5]$"),
]
"""The versions for which all of Patroni's compiled dependencies have wheels."""
Image = Annotated[Text, AfterValidator(document.validate_image_reference), STRING_SCHEMA]
Port = Annotated[int, Field(ge=1024, le=65535)]
SshPort = Annotated[int, Field(ge=1, le=65535)]
Size = Annotated[
    int,
    BeforeValidator(_coerce_size),
    Field(ge=0, le=2**60),
    _integer_or_string_schema(r"^[0-9]+(\.[0-9]+)? ?([kKmMgGtT]([iI]?[bB])?)?$"),
]
Duration = Annotated[
    int,
    BeforeValidator(_coerce_whole_seconds),
    _integer_or_string_schema(r"^[0-9.]+( ?[a-zA-Z]+( ?[0-9.]+ ?[a-zA-Z]+)*)?$"),
]
Seconds = Annotated[float, BeforeValidator(_coerce_fractional_seconds)]
"""A duration that may be fractional."""
MAX_SESSION_TIMEOUT = 24 * 86400
"""In seconds. PostgreSQL stores session timeouts as milliseconds in 31 bits, which allows 24.8 days."""
Milliseconds = Annotated[
    int, BeforeValidator(_coerce_milliseconds), _integer_or_string_schema(r"^[0-9]+(\.[0-9]+)? ?[a-zA-Z]*$")
]


# --- Networks in CIDR notation ---


LOOPBACK = "127.0.0.1"
ALL_INTERFACES = "0.0.0.0"  # noqa: S104 (only if the inventory asks for it)

_CHARACTERS = re.compile(r"[0-9A-Fa-f:./]+")


def validate_network(value: str) -> str:
    """Return a network in canonical form; raises ValueError if it is invalid or covers all addresses."""
    # Python also accepts zone ids (fe80::1%eth0), which may hold any text
    if not _CHARACTERS.fullmatch(value):
        raise ValueError(_describe_invalid_network(value))
    try:
        parsed = ipaddress.ip_network(value, strict=False)
    except ValueError:
        raise ValueError(_describe_invalid_network(value)) from None
    if parsed.prefixlen == 0:
        raise ValueError(f"{format_value(value)} matches every address: list specific networks")
    given = value.partition("/")[0]
    if ipaddress.ip_address(given) != parsed.network_address:
        raise ValueError(
            f"{format_value(value)} has host bits set: write the network {parsed}, or a single address without /"
        )
    if isinstance(parsed, ipaddress.IPv6Network) and parsed.network_address.ipv4_mapped:
        raise ValueError(f"{format_value(value)} is an IPv4-mapped address: write it as IPv4")
    if parsed.is_loopback:
        raise ValueError(f"{format_value(value)} is a loopback address, which is always allowed")
    if parsed.is_multicast:
        raise ValueError(f"{format_value(value)} is a multicast address, from which no client can connect")
    return str(parsed)


def _describe_invalid_network(value: str) -> str:
    if any(c.isalpha() for c in value) and ":" not in value:
        return f"expected an address or network (firewall rules cannot use host names), got {format_value(value)}"
    return (
        f"expected a network such as 10.20.0.0/16 or 2001:db8::/48, or one address, got {format_value(value)}"
    )


def _require_ipv4(value: str) -> str:
    if ":" in value:
        raise ValueError(
            f"PostgreSQL listens only on IPv4 addresses, so no client can connect from {format_value(value)}"
        )
    return value


Network = Annotated[Text, AfterValidator(validate_network), STRING_SCHEMA]
IPv4Network = Annotated[Network, AfterValidator(_require_ipv4)]


# --- Reserved role and database names ---


READ_SUFFIX = "_ro"
"""PgBouncer serves each database under its own name, and read-only under the name with this suffix."""


def read_only_database_name(database: str) -> str:
    return database + READ_SUFFIX


POOLER_ROLE = "pgbouncer_auth"
METRICS_ROLE = "kbpg_metrics"
"""The role that the exporters log in as, in PostgreSQL and on PgBouncer's admin console."""

STREAM_ROLE = "kbpg_wal_stream"
"""The role that streams WAL to the repository host, with `backup.stream_wal`."""

_HBA_KEYWORDS = dict.fromkeys(
    ("all", "replication", "sameuser", "samerole", "samegroup"), "a pg_hba.conf keyword"
)
RESERVED_ROLES = {
    "replicator": "kbpg's replication role",
    "rewind_user": "kbpg's pg_rewind role",
    POOLER_ROLE: "kbpg's role for PgBouncer's auth_query",
    METRICS_ROLE: "kbpg's role for monitoring",
    STREAM_ROLE: "kbpg's role for receiving WAL",
    "pgbouncer": "PgBouncer's admin console user",
    "public": "an SQL keyword for all roles",
    "none": "an SQL keyword for no role",
    **_HBA_KEYWORDS,
    "current_user": "an SQL keyword",
    "session_user": "an SQL keyword",
    "current_role": "an SQL keyword",
    "user": "an SQL keyword",
}
DRILL_DATABASE = "kbpg_drill"
"""The temporary database that a drill's clients write to."""
RESERVED_DATABASES = {
    "postgres": "the maintenance database",
    "template0": "a template database",
    "template1": "a template database",
    "pgbouncer": "PgBouncer's admin console",
    read_only_database_name("postgres"): "PgBouncer's auth_query database for read-only connections",
    DRILL_DATABASE: "the temporary database of kbpg drill",
    **_HBA_KEYWORDS,
}


# --- Base model ---


class Section(BaseModel):
    """Base of all inventory models: frozen, strictly typed, no unknown keys. An empty section has all defaults.

    `word` is the key that a scalar in place of the section sets (`tls: require`), or None if there is no shorthand.
    """

    word: ClassVar[str | None] = None

    # defer_build: most sections are validated only as part of the inventory, and need no validator of their own
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, defer_build=True)

    @model_validator(mode="before")
    @classmethod
    def _normalize_input(cls, value: Any) -> Any:
        if cls.word and isinstance(value, (str, int, float)):
            value = {cls.word: value}
        if not isinstance(value, dict):
            return {} if value is None else value
        normalized = dict(value)
        for key, kind in _scalar_field_types(cls).items():
            if key in value:
                normalized[key] = _coerce_scalar(kind, value[key])
        for key, choices in field_choices(cls).items():
            if key in value:
                normalized[key] = _match_choice(choices, normalized[key])
        return normalized


_Plain = type[bool] | type[int] | type[float]


@cache
def _scalar_field_types(model: type[Section]) -> dict[str, _Plain]:
    """Return the type of each numeric or boolean field that does not also accept text."""
    found: dict[str, _Plain] = {}
    for name, field in model.model_fields.items():
        kinds = set(_unwrap_annotation(field.annotation))
        for kind in (bool, int, float):
            if kind in kinds and str not in kinds:
                found[name] = kind
    return found


@cache
def field_choices(model: type[Section]) -> dict[str, tuple[str, ...]]:
    """Return the enumerated values of each field that has any, for itself or for the items of its list."""
    found = {name: tuple(_literals_in(field.annotation)) for name, field in model.model_fields.items()}
    return {name: choices for name, choices in found.items() if choices}


def _literals_in(annotation: Any) -> Iterator[str]:
    for inner in get_args(annotation):
        yield from [inner] if get_origin(annotation) is Literal else _literals_in(inner)


def _match_choice(choices: tuple[str, ...], value: object) -> object:
    """Ignore letter case. An unquoted yes, no, on or off counts as text."""
    if isinstance(value, list):
        return [_match_choice(choices, item) for item in value]
    if not isinstance(value, str):
        return value
    return value.lower() if value.lower() in choices else str(value)


def _unwrap_annotation(annotation: Any) -> Iterator[Any]:
    """Yield the types in an annotation, unwrapping `X | None` and `Annotated[X, …]` but not lists."""
    if getattr(annotation, "__metadata__", ()):
        yield from _unwrap_annotation(annotation.__origin__)
    elif get_origin(annotation) is Union:
        for inner in get_args(annotation):
            yield from _unwrap_annotation(inner)
    else:
        yield annotation


def _coerce_scalar(kind: _Plain, value: object) -> object:
    """Convert text (`"200"`, `yes`) to the field's type if that is unambiguous."""
    if isinstance(value, ZeroPaddedNumber):
        return value.written  # so that the error quotes the digits as written
    if not isinstance(value, str):
        return value
    readers = {bool: parse_boolean, int: parse_integer, float: parse_decimal}
    found = readers[kind](value)
    return value if found is None else found


def section_model_of(annotation: Any) -> type[Section] | None:
    """Return the `Section` subclass that an annotation is or contains, if any."""
    for candidate in (annotation, *get_args(annotation)):
        if isinstance(candidate, type) and issubclass(candidate, Section):
            return candidate
    return None
