"""The inventory's JSON Schema, for editors."""

from collections.abc import Iterator
from typing import Any

from kbpg.inventory.compat_keys import KEY_ALIASES
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import Section, section_model_of


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema (2020-12) of an inventory file, with descriptions and defaults.

    It validates single values only; `kbpg inventory check` also checks the cross-field rules.
    """
    schema = Inventory.model_json_schema(mode="validation")
    definitions = schema["$defs"]
    models: list[type[Section]] = [Inventory, *nested_section_models(Inventory)]
    for model in models:
        properties = schema["properties"] if model is Inventory else definitions[model.__name__]["properties"]
        for name, field in model.model_fields.items():
            properties[name].pop("title", None)
            _add_schema_bounds(properties[name], field.metadata)
            inner = section_model_of(field.annotation)
            if inner and not field.is_required() and "$ref" in properties[name]:
                properties[name]["anyOf"] = [{"$ref": properties[name].pop("$ref")}, {"type": "null"}]
                if inner.word:
                    word = definitions[inner.__name__]["properties"][inner.word]
                    properties[name]["anyOf"].append({k: word[k] for k in ("enum", "type") if k in word})
                del properties[name]["default"]
    backup = definitions["Backup"]["properties"]
    backup |= {alias: {**backup[key], "deprecated": True} for alias, key in KEY_ALIASES.items()}
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema, "title": "kbpg inventory"}


def nested_section_models(model: type[Section]) -> Iterator[type[Section]]:
    """Yield every section below `model`, outer ones first."""
    for field in model.model_fields.values():
        inner = section_model_of(field.annotation)
        if inner:
            yield inner
            yield from nested_section_models(inner)


def _add_schema_bounds(schema: dict[str, Any], metadata: list[Any]) -> None:
    """Add the bounds that types with a custom schema (sizes, durations) omit.

    For nullable values, pydantic emits them under its own keywords, which editors do not understand.
    """
    value = next((each for each in schema.get("anyOf", ()) if each.get("type") != "null"), schema)
    for bound in metadata:
        for name, keyword in (("ge", "minimum"), ("le", "maximum"), ("gt", "exclusiveMinimum")):
            if hasattr(bound, name):
                value.pop(name, None)
                value[keyword] = getattr(bound, name)
