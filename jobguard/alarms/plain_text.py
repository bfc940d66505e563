"""Keep what users wrote from being read as markup in a message, and cut a message to a service's size.

A task's error may contain "@channel". Sent as it is, that would notify a whole team in Slack.

Many services read Markdown, HTML or mentions even in a plain message, and Apprise escapes these only for
some.
"""

import re
import shlex
from urllib.parse import quote, urlsplit

from jobguard.inputs.excerpts import MARK, without_rows

_LINE_MAX = 500
LONG_LINE_MAX = 2000
_LINES_MAX = 12
# The indent keeps such a line with the one above it. The bar shows that it is neither a command nor ours.
_CONTINUED = "\n  \N{BOX DRAWINGS LIGHT VERTICAL} "

_INVISIBLE = "\N{ZERO WIDTH SPACE}"
_LIKE_UNDERSCORE = "\N{MODIFIER LETTER LOW MACRON}"
_LOOK_ALIKES = str.maketrans(
    {
        "<": "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}",
        ">": "\N{SINGLE RIGHT-POINTING ANGLE QUOTATION MARK}",
        "*": "\N{ASTERISK OPERATOR}",
        "~": "\N{TILDE OPERATOR}",
        "|": "\N{BROKEN BAR}",
        "`": "'",
    }
)
# An underscore within a word is not markup.
_EMPHASIS = re.compile(r"(?<![^\W_])_|_(?![^\W_])")
# This matches the characters that begin mentions, entities and links.
_BREAK_AFTER = re.compile(r"@|&(?=#?\w+;)|\](?=[(\[:])")
# This matches one word of a command, as `shlex.quote` writes it.
_SHELL_WORD = re.compile(r"""(?<![^\s=])'[^']*'(?:"'"'[^']*')*|[\w@%+:,./-]*[\w@]""")
_NOT_LITERAL = re.compile(rf"""{_EMPHASIS.pattern}|(?<= ) |[^\w !"#%()+,./:;=?^{{}}-]""")


def plain(text: str, most: int = _LINE_MAX) -> str:
    """Return one line that looks like `text`, and that no service reads as markup or as a mention.

    The rows that a database's error quotes are left out.
    """
    line = " ".join("".join(char if char.isprintable() else " " for char in without_rows(text)).split())
    line = _EMPHASIS.sub(_LIKE_UNDERSCORE, _cut(line, most).translate(_LOOK_ALIKES))
    # Keep the pipe in our own psql command, which an error or a fix may contain.
    line = line.replace(" \N{BROKEN BAR} psql ", " | psql ")
    return _BREAK_AFTER.sub(rf"\g<0>{_INVISIBLE}", line)


def plain_lines(text: str) -> str:
    """Do what `plain` does, but keep the line breaks of the first few lines."""
    lines = [plain(line) for line in without_rows(text).splitlines() if line.strip()]
    if len(lines) > _LINES_MAX:
        lines[_LINES_MAX:] = [MARK]
    return _CONTINUED.join(lines)


def with_underscores(text: str) -> str:
    """Put the real underscores back for a service without markup, so that a search finds `__init__.py`."""
    return text.replace(_LIKE_UNDERSCORE, "_")


def pasteable(fix: str) -> str:
    r"""Do what `plain` does, but keep the commands in `fix` working: a@b becomes $'a\x40b'."""

    def escaped(character: re.Match[str]) -> str:
        return "".join(f"\\x{byte:02x}" for byte in character[0].encode(errors="replace"))

    def word(match: re.Match[str]) -> str:
        if plain(match[0], len(fix)) == match[0]:
            return match[0]
        return f"$'{_NOT_LITERAL.sub(escaped, shlex.split(match[0])[0])}'"

    lines = _SHELL_WORD.sub(word, fix).split("\n")
    # Never cut a long command, because it could then select other runs.
    if sum(map(len, lines)) > LONG_LINE_MAX:
        return "see the steps:\n  jobguard status"
    return "\n".join("  " * line.startswith(" ") + plain(line, LONG_LINE_MAX) for line in lines)


def fitted(text: str, room: int) -> str:
    """Fit a text into `room` characters. Only its first line is cut, so no link or command is broken.

    An indented command is kept or left out together with the line above it, which may have a warning.
    """
    first, *rest = re.split(r"\n(?! )", text)
    if len(text) <= room or not rest:
        return _cut(text, room)
    kept = ""
    left_out = False
    for line in rest:
        if min(len(first), room // 2) + len(f"{kept}\n{line}\n…") <= room:
            kept += f"\n{line}"
        else:
            left_out = True
    kept += "\n…" * left_out
    return _cut(first, room - len(kept)) + kept


def fitted_with_link(text: str, room: int, link: str) -> str:
    """Do what `fitted` does, but let a text that is cut have the `link` to the whole story."""
    shortened = fitted(text, room)
    rest = room - len(f"\n{link}")
    if shortened == text or link in shortened or rest < 1:
        return shortened
    kept, mark, more = fitted(text, rest).partition("\n…")
    return f"{kept}\n{link}{mark}{more}"


def plain_url(url: str) -> str:
    """Percent-encode what a service could read as markup. The link leads to the same page."""
    parts = urlsplit(url)
    host = quote(parts.netloc, safe=":[]")
    rest = parts._replace(scheme="", netloc="").geturl()
    return f"{parts.scheme}://{host}{quote(rest, safe='/?#&=%+,;:!$')}"


def _cut(line: str, most: int) -> str:
    return line if len(line) <= most else f"{line[: max(most - 1, 0)]}…"
