"""Propose a job's name from its command.

`cd /srv/shop && nice bundle exec rake digest:send` is named rake-digest-send. The name leaves out what only
prepares or wraps the program, such as `cd`, `nice` and `bundle exec`.
"""

import re
from itertools import dropwhile
from pathlib import PurePath

from jobguard.hosts.crontab.commands import SHELL_WORDS

_NAME_MAX = 60
# This finds the opening of a subshell, or of the script of `sh -c`.
_OPENING = re.compile(r"""^\(|\s-l?c\s+['"]""")
_PREPARATION = re.compile(r"(?:^|(?<=[;&]))\s*(?:cd|sleep|source|\.|export|eval)\s[^;&]+(?:&&|;)")
_WRAPPER_WITH_NAME = re.compile(
    r"(?<!\S)(?:\S*/)?(?:flock(?:\s+(?:-\S+|\d+))*|sudo\s+-u|envdir|(?:poetry|pipenv|uv|npm)(?=\s+run))\s+\S+"
)
_BEFORE_PROGRAM = SHELL_WORDS.union(
    ("env", "nice", "ionice", "nohup", "sudo", "timeout", "sh", "bash"),
    ("bundle", "node", "perl", "php", "python", "python3", "ruby"),
    ("chronic", "cronic", "run-one", "setsid", "stdbuf", "xvfb-run", "npx"),
)
_OPTION_OR_VALUE = re.compile(r"-.*|.*=.*|\d+[smhd]?|\"?\$\{?\w+\}?\"?|(.*/)?(python|php)[\d.]+")
_SUBCOMMAND = re.compile(r"[A-Za-z][\w:-]*")


def _is_before_program(word: str) -> bool:
    return (PurePath(word).name or word) in _BEFORE_PROGRAM or bool(_OPTION_OR_VALUE.fullmatch(word))


def name_of_command(command: str) -> str:
    """Name a job after its script and subcommand."""
    command = _PREPARATION.sub(" ", _OPENING.sub(" ; ", command))
    words = [word for word in _WRAPPER_WITH_NAME.sub("", command).rstrip(")'\"").split() if word != ";"]
    program, argument, *_ = (*dropwhile(_is_before_program, words), "", "")
    stem = re.sub(r"[^\w.-]", "", PurePath(program).stem).lstrip("-") or "job"
    if _SUBCOMMAND.fullmatch(argument) and not program.endswith(";"):
        stem += f"-{argument.replace(':', '-')}"
    return stem[:_NAME_MAX]
