"""Rewrite a line's command, so that it means the same under `jobguard run`.

For example, `[ $(date …) = 1 ] && ./report` exits with 1 on six days of the week. cron ignores that, but
jobguard would report a failed run. So the command becomes `if [ … ]; then ./report; fi`.

This is no parser for the shell. It knows the usual forms, and raises NotConverted if a command is in doubt.
"""

import re
from pathlib import PurePath

from jobguard.hosts.crontab.lines import BLANKS

# cron gives the command what follows a % as its input.
_BEFORE_INPUT = re.compile(r"(?:\\.?|[^\\%])*")
_QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|`[^`]*`""")
_COMMENT = re.compile(r"[ \t]+#")
_BACKGROUND = re.compile(r"(?<![&<>|])&(?![&>])")
_TEST = r"(?:\[\[ .*? \]\]|\[ [^&;]*? \]|(?:/usr/bin/)?(?:test|expr) (?:(?!\|\|)[^&;]|(?<=>)&)*?)"
_TESTS = re.compile(rf"(?P<tests>{_TEST}(?:\s*&&\s*{_TEST})*)\s*(?P<then>&&|\|\|)\s*")
_OF_THE_DATE = re.compile(r"""(?<!\S)"?(\$\(|`)\s*(/\S*/|TZ=\S+ )?date\s""")
_GROUP = re.compile(r"\([^()]*\)|\{[^{}]*\}")
_LOCAL_LOCK = re.compile(
    r"""(?<![\w.-])(?:(?:flock|setlock|lckdo|lockrun)(?:\s+(?:-[\w-]*(?:=[\d.]+)?|[\d.]+)(?=\s))*"""
    r"""\s+(?:--lockfile=)?['"]?(?P<file>[^\s'";&|)]+)|run-one\s+(?P<command>[^;&|<>#'"]+))"""
)
SHELL_WORDS = frozenset(
    (
        *("[", "[[", "{", "!", ".", ":", "if", "for", "while", "until", "case", "builtin", "cd", "command"),
        *("eval", "exec", "exit", "export", "hash", "read", "set", "source", "test", "time", "trap", "type"),
        *("ulimit", "umask", "unset", "wait"),
    )
)


class NotConverted(Exception):
    """A line has to stay as it is. The text says why."""


def split_after(start: re.Pattern[str], text: str) -> tuple[str, str]:
    """Split a text after the part at its start that matches the pattern."""
    end = match.end() if (match := start.match(text)) else 0
    return text[:end], text[end:]


def _syntax_only(command: str) -> str:
    """Return the command with all that is quoted blanked out, so that only the shell's syntax is left."""
    return _QUOTED.sub(lambda quoted: "_" * len(quoted[0]), command)


def without_input(line: str) -> tuple[str, str]:
    """Split off the part that the shell may not get.

    That is the input after a %, or a comment, which busybox cuts off.
    """
    command, rest = split_after(_BEFORE_INPUT, line)
    if comment := _COMMENT.search(_syntax_only(command)):
        return line[: comment.start()], line[comment.start() :]
    bare = _syntax_only(command)
    unfinished = re.search(r"""['"`]|\+$""", bare) or any(
        bare.count(a) > bare.count(b) for a, b in ("()", "{}")
    )
    if rest and (unfinished or re.search(r"[|<>`]|&&|\$\(", rest)):
        raise NotConverted(
            r"its % ends the command in most crons, but not in busybox: write \% or use a script"
        )
    return command, rest


def in_foreground(command: str, shell: str) -> str:
    """Return the command without a last &, because a run ends with its command. Raises NotConverted."""
    bare = _syntax_only(command)
    if "&>" in bare.replace("&&", "") and PurePath(shell).name in ("sh", "dash"):
        raise NotConverted("&> puts the command in the background if sh is dash: write >FILE 2>&1")
    ampersands = [ampersand.start() for ampersand in _BACKGROUND.finditer(bare)]
    if not ampersands or re.search(r"\bwait\b", bare[ampersands[-1] :]):
        return command
    if len(ampersands) == 1 and not bare[ampersands[0] + 1 :].strip():
        return command[: ampersands[0]].rstrip(BLANKS)
    raise NotConverted("it leaves work in the background, which would be stopped: end it with `wait`")


def local_locks(command: str) -> set[str]:
    """Return the files that a command locks, as in `flock FILE`. The lock of run-one is its command."""
    return {match["file"] or match["command"].strip() for match in _LOCAL_LOCK.finditer(command)}


def with_if(command: str) -> tuple[str, str]:
    """Rewrite `TEST && WORK`, so that a wrong day is no failure. Return the command, and its work."""
    if not (match := _TESTS.match(_syntax_only(command))):
        return command, command
    tests = command[: match.end("tests")]
    work = command[match.end() :].rstrip(BLANKS)
    if not fails_with_its_test(command):
        return command, work
    # Any other test may be false only on the host that has won the run. Then the work is undone.
    is_same_everywhere = all(map(_OF_THE_DATE.search, tests.split("&&")))
    return f"if {tests}; then {work}; fi" if is_same_everywhere else command, work


def fails_with_its_test(command: str) -> bool:
    """Whether a command begins with a test, and exits with an error if that is false."""
    bare = _syntax_only(command)
    tests = _TESTS.match(bare)
    if tests is None or tests["then"] == "||":
        return False
    outer = _GROUP.sub("_", bare[tests.end() :])
    # What follows one of these also runs if the test is false, and gives the exit code.
    return not (";" in outer or "||" in outer or _BACKGROUND.search(outer))
