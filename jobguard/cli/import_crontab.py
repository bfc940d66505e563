"""`jobguard schedules import crontab`: read the file, look at this host's cron, and print the result."""

import codecs
import os
import pwd
import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import BinaryIO

import click

from jobguard.errors import ConfigurationError
from jobguard.host.local_zone import host_zone
from jobguard.jobs.crontab_file import Daemon, converted, count_not_converted, names_users, setting_names

_SIZE_MAX = 2**20
_DAEMONS = (Path("/usr/sbin/crond"), Path("/usr/sbin/cron"), Path("/usr/bin/crond"))


def print_converted(file: BinaryIO, users: bool | None) -> None:
    crontab = _read(file)
    if users is None:
        known = {each.pw_name for each in pwd.getpwall()}
        place = os.path.abspath(file.name) if os.path.exists(file.name) else ""  # `-` has none
        users = names_users(crontab, place, known, cache(shutil.which))
    if users is None:
        raise ConfigurationError(
            "it is not clear if each line names a user before the command: add --users if so, as in "
            "/etc/crontab, or else --no-users"
        )
    daemon = _daemon()
    result = converted(crontab, users=users, daemon=daemon)
    click.echo(result.encode(errors="surrogateescape"), nl=False)
    for note in _notes(result, daemon):
        click.echo(note, err=True)


def _read(file: BinaryIO) -> str:
    data = file.read(_SIZE_MAX + 1)
    if len(data) > _SIZE_MAX:
        raise ConfigurationError("a crontab may have 1 MiB at most: check the file, or convert it in parts")
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16", errors="replace")
    return data.decode("utf-8-sig", errors="surrogateescape")  # its commands may be in any encoding


def _daemon() -> Daemon:
    """Describe this host's cron. If it has none, believe the crontab's author about CRON_TZ."""
    try:
        zone = host_zone()
    except ConfigurationError:  # it matters only to lines below TZ=, which then say so
        zone = ""
    for program in _DAEMONS:
        with suppress(OSError):
            return Daemon(zone, knows_cron_tz=b"CRON_TZ" in program.read_bytes())
    return Daemon(zone)


def _notes(crontab: str, daemon: Daemon) -> Iterator[str]:
    settings = setting_names(crontab)
    if count := count_not_converted(crontab):
        yield f"Lines not converted: {count}. They still run on each host, and a comment above each says why."
    if "TZ" in settings and daemon.zone:
        yield (
            f"Cron passes TZ to the commands, but starts them by the host's zone, here {daemon.zone}. Each "
            "line below TZ needs that as its --zone: change it if your hosts have another one."
        )
    if "CRON_TZ" in settings and daemon.knows_cron_tz:
        yield "CRON_TZ has become --zone. Debian's cron and busybox ignore it: there, name the host's zone."
    elif "CRON_TZ" in settings:
        yield "This host's cron ignores CRON_TZ, so the lines keep the times of the host's zone."
    if "JOBGUARD_ENDPOINTS" not in settings and "JOBGUARD_CONFIG_DIR" not in settings:
        yield (
            "Cron does not read your profile: set JOBGUARD_ENDPOINTS in the crontab, and a PATH that has "
            "jobguard. Busybox reads no such setting: give it to crond's own environment."
        )
