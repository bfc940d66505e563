"""`jobguard web`: serve the web UI on gunicorn, and print its address and how to sign in."""

import re
from typing import Any

import click
import gunicorn
from flask import Flask
from gunicorn.app.base import BaseApplication
from gunicorn.arbiter import Arbiter

from jobguard.cli.options import read_settings, store_options
from jobguard.errors import ConfigurationError
from jobguard.inputs.variables import variable
from jobguard.system.extras import OWN_VENV, install_command
from jobguard_webui.app import alarm_senders, build, client_for, send_alarms
from jobguard_webui.shared_token import configured_token, generate_token

THREADS = 8
# An application's own, older gunicorn stays installed if jobguard was added without the extra `ui`.
_OLDEST_GUNICORN = (25, 1)


def _check_address(_context: click.Context, _option: click.Parameter, address: str) -> str:
    match = re.fullmatch(r"(?:[\w.-]+|\[[\da-fA-F:]+\]):(\d{1,5})", address)
    if match is None or int(match[1]) > 65535:
        raise click.BadParameter(f"{address!r} is not of the form HOST:PORT, such as 0.0.0.0:8000")
    return address


def _check_gunicorn() -> None:
    if gunicorn.version_info < _OLDEST_GUNICORN:
        needed, installed = (
            ".".join(map(str, numbers)) for numbers in (_OLDEST_GUNICORN, gunicorn.version_info)
        )
        raise click.ClickException(
            f"jobguard web needs gunicorn {needed} or newer, but found {installed}: {install_command('ui')}\n"
            f"{OWN_VENV}"
        )


@click.command(epilog="Example: jobguard web --bind 0.0.0.0:8000")
@click.option(
    "--bind",
    default=lambda: variable("JOBGUARD_WEB_BIND") or "127.0.0.1:8000",
    show_default="JOBGUARD_WEB_BIND, or 127.0.0.1:8000",
    metavar="HOST:PORT",
    callback=_check_address,
    help="Where to listen. It serves plain HTTP, so put a proxy with TLS in front of any other address.",
)
@store_options
def web(bind: str, **options: str | None) -> None:
    """Serve the web UI and the REST API until SIGTERM."""
    _check_gunicorn()
    try:
        settings = read_settings(options)
        if configured := configured_token(settings.config_dir):
            token = configured.value
            sign_in = f"Sign in with the token in {configured.source}"
        else:
            token = generate_token()
            sign_in = f"Sign in with this token, which is valid until the next start: {token}"
        app = build(client_for(settings), token)
        alarms = alarm_senders(settings)
    except ConfigurationError as error:
        raise click.ClickException(f"{error}.") from None

    def announce(arbiter: Arbiter) -> None:
        click.echo(f"The web UI is at {arbiter.LISTENERS[0]}\n{sign_in}")

    hooks = {"when_ready": announce, "post_worker_init": lambda _worker: send_alarms(alarms)}
    _Server(app, bind=bind, threads=THREADS, **hooks).run()


class _Server(BaseApplication):  # type: ignore[misc]
    def __init__(self, app: Flask, **options: Any) -> None:
        self._app = app
        # The control socket would need a writable home folder, which a hardened service does not have.
        self._options = {"loglevel": "warning", "control_socket_disable": True, **options}
        super().__init__()

    def load_config(self) -> None:
        for name, value in self._options.items():
            self.cfg.set(name, value)

    def load(self) -> Flask:
        return self._app
