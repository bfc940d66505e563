"""Refuse JSON that is nested so deeply that masking or showing it would exceed Python's recursion limit."""

from collections.abc import Mapping
from typing import Any

import msgspec

from jobguard.errors import ConfigurationError

DEPTH_MAX = 200
TOO_DEEP = f"nested too deeply: use at most {DEPTH_MAX} levels of lists and objects"


def is_too_deep(value: object) -> bool:
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        # By identity, because a Python value may contain itself.
        containers = {id(each): each for each in level if isinstance(each, Mapping | list | tuple)}
        if not containers:
            return False
        level = [
            item
            for each in containers.values()
            for item in (each.values() if isinstance(each, Mapping) else each)
        ]
    return True


def read_json(text: str | bytes, kind: Any = Any) -> Any:
    """Decode what a user has typed. Raises TooDeep, or DecodeError if it is not JSON of this kind."""
    try:
        value = msgspec.json.decode(text, type=kind)
    except RecursionError:
        raise TooDeep from None
    if is_too_deep(value):
        raise TooDeep
    return value


def encode_json(value: object) -> bytes:
    try:
        return msgspec.json.encode(value)
    except RecursionError:
        raise TooDeep from None


class TooDeep(ConfigurationError):
    def __init__(self, message: str = f"the value is {TOO_DEEP}") -> None:
        super().__init__(message)
