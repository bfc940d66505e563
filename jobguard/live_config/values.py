"""Convert a configuration's values between Python, the store, and the text that an operator types."""

import re
from typing import Any

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.inputs.harmful_text import TooDeep, encode_json, read_json

_JSON_FOR_PYTHON = {"True": "true", "False": "false", "None": "null"}
# This finds a code fence, an open quote, an object or a list, or a value with a comma or a comment after it.
# It leaves texts such as "[shop] Your order", "[::1]:80" and "{name} has paid" alone.
_MEANT_AS_JSON = re.compile(
    r"""```|\{\s*(["'/#]|\w+:\s)|\[\s*(["'/#{\[]|(-?[\d.]+|true|false|null|none)\s*([,\]]|$))"""
    r"""|("[^"]*"|-?[\d.]+|true|false|null|\[]|\{})(\s*[,;]$|,?\s+(//|/\*|#))|"[^"]*$""",
    re.IGNORECASE,
)
_COMMENTS = re.compile(r"(?:(?://|#)[^\n]*\n\s*|/\*(?s:.*?)\*/\s*)+")


def read_value(stored: bytes) -> Any:
    """Decode a stored value. Bytes that are not JSON are returned as text."""
    try:
        return msgspec.json.decode(stored)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return stored.decode(errors="replace")


def write_value(value: Any) -> bytes:
    """Encode a value for the store. Raises TypeError if JSON cannot express it."""
    return encode_json(value)


def editable_text(value: Any) -> str:
    """Return a value as text that a person can edit, and that `read_value` turns back into the same value.

    A string has quotes only if it would otherwise be read as another value, as "5" or " a " would, or
    be refused, as "False" would.
    """
    text = value.strip().replace("\r", "") if isinstance(value, str) else ""
    if text and text == value == read_value(text.encode()) and not _mistake(text):
        return text
    return msgspec.json.format(write_value(value), indent=2).decode()


def typed_value(text: str, replacing: object = None) -> Any:
    """Read a value that an operator has typed. If it is not JSON, it is taken as text.

    Raises ConfigurationError for a text that was probably meant as another value. `replacing` is the present
    value: a typing error must not turn a list or an object into a text.
    """
    try:
        return read_json(text.encode())
    except UnicodeEncodeError:
        raise ConfigurationError("the value must be valid UTF-8: check your terminal's encoding") from None
    except msgspec.DecodeError:
        if mistake := _mistake(text.strip()):
            raise ConfigurationError(mistake) from None
        if isinstance(replacing, dict | list) and text.lstrip().startswith(("{", "[")):
            raise ConfigurationError(
                "the value is not valid JSON, as the present one is. For a string, put it in double quotes"
            ) from None
        return text


def _mistake(text: str) -> str:
    """Say what is wrong with a text that is not JSON, or nothing if it is ordinary text."""
    if json_word := _JSON_FOR_PYTHON.get(text):
        return (
            f"{text} would be stored as text, which counts as true in Python. For the value {text}, write "
            f'{json_word}. For the text, write "{text}" with the double quotes, or \'"{text}"\' in a shell'
        )
    if _MEANT_AS_JSON.match(text) or _is_json_after_comments(text):
        return (
            "the value is not valid JSON, which needs double quotes, and allows no comment and no comma at "
            'the end. To store it as text, put it in double quotes, and write \\" for each one within'
        )
    return ""


def _is_json_after_comments(text: str) -> bool:
    comments = _COMMENTS.match(text)
    rest = text[comments.end() :] if comments else ""
    return bool(_MEANT_AS_JSON.match(rest)) or read_value(rest.encode()) != rest


def operators_value(stored: bytes) -> Any:
    """Decode a stored value for operators. A value that is nested too deeply for that is shown as text."""
    try:
        return read_json(stored)
    except msgspec.DecodeError, UnicodeDecodeError, TooDeep:
        return stored.decode(errors="replace")
