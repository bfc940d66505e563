"""Keep a configuration's secrets out of an error's text, which operators and viewers will read.

A callback raises "login with hunter2 failed". No word there shows that "hunter2" is a password, but the
process has it as the value of `db/password`. So whatever the pages mask in a value is masked in the text too.
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import quote, unquote

from jobguard.inputs.masking import MASK, masked_setting

# A shorter secret is masked only as a whole word.
_SHORT = 6


def without_secrets(text: str, values: Iterable[tuple[str, Any]]) -> str:
    """Mask the secrets of these values, which come with their whole keys."""
    secrets = (secret for key, value in values for secret in _hidden(value, masked_setting(key, value)))
    spellings = {spelling for secret in secrets for spelling in _spellings(secret) if spelling.strip()}
    for spelling in sorted(spellings, key=len, reverse=True):
        if len(spelling) < _SHORT:
            text = re.sub(rf"(?<!\w){re.escape(spelling)}(?!\w)", MASK, text)
        else:
            text = text.replace(spelling, MASK)
    return text


def _hidden(value: Any, shown: Any) -> Iterator[str]:
    """Yield the parts of `value` that are masked in `shown`."""
    if shown == value or value is None or isinstance(value, bool):
        return
    if isinstance(value, dict | list):
        for place, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _hidden(item, MASK if shown == MASK else shown[place])
        return
    first, *later = shown.split(MASK)
    rest = str(value).removeprefix(first).removesuffix(later.pop() if later else "")
    for between in filter(None, later):
        secret, _, rest = rest.partition(between)
        yield secret
    yield rest


def _spellings(secret: str) -> set[str]:
    """Return the ways in which an error may quote a secret."""
    escaped = {repr(secret)[1:-1], repr(secret.encode())[2:-1], json.dumps(secret)[1:-1]}
    return {secret, quote(secret, safe=""), unquote(secret), *escaped, *map(str.strip, secret.splitlines())}
