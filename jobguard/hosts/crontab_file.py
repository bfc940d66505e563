"""Rewrite a crontab so that its lines run once across all hosts, by `jobguard run`.

Invariant: a converted line does in cron what it did before. If that is in doubt, the line stays as it is.
"""

import re
import shlex
from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from functools import lru_cache
from itertools import dropwhile
from pathlib import PurePath
from zlib import crc32

from jobguard.jobs.host_times import host_times

COMMAND_MAX = 998
"""How many bytes of a command Debian's cron accepts."""

_NAME_MAX = 60
# cron knows no other blanks.
_BLANKS = " \t"
_LINE = re.compile(r"(?P<times>-?@\w+|(?:[^ \t]+[ \t]+){4}[^ \t]+)(?P<gap>[ \t]+)(?P<command>[^ \t].*)")
_REASON = "# Not converted: "
_FALSE_TEST = (
    "# Whenever the next line's test is false, its run fails. If that is normal, write it with `if`."
)
_NAMED = re.compile(r"jobguard run --once ([\w.-]+)")
_SETTING = re.compile(r"""(?P<name>\w+)[ \t]*=[ \t]*["']?(?P<value>[\w/.:+-]*)""")
# cronie and the BSDs allow options before the command, such as -n to mail only on failure.
_CRONS_OPTIONS = re.compile(r"(?:-[nqs][ \t]+)*")
# cron gives the command what follows a % as its input.
_BEFORE_INPUT = re.compile(r"(?:\\.?|[^\\%])*")
_QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|`[^`]*`""")
_COMMENT = re.compile(r"[ \t]+#")
_BACKGROUND = re.compile(r"(?<![&<>|])&(?![&>])")
_SHELL = re.compile(r"[|&;<>()$`\"'*?\[#~=\\{!]")
_OF_EACH_HOST = re.compile(r"\brun-parts\b.*/etc/(cron\.|periodic/)|\b(logrotate|certbot|tmpreaper)(\s|$)")
_TEST = r"(?:\[\[ .*? \]\]|\[ [^&;]*? \]|(?:/usr/bin/)?(?:test|expr) (?:(?!\|\|)[^&;]|(?<=>)&)*?)"
_TESTS = re.compile(rf"(?P<tests>{_TEST}(?:\s*&&\s*{_TEST})*)\s*(?P<then>&&|\|\|)\s*")
_OF_THE_DATE = re.compile(r"""(?<!\S)"?(\$\(|`)\s*(/\S*/|TZ=\S+ )?date\s""")
_GROUP = re.compile(r"\([^()]*\)|\{[^{}]*\}")
_OF_THE_SYSTEM = re.compile(r"(^|/)(etc/crontab|cron\.d/[^/]+)$")
_USER = re.compile(r"[a-zA-Z_][\w.-]*")
_SHELL_WORDS = frozenset(
    (
        *("[", "[[", "{", "!", ".", ":", "if", "for", "while", "until", "case", "builtin", "cd", "command"),
        *("eval", "exec", "exit", "export", "hash", "read", "set", "source", "test", "time", "trap", "type"),
        *("ulimit", "umask", "unset", "wait"),
    )
)
# This finds the opening of a subshell, or of the script of `sh -c`.
_OPENING = re.compile(r"""^\(|\s-l?c\s+['"]""")
_PREPARATION = re.compile(r"(?:^|(?<=[;&]))\s*(?:cd|sleep|source|\.|export|eval)\s[^;&]+(?:&&|;)")
_WRAPPER_WITH_NAME = re.compile(
    r"(?<!\S)(?:\S*/)?(?:flock(?:\s+(?:-\S+|\d+))*|sudo\s+-u|envdir|(?:poetry|pipenv|uv|npm)(?=\s+run))\s+\S+"
)
_BEFORE_PROGRAM = _SHELL_WORDS.union(
    ("env", "nice", "ionice", "nohup", "sudo", "timeout", "sh", "bash"),
    ("bundle", "node", "perl", "php", "python", "python3", "ruby"),
    ("chronic", "cronic", "run-one", "setsid", "stdbuf", "xvfb-run", "npx"),
)
_OPTION_OR_VALUE = re.compile(r"-.*|.*=.*|\d+[smhd]?|\"?\$\{?\w+\}?\"?|(.*/)?(python|php)[\d.]+")
_SUBCOMMAND = re.compile(r"[A-Za-z][\w:-]*")


@dataclass(frozen=True, slots=True)
class Daemon:
    """What decides when cron starts a line.

    `zone` is the host's, and is empty if it has no name. cronie knows CRON_TZ, and Debian's cron and busybox
    do not.
    """

    zone: str = "UTC"
    knows_cron_tz: bool = True


class _NotConverted(Exception):
    """A line has to stay as it is. The text says why."""


def converted(crontab: str, *, users: bool = False, daemon: Daemon | None = None) -> str:
    """Return the crontab with `jobguard run --once` before each command.

    A line that cannot be converted stays as it is, below a comment that says why. `users` says that each line
    names a user before its command, as in /etc/crontab.
    """
    taken = Counter(_NAMED.findall(crontab))
    wanted = taken.copy()
    # The first pass counts how many lines want each name.
    _rewritten(crontab, lambda stem, _: _numbered(stem, wanted), users, daemon)

    def choose(stem: str, line: str) -> str:
        # No line gets a name that several want, so a name never depends on the order of the lines.
        return _numbered(stem if wanted[stem] == 1 else f"{stem}-{crc32(ascii(line).encode()):08x}", taken)

    return _rewritten(crontab, choose, users, daemon)


def _numbered(name: str, taken: Counter[str]) -> str:
    taken[name] += 1
    return name if taken[name] == 1 else f"{name}-{taken[name]}"


def _rewritten(crontab: str, names: Callable[[str, str], str], users: bool, daemon: Daemon | None) -> str:
    settings: dict[str, str] = {}
    lines = []
    for line in _lines(crontab):
        if setting := _SETTING.match(line.lstrip(_BLANKS)):
            settings[setting["name"]] = setting["value"]
        # An earlier conversion has left this comment.
        elif line.startswith(_REASON):
            continue
        elif found := _line(line):
            try:
                lines += _converted(found, names, settings, daemon or Daemon(), users) or [line]
                continue
            except _NotConverted as why:
                lines.append(f"{_REASON}{why}")
        lines.append(line)
    return "".join(f"{line}\n" for line in lines)


def setting_names(crontab: str) -> set[str]:
    return {found["name"] for line in _lines(crontab) if (found := _SETTING.match(line.lstrip(_BLANKS)))}


def count_not_converted(crontab: str) -> int:
    return sum(line.startswith(_REASON) for line in _lines(crontab))


def names_users(
    crontab: str, file: str, users: Container[str], is_program: Callable[[str], object]
) -> bool | None:
    """Say whether each line names a user before its command, as in /etc/crontab. None if that is unclear.

    `file` is the crontab's path, if it has one, and `users` are those of this host, which may lack some.
    """
    commands = [found["command"].split(maxsplit=2) for line in _lines(crontab) if (found := _line(line))]
    signs = {_begins_with_user(words) for words in commands}
    signs |= {True} if _OF_THE_SYSTEM.search(file) else set()
    if not signs - {None}:
        signs = {_seems_to_begin_with_user(words, users, is_program) for words in commands}
    signs.discard(None)
    if not commands:
        return False
    return signs.pop() if len(signs) == 1 else None


def _begins_with_user(words: list[str]) -> bool | None:
    """Tell `root ./poll` from `./poll`, `backup --all` and `backup >log`. None if it may be either."""
    if not words[1:] or words[1][0] in "-<>|&;" or words[0] == "jobguard" or not _USER.fullmatch(words[0]):
        return False
    return True if words[0] == "root" else None


def _seems_to_begin_with_user(
    words: list[str], users: Container[str], is_program: Callable[[str], object]
) -> bool | None:
    """Tell `www-data ./poll` from `python work/poll`. None if this host has no such user or program."""
    first, second = words[:2]
    runs = first in _SHELL_WORDS or is_program(first)
    # The first word is a user in `mysql mysqldump shop`, but a program in `mysql shop`.
    if first in users:
        return not runs or second in _SHELL_WORDS or bool(is_program(second))
    return False if runs else None


def _lines(crontab: str) -> Iterable[str]:
    """Split as cron does. `splitlines` also splits at a form feed, which would end a comment early."""
    # A file without any newline may have been saved with bare carriage returns.
    line_end = "\r\n" if "\n" in crontab else "\r"
    return crontab.replace(line_end, "\n").removesuffix("\n").split("\n") if crontab else ()


def _line(line: str) -> re.Match[str] | None:
    """Return the times and the command of a line; None for a comment or a setting."""
    line = line.strip(_BLANKS)
    return None if line.startswith("#") or _SETTING.match(line) else _LINE.fullmatch(line)


def _converted(
    line: re.Match[str],
    names: Callable[[str, str], str],
    settings: dict[str, str],
    daemon: Daemon,
    users: bool,
) -> list[str]:
    """Return a line's replacement, or nothing if it has `jobguard run` already. Raises _NotConverted."""
    user = ""
    command = line["command"]
    if users:
        name, gap, command = re.split(r"([ \t]+)", f"{command} ", maxsplit=1)
        user = name + gap
        command = command.rstrip(_BLANKS)
        if not command:
            raise _NotConverted("it names no user, or no command")
    if "jobguard run " in command:
        return []
    _check_length(line["times"] + command)
    # A leading dash only tells cronie not to log the line.
    times = " ".join(line["times"].removeprefix("-").split())
    if why := _why_no_times(times):
        raise _NotConverted(why)
    if _OF_EACH_HOST.search(command):
        raise _NotConverted("it runs this host's own housekeeping, which each host needs")
    options, command = _split(_CRONS_OPTIONS, command)
    shell = settings.get("SHELL") or "sh"
    command, rest = _without_input(command)
    command = _in_foreground(command, shell)
    if not command.strip() or command.startswith(("-", "#")):
        raise _NotConverted("it has no command")
    command, work = _with_if(command)
    comments = [_FALSE_TEST] if _fails_with_its_test(command) else []
    name = names(_name(work), " ".join(line[0].split()))
    said = f'jobguard run --once {shlex.quote(name)} --cron "{times}"'
    said += f" --zone {zone}" if (zone := _zone(settings, daemon)) else ""
    if _SHELL.search(command) or command.split()[0] in _SHELL_WORDS:
        command = f"{shell} -c {shlex.quote(command)}"
    command = f"{options}{said} -- {command}{rest}"
    _check_length(command)
    return [*comments, f"{line['times']}{line['gap']}{user}{command}"]


@lru_cache(maxsize=256)
def _why_no_times(fields: str) -> str:
    try:
        host_times(cron_fields=fields)
    except ValueError as error:
        return str(error)
    return ""


def _check_length(command: str) -> None:
    if len(command.encode(errors="replace")) > COMMAND_MAX:
        raise _NotConverted(
            f"with jobguard run, the command would have more than the {COMMAND_MAX} bytes that Debian's cron "
            "accepts: move it into a script"
        )


def _zone(settings: dict[str, str], daemon: Daemon) -> str:
    """Return the zone in which cron starts a line, if `jobguard run` would not find it by itself."""
    if daemon.knows_cron_tz and settings.get("CRON_TZ"):
        return settings["CRON_TZ"]
    if "TZ" in settings and not daemon.zone:
        raise _NotConverted("cron ignores TZ for its times, and this host's zone has no name to give --zone")
    return daemon.zone if "TZ" in settings else ""


def _split(start: re.Pattern[str], text: str) -> tuple[str, str]:
    end = found.end() if (found := start.match(text)) else 0
    return text[:end], text[end:]


def _bare(command: str) -> str:
    """Return the command with all that is quoted blanked out, so that only the shell's syntax is left."""
    return _QUOTED.sub(lambda quoted: "_" * len(quoted[0]), command)


def _without_input(line: str) -> tuple[str, str]:
    """Split off the part that the shell may not get.

    That is the input after a %, or a comment, which busybox cuts off.
    """
    command, rest = _split(_BEFORE_INPUT, line)
    if comment := _COMMENT.search(_bare(command)):
        return line[: comment.start()], line[comment.start() :]
    bare = _bare(command)
    unfinished = re.search(r"""['"`]|\+$""", bare) or any(
        bare.count(a) > bare.count(b) for a, b in ("()", "{}")
    )
    if rest and (unfinished or re.search(r"[|<>`]|&&|\$\(", rest)):
        raise _NotConverted(
            r"its % ends the command in most crons, but not in busybox: write \% or use a script"
        )
    return command, rest


def _in_foreground(command: str, shell: str) -> str:
    """Return the command without a last &, because a run ends with its command. Raises _NotConverted."""
    bare = _bare(command)
    if "&>" in bare.replace("&&", "") and PurePath(shell).name in ("sh", "dash"):
        raise _NotConverted("&> puts the command in the background if sh is dash: write >FILE 2>&1")
    ampersands = [found.start() for found in _BACKGROUND.finditer(bare)]
    if not ampersands or re.search(r"\bwait\b", bare[ampersands[-1] :]):
        return command
    if len(ampersands) == 1 and not bare[ampersands[0] + 1 :].strip():
        return command[: ampersands[0]].rstrip(_BLANKS)
    raise _NotConverted("it leaves work in the background, which would be stopped: end it with `wait`")


def _with_if(command: str) -> tuple[str, str]:
    """Rewrite `TEST && WORK`, so that a wrong day is no failure. Return the command, and its work."""
    if not (found := _TESTS.match(_bare(command))):
        return command, command
    tests = command[: found.end("tests")]
    work = command[found.end() :].rstrip(_BLANKS)
    if not _fails_with_its_test(command):
        return command, work
    # Any other test may be false only on the host that has won the run. Then the work is undone.
    is_same_everywhere = all(map(_OF_THE_DATE.search, tests.split("&&")))
    return f"if {tests}; then {work}; fi" if is_same_everywhere else command, work


def _fails_with_its_test(command: str) -> bool:
    """Whether a command begins with a test, and exits with an error if that is false."""
    bare = _bare(command)
    tests = _TESTS.match(bare)
    if tests is None or tests["then"] == "||":
        return False
    outer = _GROUP.sub("_", bare[tests.end() :])
    # What follows one of these also runs if the test is false, and gives the exit code.
    return not (";" in outer or "||" in outer or _BACKGROUND.search(outer))


def _is_before_program(word: str) -> bool:
    return (PurePath(word).name or word) in _BEFORE_PROGRAM or bool(_OPTION_OR_VALUE.fullmatch(word))


def _name(command: str) -> str:
    """Name a job after its script and subcommand."""
    command = _PREPARATION.sub(" ", _OPENING.sub(" ; ", command))
    words = [word for word in _WRAPPER_WITH_NAME.sub("", command).rstrip(")'\"").split() if word != ";"]
    program, argument, *_ = (*dropwhile(_is_before_program, words), "", "")
    stem = re.sub(r"[^\w.-]", "", PurePath(program).stem).lstrip("-") or "job"
    if _SUBCOMMAND.fullmatch(argument) and not program.endswith(";"):
        stem += f"-{argument.replace(':', '-')}"
    return stem[:_NAME_MAX]
