"""Rewrite a crontab so that its lines run once across all hosts, by `jobguard run`.

    0 2 * * *  ./backup --all
    0 2 * * *  jobguard run --once backup --cron "0 2 * * *" -- ./backup --all

Invariant: a converted line does in cron what it did before. If that is in doubt, the line stays as it is.
"""

import re
import shlex
from collections import Counter
from collections.abc import Callable, Set
from dataclasses import dataclass
from functools import lru_cache
from zlib import crc32

from jobguard.hosts.crontab.commands import (
    SHELL_WORDS,
    NotConverted,
    fails_with_its_test,
    in_foreground,
    local_locks,
    split_after,
    with_if,
    without_input,
)
from jobguard.hosts.crontab.lines import BLANKS, SETTING_LINE, entry_of, lines_of
from jobguard.hosts.crontab.names import name_of_command
from jobguard.jobs.host_times import host_times

COMMAND_MAX = 998
"""How many bytes of a command Debian's cron accepts."""
_REASON = "# Not converted: "
_FALSE_TEST = (
    "# Whenever the next line's test is false, its run fails. If that is normal, write it with `if`."
)
_NAMED = re.compile(r"jobguard run --once ([\w.-]+)")
# cronie and the BSDs allow options before the command, such as -n to mail only on failure.
_CRONS_OPTIONS = re.compile(r"(?:-[nqs][ \t]+)*")
_SHELL = re.compile(r"[|&;<>()$`\"'*?\[#~=\\{!]")
_OF_EACH_HOST = re.compile(r"\brun-parts\b.*/etc/(cron\.|periodic/)|\b(logrotate|certbot|tmpreaper)(\s|$)")


@dataclass(frozen=True, slots=True)
class Daemon:
    """The host's cron, as far as it decides when a line starts.

    - `zone` is the host's time zone. It is empty if it has no name.
    - `knows_cron_tz` is true of cronie, and false of Debian's cron and of busybox.
    """

    zone: str = "UTC"
    knows_cron_tz: bool = True


def converted(crontab: str, *, users: bool = False, daemon: Daemon | None = None) -> str:
    """Return the crontab with `jobguard run --once` before each command.

    A line that cannot be converted stays as it is, below a comment that says why. `users` says that each line
    names a user before its command, as in /etc/crontab.
    """
    taken = Counter(_NAMED.findall(crontab))
    wanted = taken.copy()
    shared = _shared_locks(crontab)
    # The first pass counts how many lines want each name.
    _rewritten(crontab, lambda stem, _: _numbered(stem, wanted), users, daemon, shared)

    def choose(stem: str, line: str) -> str:
        # No line gets a name that several want, so a name never depends on the order of the lines.
        return _numbered(stem if wanted[stem] == 1 else f"{stem}-{crc32(ascii(line).encode()):08x}", taken)

    return _rewritten(crontab, choose, users, daemon, shared)


def _shared_locks(crontab: str) -> set[str]:
    """Return the host's own locks that keep several lines apart."""
    commands = (entry["command"] for line in lines_of(crontab) if (entry := entry_of(line)))
    lines = Counter(lock for command in commands for lock in local_locks(command))
    return {lock for lock, count in lines.items() if count > 1}


def _numbered(name: str, taken: Counter[str]) -> str:
    taken[name] += 1
    return name if taken[name] == 1 else f"{name}-{taken[name]}"


def _rewritten(
    crontab: str, names: Callable[[str, str], str], users: bool, daemon: Daemon | None, shared: Set[str]
) -> str:
    """Convert each line. `names` chooses a job's name, given a proposal and the line."""
    settings: dict[str, str] = {}
    lines = []
    for line in lines_of(crontab):
        if setting := SETTING_LINE.match(line.lstrip(BLANKS)):
            settings[setting["name"]] = setting["value"]
        # An earlier conversion has left this comment.
        elif line.startswith(_REASON):
            continue
        elif entry := entry_of(line):
            try:
                lines += _converted(entry, names, settings, daemon or Daemon(), users, shared) or [line]
                continue
            except NotConverted as why:
                lines.append(f"{_REASON}{why}")
        lines.append(line)
    return "".join(f"{line}\n" for line in lines)


def count_not_converted(crontab: str) -> int:
    return sum(line.startswith(_REASON) for line in lines_of(crontab))


def _converted(
    line: re.Match[str],
    names: Callable[[str, str], str],
    settings: dict[str, str],
    daemon: Daemon,
    users: bool,
    shared: Set[str],
) -> list[str]:
    """Return a line's replacement, or nothing if it has `jobguard run` already. Raises NotConverted."""
    user = ""
    command = line["command"]
    if users:
        name, gap, command = re.split(r"([ \t]+)", f"{command} ", maxsplit=1)
        user = name + gap
        command = command.rstrip(BLANKS)
        if not command:
            raise NotConverted("it names no user, or no command")
    if "jobguard run " in command:
        return []
    _check_length(line["times"] + command)
    # A leading dash only tells cronie not to log the line.
    times = " ".join(line["times"].removeprefix("-").split())
    if why := _why_no_times(times):
        raise NotConverted(why)
    if _OF_EACH_HOST.search(command):
        raise NotConverted("it runs this host's own housekeeping, which each host needs")
    if not shared.isdisjoint(local_locks(command)):
        raise NotConverted(
            "it shares a lock, such as flock's, with another line, and that works only within a host: "
            "convert these lines by hand, and replace the lock with `jobguard run --lock NAME --wait --`"
        )
    options, command = split_after(_CRONS_OPTIONS, command)
    shell = settings.get("SHELL") or "sh"
    command, rest = without_input(command)
    command = in_foreground(command, shell)
    if not command.strip() or command.startswith(("-", "#")):
        raise NotConverted("it has no command")
    command, work = with_if(command)
    comments = [_FALSE_TEST] if fails_with_its_test(command) else []
    name = names(name_of_command(work), " ".join(line[0].split()))
    prefix = f'jobguard run --once {shlex.quote(name)} --cron "{times}"'
    prefix += f" --zone {zone}" if (zone := _zone(settings, daemon)) else ""
    if _SHELL.search(command) or command.split()[0] in SHELL_WORDS:
        command = f"{shell} -c {shlex.quote(command)}"
    command = f"{options}{prefix} -- {command}{rest}"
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
        raise NotConverted(
            f"with jobguard run, the command would have more than the {COMMAND_MAX} bytes that Debian's cron "
            "accepts: move it into a script"
        )


def _zone(settings: dict[str, str], daemon: Daemon) -> str:
    """Return the zone in which cron starts a line, if `jobguard run` would not find it by itself."""
    if daemon.knows_cron_tz and settings.get("CRON_TZ"):
        return settings["CRON_TZ"]
    if "TZ" in settings and not daemon.zone:
        raise NotConverted("cron ignores TZ for its times, and this host's zone has no name to give --zone")
    return daemon.zone if "TZ" in settings else ""
