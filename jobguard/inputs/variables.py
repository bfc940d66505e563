"""Read environment variables as people write them, and find misspelt names of variables and settings.

The store, the web UI and the client share this module, so it imports nothing of jobguard.
"""

import os
import re
from collections.abc import Collection
from difflib import get_close_matches

_SERVICE_LINK = re.compile(r"(^|_)(SERVICE_(HOST|PORT\w*)|PORT(_\d+_(TCP|UDP|SCTP)\w*)?)$")
"""Variables that Kubernetes sets in every pod if there is a service called jobguard or jobguard-ui."""

# In the password of a URL, " #" begins no comment.
_QUOTED_OR_COMMENT = re.compile(r"""("(?:\\.|[^"\\])*"|'[^']*')|\s#(?!\S*@).*""")
_SECRETS = ("_PASSWORD", "_TOKEN")


def variable(name: str, *, keep_comment: bool = False) -> str | None:
    """Return a variable's value without a ` # comment`, and the spaces and one pair of quotes around it.

    Returns None if that leaves nothing. Docker's --env-file keeps quotes and comments, and Compose makes an
    unset variable an empty one. A password or a token keeps what looks like a comment.
    """
    written = os.environ.get(name, "")
    value = written.strip()
    # If a folder exists whose name includes the comment, it may have the data.
    if not (keep_comment or name.endswith(_SECRETS) or _is_quoted(value) or os.path.exists(value)):
        value = _QUOTED_OR_COMMENT.sub(r"\1", written).strip()
    if _is_quoted(value):
        value = value[1:-1]
    return value if value.strip() else None


def _is_quoted(value: str) -> bool:
    return len(value) > 1 and value[0] == value[-1] and value[0] in "\"'"


def misspelt_variable(prefix: str, known: Collection[str], others: tuple[str, ...] = ()) -> str:
    """Find an environment variable that begins with `prefix` but is no setting, and say what is wrong.

    The result is empty if there is none. `known` has the names of all settings, and `others` the beginnings
    of names to ignore, because other programs use them. Both are without the prefix.
    """
    for key in os.environ:
        short = key.removeprefix(prefix)
        if short == key or short.startswith(others) or _SERVICE_LINK.search(short) or not variable(key):
            continue
        if wrong := misspelt(key, short.lower(), prefix, known):
            return wrong
    return ""


def misspelt(key: str, short: str, prefix: str, known: Collection[str]) -> str:
    """Say what is wrong with the name of a setting; empty if the name is known.

    `key` is the name as the user wrote it, and `short` the same in lower case without the prefix.
    """
    if short in known:
        return ""
    spell = str.upper if prefix.isupper() else str
    close = get_close_matches(short, known, n=1)
    hint = f"; did you mean {prefix}{spell(close[0])}?" if close else f"; known are {', '.join(known)}"
    return f"unknown setting {key}{hint}"
