"""Convert between JSON values and dataclasses, according to their type annotations.

The other side may be another version of kbpg, so an unknown field is ignored, and a missing one gets its default.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, cast, get_args, get_origin, get_type_hints

T = TypeVar("T")


class FormatError(ValueError):
    """A value does not have the expected type. The message never contains the value, which may be a secret."""


def to_json(value: object) -> object:
    """Return a value that `json.dumps` accepts. An optional field is left out while it is None."""
    if is_dataclass(value):
        return {
            field.name: to_json(getattr(value, field.name))
            for field in fields(value)
            if field.default is not None or getattr(value, field.name) is not None
        }
    if isinstance(value, Mapping):
        return {key: to_json(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_json(item) for item in value]
    return value


def from_json(expected: type[T], value: object) -> T:
    """Return a result of `json.loads` as the expected type. Raises `FormatError`."""
    return cast("T", _convert(expected, value))


def _convert(annotation: Any, value: object) -> object:
    origin = get_origin(annotation)
    parameters = get_args(annotation)
    if annotation in (Any, object):
        return value
    if origin is UnionType:
        (required,) = set(parameters) - {NoneType}
        return _convert_optional(required, value)
    if origin is Literal:
        if value not in parameters:
            raise FormatError(f"expected one of {parameters}")
        return value
    if origin in (list, Sequence):
        return [_convert(parameters[0], item) for item in _require(list, value)]
    if origin in (dict, Mapping):
        return {key: _convert(parameters[1], item) for key, item in _require(dict, value).items()}
    if is_dataclass(annotation):
        return _convert_dataclass(annotation, _require(dict, value))
    if issubclass(annotation, tuple):
        return _convert_named_tuple(annotation, _require(list, value))
    if annotation is float and isinstance(value, int):
        return float(value)
    return _require(annotation, value)


def _convert_optional(required: type, value: object) -> object:
    if value is None or (value == {} and is_dataclass(required)):  # older agents send {} for none
        return None
    return _convert(required, value)


@cache  # a reply may have thousands of objects of one type
def _field_types(annotation: type) -> Mapping[str, Any]:
    return get_type_hints(annotation)


def _convert_dataclass(annotation: Any, given: Mapping[str, object]) -> object:
    types = _field_types(annotation)
    values = {}
    for field in fields(annotation):
        if field.name in given:
            values[field.name] = _convert(types[field.name], given[field.name])
        elif field.default is MISSING and field.default_factory is MISSING:
            raise FormatError(f"{annotation.__name__} lacks the field {field.name}")
    return annotation(**values)


def _convert_named_tuple(annotation: type, given: Sequence[object]) -> object:
    types = _field_types(annotation).values()
    if len(given) != len(types):
        raise FormatError(f"{annotation.__name__} needs {len(types)} values")
    return annotation(*map(_convert, types, given))


def _require(expected: type[T], value: object) -> T:
    if not isinstance(value, expected):
        raise FormatError(f"expected {expected.__name__}, not {type(value).__name__}")
    return value
