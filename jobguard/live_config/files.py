"""Read a JSON or TOML file that maps whole keys to values, such as {"db/host": "db2"}.

Invariant: an error names a line or a key, and never quotes a value, which may be a secret.
"""

import io
import json
import re
import tomllib
from collections import Counter
from pathlib import PurePath
from typing import Any

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.inputs.harmful_text import TooDeep, is_too_deep
from jobguard.inputs.masking import MASK

_EXAMPLE = 'such as {"db/host": "db2"}'
# Windows PowerShell reads a command's output in one of these code pages when it redirects it to a file.
_GARBLED_MASKS = [MASK.encode().decode(page) for page in ("cp437", "cp850", "cp1252")]


class _BadValue(Exception):
    """A mistake that the parser does not locate. It is in the line of this `occurrence` of the key."""

    def __init__(self, key: str, problem: str, occurrence: int = 1) -> None:
        super().__init__(f"{key} {problem}")
        self.key = key
        self.occurrence = occurrence


def read_values(content: bytes, name: str) -> dict[str, Any]:
    """Return the values of the file called `name`. Raises ConfigurationError."""
    text = _text_of(content, name)
    if not text.strip():
        raise ConfigurationError(
            f"{name}, line 1: the file is empty, but must map keys to values, {_EXAMPLE}"
        )
    suffix = PurePath(name).suffix.lower()
    is_json = suffix == ".json" or (suffix != ".toml" and text.lstrip().startswith(("{", "/")))
    try:
        values = json.loads(text, object_pairs_hook=_without_repeats) if is_json else tomllib.loads(text)
        # Only `{}` can prune all keys, because a file without any is more often a mistake.
        if not isinstance(values, dict) or not (values or is_json):
            raise ConfigurationError(f"{name}, line 1: the file must map keys to values, {_EXAMPLE}")
        return {key: _as_json(key, value) for key, value in values.items()}
    except json.JSONDecodeError as error:
        why = f"this is not valid JSON ({error.msg.removesuffix(' at')}, column {error.colno})"
        hint = "JSON needs double quotes, and allows no comment, code fence or comma at the end"
        raise ConfigurationError(f"{name}, line {error.lineno}: {why}. {hint}") from None
    except tomllib.TOMLDecodeError as error:
        why = f"this is not valid TOML ({error.msg}, column {error.colno})"
        hint = 'Write keys and texts in double quotes, as in "db/host" = "db2"'
        raise ConfigurationError(f"{name}, line {error.lineno}: {why}. {hint}") from None
    except _BadValue as error:
        raise ConfigurationError(f"{name}{_line_of(error, text)}: {error}") from None
    except RecursionError:
        raise TooDeep from None


def _text_of(content: bytes, name: str) -> str:
    try:
        return io.TextIOWrapper(io.BytesIO(content), json.detect_encoding(content)).read()
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise ConfigurationError(
            f"{name}, line {line}: this is not UTF-8, so save the file as UTF-8"
        ) from None


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise _BadValue(key, "is given twice: remove one", occurrence=2)
    return dict(pairs)


def _as_json(key: str, value: Any) -> Any:
    """Return the value as programs will read it. TOML's dates and times become text."""
    if is_too_deep(value):
        raise _BadValue(key, "is nested too deeply")
    plain = msgspec.to_builtins(value)
    try:
        written = json.dumps({key: plain}, allow_nan=False, ensure_ascii=False)
        written.encode()
    except UnicodeEncodeError:
        raise _BadValue(ascii(key)[1:-1], "has an escape that is no character") from None
    except ValueError:
        raise _BadValue(key, "has a number that is not finite, which JSON cannot store") from None
    if any(garbled in written for garbled in _GARBLED_MASKS):
        raise _BadValue(key, f"has a garbled {MASK}: export the file again, and save it as UTF-8")
    return plain


def _line_of(error: _BadValue, text: str) -> str:
    places = list(re.finditer(rf"""(?<![\w/]){re.escape(error.key)}["']?\s*[:=\]]""", text))
    if len(places) < error.occurrence:
        return ""
    return f", line {text.count('\n', 0, places[error.occurrence - 1].start()) + 1}"
