"""Find out whether a crontab's lines name a user before their commands.

In /etc/crontab, `0 2 * * * backup dump` runs `dump` as the user backup. In a user's own crontab, it runs the
program `backup`. The file's path and clear lines decide first, and then this host's users and programs.
"""

import re
from collections.abc import Callable, Container

from jobguard.hosts.crontab.commands import SHELL_WORDS
from jobguard.hosts.crontab.lines import entry_of, lines_of

_OF_THE_SYSTEM = re.compile(r"(^|/)(etc/crontab|cron\.d/[^/]+)$")
_USER = re.compile(r"[a-zA-Z_][\w.-]*")


def names_users(
    crontab: str, file: str, users: Container[str], is_program: Callable[[str], object]
) -> bool | None:
    """Say whether each line names a user before its command, as in /etc/crontab. None if that is unclear.

    `file` is the crontab's path, if it has one, and `users` are those of this host, which may lack some.
    """
    commands = [entry["command"].split(maxsplit=2) for line in lines_of(crontab) if (entry := entry_of(line))]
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
    runs = first in SHELL_WORDS or is_program(first)
    # The first word is a user in `mysql mysqldump shop`, but a program in `mysql shop`.
    if first in users:
        return not runs or second in SHELL_WORDS or bool(is_program(second))
    return False if runs else None
