"""Describe a shell in which an alarm's commands work: that of the process which sends the alarm.

The reader of an alarm logs in under their own name, without the beat's venv and variables.

Invariant: nothing here holds a password. It also holds no database URL with parameters, which may be secret.
"""

import os
import socket
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from shlex import quote

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.inputs.config_dir import VARIABLE, absolute
from jobguard.settings import Settings
from jobguard.system.posix import IS_POSIX

if IS_POSIX:
    import pwd

_FILES = ("cacert", "cert", "key", "password_file")


@dataclass(frozen=True, slots=True)
class Shell:
    """`command` opens the shell on `host`. The reader must then set the variable `withheld`, if any.

    `app` is what follows `celery -A`. It is empty in a process of the web UI.
    """

    host: str
    command: str
    withheld: str = ""
    app: str = ""


def own_shell(settings: Settings, client: Client) -> Shell:
    """Return a shell with this process's user and venv, and with its way to the store."""
    preset = _preset(settings.config_dir)
    urls = tuple(client.urls)
    app = celery_app(sys.argv)
    withheld = "JOBGUARD_PASSWORD" if settings.password not in (None, preset.password) else ""
    has_own_urls = urls != preset.endpoints
    if has_own_urls and client.endpoints.kind.has_options_in_url and (withheld or "?" in urls[0]):
        withheld = "JOBGUARD_ENDPOINTS"
    variables = dict(_variables(settings, preset, client.namespace))
    if has_own_urls and withheld != "JOBGUARD_ENDPOINTS":
        variables["JOBGUARD_ENDPOINTS"] = ",".join(urls)
    words = [
        f"sudo -u {quote(_user())} env",
        # Celery imports the app from the current folder.
        *(_same_folder() if app else ()),
        f'PATH={quote(sysconfig.get_path("scripts"))}:"$PATH"',
        *(f"{name}={quote(value)}" for name, value in variables.items()),
        "bash",
    ]
    return Shell(socket.gethostname(), " ".join(words), withheld, app)


def celery_app(arguments: Sequence[str]) -> str:
    """Return the app that a command line of Celery names; empty if it names none."""
    for word, following in pairwise([*arguments, ""]):
        for option in ("--app=", "--app", "-A"):
            if word.startswith(option):
                return word.removeprefix(option) or following
    return ""


def _preset(folder: str | None) -> Settings:
    """Return the settings that a command has if it is given only the config folder."""
    if folder:
        # The folder alone may lack a setting that another of its settings needs.
        with suppress(ConfigurationError):
            return Settings.from_folder(folder)
    return Settings()


def _variables(settings: Settings, preset: Settings, namespace: str) -> Iterator[tuple[str, str]]:
    if settings.config_dir:
        yield VARIABLE, str(absolute(settings.config_dir))
    if namespace != preset.namespace:
        yield "JOBGUARD_NAMESPACE", namespace
    for name in ("username", *_FILES):
        if (value := getattr(settings, name)) not in (None, getattr(preset, name)):
            yield f"JOBGUARD_{name.upper()}", str(absolute(str(value))) if name in _FILES else value


def _same_folder() -> list[str]:
    try:
        return ["-C", quote(os.getcwd())]
    # A deploy has deleted the folder of the old release.
    except FileNotFoundError:
        return []


def _user() -> str:
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    # A container's uid need not be in its passwd file.
    except KeyError:
        return f"#{os.geteuid()}"
