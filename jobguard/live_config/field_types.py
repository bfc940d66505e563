"""Inspect the class that a program gives as the type of its configuration, and convert its fields."""

import dataclasses
import sys
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, get_origin
from zoneinfo import ZoneInfo

import msgspec
import msgspec.inspect

from jobguard.errors import ConfigurationError
from jobguard.inputs.harmful_text import TooDeep
from jobguard.system.struct_types import build_decoders


def is_usable(kind: object) -> bool:
    plain = get_origin(kind) or kind
    if not isinstance(plain, type):
        return False
    options = getattr(plain, "__dataclass_params__", None)
    return issubclass(plain, msgspec.Struct) or bool(options and options.frozen)


def prepare(kind: Any) -> None:
    """Build the type's decoder. Raises ConfigurationError if it cannot be decoded and checked."""
    refused = f"the type {kind.__name__} cannot be used for a configuration"
    try:
        # This resolves the annotations, which may import modules, before `build_decoders` takes its lock.
        classes = list(_classes_in(msgspec.inspect.type_info(kind), set()))
        build_decoders(kind)
    except RecursionError:
        raise ConfigurationError(f"{refused}: replace its recursive alias with Any") from None
    except (NameError, TypeError) as error:
        raise ConfigurationError(f"{refused}: {error}") from error
    if any(hasattr(inner, "__pydantic_validator__") for inner in classes):
        raise ConfigurationError(
            f"{refused}: the validators of a pydantic dataclass would not run, so use dataclasses.dataclass, "
            "and check the values in __post_init__"
        )


def _classes_in(part: object, seen: set[int]) -> Iterator[type]:
    """Yield the dataclasses in a part of msgspec's description of a type."""
    if id(part) in seen:
        return
    seen.add(id(part))
    if isinstance(part, msgspec.inspect.DataclassType):
        yield get_origin(part.cls) or part.cls
    if isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field):
        inner = msgspec.structs.astuple(part)
    else:
        inner = part if isinstance(part, tuple) else ()
    for item in inner:
        yield from _classes_in(item, seen)


def decoded[T](stored: bytes, kind: type[T]) -> T:
    """Build an object, which runs its own check. That may raise anything."""
    return msgspec.json.decode(stored, type=kind, dec_hook=_from_text)


def encoded(value: object) -> bytes:
    try:
        return msgspec.json.encode(value, enc_hook=_to_text)
    except RecursionError:
        raise TooDeep from None


def _from_text(kind: Any, value: object) -> object:
    """msgspec refuses a value that is returned as it came."""
    is_text = isinstance(value, str) and isinstance(kind, type) and issubclass(kind, PurePath | ZoneInfo)
    return kind(value) if is_text else value


def _to_text(value: object) -> str:
    if not isinstance(value, PurePath | ZoneInfo):
        raise TypeError(f"a configuration cannot store a value of the type {type(value).__name__}")
    return str(value)


def stored_names(kind: Any) -> dict[str, str]:
    """Return the name in the store for each field of a type. A Struct may rename its fields."""
    plain = get_origin(kind) or kind
    if dataclasses.is_dataclass(plain):
        return {field.name: field.name for field in dataclasses.fields(plain)}
    return {field.name: field.encode_name for field in msgspec.structs.fields(kind)}


def forbids_other_keys(kind: Any) -> bool:
    plain = get_origin(kind) or kind
    return issubclass(plain, msgspec.Struct) and plain.__struct_config__.forbid_unknown_fields


def is_time_limit(error: BaseException) -> bool:
    """Whether Celery has interrupted a type's check. That error says nothing about the values."""
    return isinstance(error, getattr(sys.modules.get("celery.exceptions"), "SoftTimeLimitExceeded", ()))
