"""Mask secrets before arguments, settings and texts are stored or shown.

Secrets are recognised in arguments by their names, and in texts by the words before them. A secret that has
an innocent name, or none, is shown.

Invariant: a secret is masked however long it is, and also if the text ends within it.
Invariant: masking takes linear time, because a regular expression stops all threads. So a pattern that reads
to the end of a word takes the whole word, instead of failing there and trying again from within it.
Nothing that can fail follows a nested repetition.
"""

import json
import re
import shlex
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from typing import Any
from uuid import UUID

from jobguard.inputs.excerpts import MARK, cut

MASK = "••••••"
UNCLEAR_MASK = f"{MASK} stands for a secret, but it is not clear for which one: write the secret out"
ERROR_TEXT_MAX = 2000
ARGUMENTS_MAX = 500

_DEPTH_MAX = 10
_SHOWN_AS_TEXT = (date, datetime, time, timedelta, Decimal, UUID)

# Celery hides the settings with such names in its own report.
_NAME = re.compile(r"api|token|key|secret|pass|signature|database|credential|authorization", re.IGNORECASE)
# Despite its name, this option of Celery's messages is no secret.
_NO_SECRETS = frozenset(("routing_key",))

# In the live configuration, "api" and "database" name whole groups of harmless values. The other words of
# `_NAME` still count in any part of a name, as in secrets/stripe or accesskey, but not within these.
_HARMLESS_WORDS = re.compile(
    r"(?<![a-z])(?:(?:mon|don|tur|hoc|joc|whis|hot)key|key(?:board|word|cloak)|routing_key|(?:by|com)pass"
    r"|pass(?:enger|ive)|tokeni[sz]er|secretary)s?(?![a-z])"
)
_SETTING = re.compile(
    r"token|key|secret|pass|pwd|signature|credential|authorization"
    r"|(?<![a-z])(?:pw|pin|auth|salt|bearer|jwt|hmac|private)[\W\d_]*\Z|.api\Z"
    # A name such as api/stripe is likely to hold that service's key, unless it says what else it holds.
    r"|(?<![a-z])apis?[\W_](?!.*(?:time|ttl|interval|delay|seconds|retr|limit|max|size|count"
    r"|version|enabled|url|endpoint|host|(?<![a-z])port|region))"
)
_CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])")

NameRule = Callable[[str], bool]
"""Says whether the value of this name is a secret."""

_USERINFO = re.compile(r"(://[^\s/:@]*:)[^\s/]+@")
# A Sentry DSN has its secret in the place of a user name.
_TOKEN_AS_USER = re.compile(r"(https?://)[\w-]{32,}@")
# In libpq's `host=… password=…` only a space ends the password, and in a database's URL a space or an &.
_CONNINFO_KEY = r"(?:host|hostaddr|port|dbname|user|sslmode)="
_AFTER_CONNINFO_KEY = re.compile(
    rf"""(\b{_CONNINFO_KEY}[^\s=]+ password=)(?!['"])(?:\\.|[^\s\\,]+|,(?!\s))+"""
)
_PASSWORD_WORD = re.compile(
    rf"""\bpassword=(?!['"]|{MASK})(?:\\.|[^\s\\]+)+(?=(?P<next_key> {_CONNINFO_KEY})?)"""
)
_DATABASE_URL = re.compile(r"\bpostgres[\w+]{0,40}://\S*")
_IN_QUERY = re.compile(r"""([?&]password=)[^&'"]+""")
_PRIVATE_KEY = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY[A-Z ]{0,6}-----.+?(?:-----END [A-Z ]+-----|$)", re.DOTALL
)
# A cut may have removed what shows these to be secrets: the @ of a URL, or the digits of a token.
_BEFORE_CUT = re.compile(r"(://[^\s/:@]*:)[^\s/]+\Z|(\bBearer\s+)\S+\Z", re.IGNORECASE)
_BEARER = re.compile(r"(\bBearer\s+)(?=\S*\d)[\w.~+/=-]{8,}", re.IGNORECASE)
# In a text, any word before = or : looks like a name, so fewer words count: "KeyError: 'id'" holds no secret.
# Nor does "/etc/passwd: Permission denied".
_SYSTEM_ERROR = (
    r"permission\ denied|operation\ not\ permitted|no\ such\ file|(?:is|not)\ a\ directory|file\ exists"
    r"|read-only\ file|no\ space\ left|input/output\ error|too\ many\ open|connection\ refused"
)
# A column may be called password_hash, and SQLAlchemy numbers its parameters, as in password_hash__0.
_NAME_END = r"(?:_?(?:hash|digest))?(?:_+m?\d+)?"
_NAMED = rf"""
    ((?:passw(?:or)?d|passphrase|pwd|secret|token|credentials?|signature|authorization
     |(?:api|access|private|secret)[_-]?key){_NAME_END}["']?\s*[=:]\s*)(?!(?:{_SYSTEM_ERROR})\b)
    (?:(?:basic|bearer|token)\s+)?"""
_QUOTED = r""" "[^"\\]*(?:\\.[^"\\]*)*" | '[^'\\]*(?:\\.[^'\\]*)*' """
# The last line break stays, because it ends a frame of a traceback.
_UNCLOSED = r"""["'].*[^\n]"""
_BARE = r"[^\s,;&)\]}]+"
_IN_CUT_TEXT = re.compile(rf"{_NAMED}(?s:{_QUOTED}|{_UNCLOSED}|{_BARE})", re.IGNORECASE | re.VERBOSE)
# In `expected "Password:", but the host hung up`, the quote ends a word and begins no secret.
_ENDS_WORD = r"""["'][,.:)\]]{0,3}\s"""
_IN_TEXT = re.compile(
    rf"{_NAMED}(?s:{_QUOTED}|(?!{_ENDS_WORD}){_UNCLOSED}|{_BARE})", re.IGNORECASE | re.VERBOSE
)
# In a command's output, one stray quote must not hide all later lines. So a secret spans lines only up to a
# quote that begins no word or path. Without one, it ends with its line, or with the base64 lines that follow.
_QUOTED_IN_LINE = r""" "[^"\\\n]*(?:\\.[^"\\\n]*)*" | '[^'\\\n]*(?:\\.[^'\\\n]*)*' """
_BASE64_LINES = r"(?:\s+[\w+/=-]{20,}(?![^\r\n]))+(?:\s+[\w+/=-]+(?![^\r\n]))?"
_IN_OUTPUT = re.compile(
    rf"""{_NAMED}(?:{_QUOTED_IN_LINE} | (?s:{_QUOTED})(?![\w/])
    | (?:["'](?=[\r\n]) | (?!{_ENDS_WORD})["'].*)(?:{_BASE64_LINES})? | {_BARE})""",
    re.IGNORECASE | re.VERBOSE,
)
# A command is never cut. Hosts compare their masked commands, so `grep "token=" log` must keep its end.
_IN_COMMAND = re.compile(rf"{_NAMED}(?:{_QUOTED}|{_BARE})", re.IGNORECASE | re.VERBOSE)
# A row may be quoted without its names. These are the hashes of Werkzeug, Django, bcrypt and Argon2.
_PASSWORD_HASH = re.compile(
    r"(?:\b(?:pbkdf2[:_]sha\d+|scrypt)[:$]\d|\$(?:2[aby]|argon2(?:id|i|d))\$)(?:[\w.:$+/=-]+|,(?=[tp]=))+"
)

_SHELL_WORD = re.compile(r"""(?:[^\s'"\\;|&]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+""", re.DOTALL)
_SECRET_NAME = (
    r"(?!--(?:no|ask)-)[\w-]*(?:passw(?:or)?d|passphrase|(?<!by)pass|pwd|secret|token"
    r"|(?:api|access|private|secret)[_-]?key)"
)
# Each is matched with the word before and the word itself, joined by a NUL. The secret follows the match.
_BEFORE_SECRET = (
    rf"(?i:[^\0]*\0{_SECRET_NAME}=|(?=-){_SECRET_NAME}\0(?!-))",
    r"(?:(?:-[a-zA-Z]*u|-U|--(?:proxy-)?user)\0|[^\0]*\0(?:-[uU]|--(?:proxy-)?user=))(?!\d+:\d+$)[\w.@\\-]*[:%]",
    # This matches -pSECRET, but not -print or -p22.
    r"[^\0]*\0-p(?![a-z_]*$|[\d:]+$)",
)
_BEFORE_SECRET_OF = {
    r"(?:mysql|mariadb)[\w-]*|7z[ar]?": r"[^\0]*\0-p",
    r"sshpass|mongo\w*|login": r"-p\0",
    r"(?:redis|valkey)-cli": r"-a\0",
    r"sqlcmd|bcp|zip|unzip": r"-P\0",
    r"ldap\w+": r"-w\0",
}
"""The short options that mean a password only to certain programs."""

_OPTION = re.compile(r"(?<![\w-])--?[a-zA-Z]")
# TimeoutExpired and the library sh print a command without escapes, as in "Command 'mysql -pX' timed out".
_QUOTED_COMMAND = re.compile(
    r"""(?<=Command ')(?![\[(]\w*\(?['"])(?s:.*?)(?=' (?:returned|died|timed out)|\Z)|(?<=RAN: ).*"""
)
# A string also ends with the text, which may have been cut.
_STRING = r"""(?P<quote>['"])(?P<text>(?:\\.|(?!(?P=quote))[^\\\n])*+)(?:(?P=quote)|\\?\Z)"""
_PYTHON_STRING = re.compile(_STRING)
# An item may also be a number, bytes or a path. CalledProcessError and invoke may quote a single string.
_PYTHON_LIST = re.compile(
    r"(?:(?<=[\[(])|(?<=Command )(?!'[\[(])|(?<=Command: ))"
    rf"(?:(?:(?:b|\w{{0,20}}Path\()?{_STRING}\)?|-?\d++)(?:, )?)++"
)
_ESCAPE = re.compile(r"\\(.)")
_ESCAPED = {"n": "\n", "t": "\t"}


def is_secret(name: str) -> bool:
    return name not in _NO_SECRETS and _NAME.search(name) is not None


def is_secret_setting(name: str) -> bool:
    """Whether a value of the live configuration, or a field within it, is displayed as a secret."""
    words = _HARMLESS_WORDS.sub("", _CAMEL_CASE.sub("_", name).lower())
    return _SETTING.search(words) is not None


def masked_setting(key: str, value: Any) -> Any:
    """Return a value of the live configuration as it is displayed."""
    return _masked_item(key, value, is_secret_setting)


def masked(value: Any, rule: NameRule = is_secret) -> Any:
    match value:
        case str():
            return _masked_text(_without_token_as_user(value))
        case dict():
            return {name: _masked_item(name, item, rule) for name, item in value.items()}
        case list():
            return [masked(item, rule) for item in value]
    return value


def _without_token_as_user(text: str) -> str:
    return _TOKEN_AS_USER.sub(rf"\1{MASK}@", text)


def _masked_text(text: str, named: re.Pattern[str] = _IN_TEXT, *, is_cut: bool = False) -> str:
    text = _PRIVATE_KEY.sub(MASK, text)
    text = _USERINFO.sub(rf"\1{MASK}@", text)
    if "password=" in text:
        text = _masked_conninfo(text, is_cut=is_cut)
    text = named.sub(rf"\1{MASK}", text)
    if "$" in text:
        text = _PASSWORD_HASH.sub(MASK, text)
    text = _BEARER.sub(rf"\1{MASK}", text)
    return _BEFORE_CUT.sub(rf"\1\2{MASK}", text) if is_cut else text


def _masked_conninfo(text: str, *, is_cut: bool) -> str:
    def if_key_follows(word: re.Match[str]) -> str:
        may_follow = is_cut and len(word.string) - word.end() < len(" hostaddr=")
        return f"password={MASK}" if word["next_key"] or may_follow else word[0]

    text = _AFTER_CONNINFO_KEY.sub(rf"\1{MASK}", text)
    text = _DATABASE_URL.sub(lambda url: _IN_QUERY.sub(rf"\1{MASK}", url[0]), text)
    return _PASSWORD_WORD.sub(if_key_follows, text)


def masked_output(printed: str) -> str:
    """Return the lines that a command has printed, with their secrets masked."""
    return _masked_text(_masked_quoted_commands(printed), _IN_OUTPUT)


def masked_command(command: str) -> str:
    """Return a shell's command line with its passwords masked, also those in a script after `sh -c`."""
    words = _CommandWords()

    def mask(match: re.Match[str]) -> str:
        word = "".join(shlex.split(match[0]))
        if shown := words.masked(word):
            return shown
        # A word that was in quotes may be a whole command.
        inside = masked_command(word) if len(word) < len(match[0]) else word
        return match[0] if inside == word else shlex.quote(inside)

    return _masked_text(_SHELL_WORD.sub(mask, command), _IN_COMMAND)


class _CommandWords:
    """Reads the words of a command in their order, because earlier words say which one is a secret."""

    def __init__(self) -> None:
        self._before = ""
        self._of_program = ""

    def masked(self, word: str) -> str | None:
        """Return the next word with its secret masked, or None if it has no secret."""
        pair = f"{self._before}\0{word}"
        self._before = word
        for pattern in (*_BEFORE_SECRET, *filter(None, [self._of_program])):
            if (shown := re.match(pattern, pair)) and shown.end() < len(pair):
                self._before = ""
                if pattern == self._of_program:
                    self._of_program = ""
                return shown[0].partition("\0")[2] + MASK
        program = word.rpartition("/")[2]
        patterns = (pattern for name, pattern in _BEFORE_SECRET_OF.items() if re.fullmatch(name, program))
        self._of_program = next(patterns, self._of_program)
        return None


def _masked_quoted_commands(text: str) -> str:
    """Mask the commands that an error quotes, as a list of arguments or as a line for the shell."""
    if not _OPTION.search(text):
        return text
    text = _PYTHON_LIST.sub(lambda match: _masked_arguments(match[0]), text)
    return _QUOTED_COMMAND.sub(lambda match: masked_command(match[0]), text)


def _masked_arguments(listed: str) -> str:
    words = _CommandWords()

    def mask(match: re.Match[str]) -> str:
        word = _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[1], escape[1]), match["text"])
        is_script = " " in word and _OPTION.search(word)
        shown = words.masked(word) or (masked_command(word) if is_script else word)
        return match[0] if shown == word else repr(shown)

    return _PYTHON_STRING.sub(mask, listed) if _OPTION.search(listed) else listed


def restored(edited: Any, stored: Any, rule: NameRule = is_secret) -> Any:
    """Return `edited` with each mask replaced by the secret that it stands for in `stored`.

    A secret stays with its item, also if the items of a list were reordered or deleted. If it is not clear
    which secret a mask stands for, the mask stays, and the caller must refuse the value.
    """
    if _is_unedited(edited, masked(stored, rule)):
        return stored
    match edited, stored:
        case dict(), dict():
            return _restored_fields(edited, stored, rule)
        case list(), list():
            return _restored_items(edited, stored, rule)
    return edited


def _is_unedited(edited: Any, shown: Any) -> bool:
    """`==` alone would take 1 for true."""
    return bool(edited == shown) and _look(edited) == _look(shown)


def _restored_fields(edited: dict[str, Any], stored: dict[str, Any], rule: NameRule) -> dict[str, Any]:
    shown = masked(stored, rule)
    looks = set(map(_look, shown.values()))
    fields = dict(edited)
    for name in edited.keys() & stored.keys():
        if _is_unedited(edited[name], shown[name]):
            fields[name] = stored[name]
        # A value that now looks like that of another name may have been moved here, or edited in place.
        elif _look(edited[name]) not in looks:
            fields[name] = restored(edited[name], stored[name], rule)
    return fields


def _restored_items(edited: list[Any], stored: list[Any], rule: NameRule) -> list[Any]:
    """Recognise each item by what was shown of it. One item may also have been edited in its place."""
    before = _masked_positions(masked(stored, rule))
    after = _masked_positions(edited)
    items = list(edited)
    for look in before.keys() & after.keys():
        first, *others = (stored[position] for position in before[look])
        for position in after[look]:
            if before[look] == after[look]:
                items[position] = stored[position]
            elif all(other == first for other in others):
                items[position] = first
    gone = [position for look in before.keys() - after.keys() for position in before[look]]
    new = [position for look in after.keys() - before.keys() for position in after[look]]
    if len(new) == 1 and new == gone:
        items[new[0]] = restored(edited[new[0]], stored[new[0]], rule)
    return items


def _masked_positions(items: list[Any]) -> dict[str, list[int]]:
    positions: dict[str, list[int]] = {}
    for position, item in enumerate(items):
        if is_masked(item):
            positions.setdefault(_look(item), []).append(position)
    return positions


def _look(value: Any) -> str:
    """Return a text that is equal for values that are shown alike, whatever the order of their fields."""
    if isinstance(value, dict):
        fields = [f"{name!r}:{_look(item)}" for name, item in value.items()]
        return "{" + ",".join(sorted(fields)) + "}"
    return f"[{','.join([*map(_look, value)])}]" if isinstance(value, list) else repr(value)


def is_masked(value: Any) -> bool:
    match value:
        case str():
            return MASK in value
        case dict():
            return any(is_masked(item) for item in value.values())
        case list():
            return any(is_masked(item) for item in value)
    return False


def error_text(error: BaseException, mask_known: Callable[[str], str] = str) -> str:
    """Return an error's type and text, with secrets masked, and cut to the length that is stored.

    `mask_known` masks the secrets that the caller knows.
    """
    try:
        text = str(error)
    except Exception:  # noqa: BLE001 - its `__str__` may raise anything, and the verdict must still be written
        text = "(its text cannot be shown)"
    return kept_text(f"{type(error).__name__}: {mask_known(text)}")


def kept_text(text: str, longest: int = ERROR_TEXT_MAX) -> str:
    """Return a task's text with secrets masked, and cut to the length that is stored."""
    # Read more than is kept, because masks shorten the text.
    start = text[: 2 * longest]
    is_cut = len(start) < len(text)
    start = _without_token_as_user(start)
    start = _masked_quoted_commands(start)
    shown = _storable(_masked_text(start, _IN_CUT_TEXT if is_cut else _IN_TEXT, is_cut=is_cut))
    return cut(shown + MARK if is_cut else shown, longest)


def arguments_text(args: Any, kwargs: Any) -> str:
    """Return the arguments of a call as they are stored and shown. Empty if there are none."""
    return cut(
        " ".join(value_text(arguments, ARGUMENTS_MAX) for arguments in (args, kwargs) if arguments),
        ARGUMENTS_MAX,
    )


def value_text(value: object, longest: int, rule: NameRule = is_secret) -> str:
    """Return any value like JSON, with secrets masked, and cut to `longest` characters.

    An object shows only as its class. None of its code is called, which might raise or query a database.
    """
    text = ""
    for piece in _pieces(value, longest, _DEPTH_MAX, rule):
        text += piece
        if len(text) > longest:
            break
    return cut(text, longest)


def _pieces(value: Any, longest: int, depth: int, rule: NameRule) -> Iterator[str]:
    # `isinstance` would evaluate a lazy object.
    kind = type(value)
    container: Any = next((base for base in (dict, list, tuple, set) if issubclass(kind, base)), None)
    if container and not depth:
        yield "…"
    elif container is dict:
        yield "{"
        for at, (key, item) in enumerate(list(islice(dict.items(value), longest))):
            name = next(_pieces(key, longest, 0, rule))
            yield f"{',' if at else ''}{name}:"
            secret = item is not None and rule(name.strip('"'))
            yield from _pieces(MASK if secret else item, longest, depth - 1, rule)
        yield "}"
    elif container:
        yield "["
        for at, item in enumerate(list(islice(container.__iter__(value), longest))):
            yield "," if at else ""
            yield from _pieces(item, longest, depth - 1, rule)
        yield "]"
    elif issubclass(kind, str):
        yield json.dumps(kept_text(str.__str__(value), longest), ensure_ascii=False)
    elif value is None or kind in (bool, float) or (kind is int and value.bit_length() < 1000):
        yield json.dumps(value)
    else:
        yield f'"{value}"' if kind in _SHOWN_AS_TEXT else f"<{kind.__name__}>"


def _storable(text: str) -> str:
    """Escape what UTF-8 cannot hold, such as the undecodable bytes of a file name."""
    return text.encode(errors="backslashreplace").decode()


def _masked_item(name: str, value: Any, rule: NameRule) -> Any:
    return MASK if value is not None and rule(name) else masked(value, rule)
