"""Inspect the class that a program gives as the type of its configuration."""

import dataclasses
from typing import Any, get_origin

import msgspec


def is_usable(kind: object) -> bool:
    plain = get_origin(kind) or kind
    if not isinstance(plain, type):
        return False
    options = getattr(plain, "__dataclass_params__", None)
    return issubclass(plain, msgspec.Struct) or bool(options and options.frozen)


def stored_names(kind: Any) -> dict[str, str]:
    """Return the name in the store for each field of a type. A Struct may rename its fields."""
    plain = get_origin(kind) or kind
    if dataclasses.is_dataclass(plain):
        return {field.name: field.name for field in dataclasses.fields(plain)}
    return {field.name: field.encode_name for field in msgspec.structs.fields(kind)}


def forbids_other_keys(kind: Any) -> bool:
    plain = get_origin(kind) or kind
    return issubclass(plain, msgspec.Struct) and plain.__struct_config__.forbid_unknown_fields
