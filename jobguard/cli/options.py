"""The options that several commands share: where the store is, and what describes a job for its alarms."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import click

from jobguard.client import Client
from jobguard.inputs.urls import endpoint_urls, endpoints_and_login
from jobguard.jobs.policy import READERS, About
from jobguard.settings import Settings, with_namespace_in_use

SETTING = "setting_"
"""Begins the parameters of all settings, so that none has the name of a command's own argument."""


def _setting_option(name: str, metavar: str, help: str) -> Callable[[Any], Any]:
    env = f"[env: JOBGUARD_{name.upper()}]"
    return click.option(
        f"--{name.replace('_', '-')}", f"{SETTING}{name}", metavar=metavar, help=f"{help} {env}"
    )


SETTINGS = (
    _setting_option("config_dir", "DIR", "A folder from `jobguard cluster init`: app, or admin."),
    _setting_option("endpoints", "URLS", "The store's nodes, separated by commas."),
    _setting_option("namespace", "NAME", "The app's part of the store."),
    _setting_option("cacert", "FILE", "The CA certificates (PEM) to verify an https store with."),
    _setting_option("cert", "FILE", "The client certificate (PEM), if the store requires one."),
    _setting_option("key", "FILE", "The private key of the client certificate (PEM)."),
    _setting_option(
        "username", "NAME", "A user of the store. JOBGUARD_PASSWORD or --password-file has the password."
    ),
    _setting_option("password_file", "FILE", "The file with the user's password."),
)


def store_options(function: Any) -> Any:
    """Add the options that say where the store is. The names of their parameters begin with SETTING."""
    for option in reversed(SETTINGS):
        function = option(function)
    return function


def connect(options: Mapping[str, str | None]) -> Client:
    """Return a client of the store. Options of the command line replace the other settings."""
    return Client.from_settings(read_settings(options))


def read_settings(options: Mapping[str, str | None]) -> Settings:
    """Return the settings of the command line, and the app's or the environment's for the others."""
    said: dict[str, Any] = {name.removeprefix(SETTING): value for name, value in options.items() if value}
    if endpoints := said.get("endpoints"):
        said["endpoints"] = endpoint_urls(endpoints)
        if endpoints_and_login(endpoints).password is not None and "username" not in said:
            said = {"username": None, "password": None, "password_file": None} | said
    if said.get("password_file"):
        said["password"] = None
    settings = replace(Settings.current(folder=said.get("config_dir")), **said)
    return settings if "namespace" in said else with_namespace_in_use(settings)  # in the store that they name


# --- About options ------------------------------------------------------------------------------------------
# The options that describe a job for its alarms, such as `--owner`.

ABOUT = (
    click.option("--description", help="What the job does. Its page and its alarms show this."),
    click.option("--owner", help="Who is responsible for the job."),
    click.option("--runbook", metavar="URL", help="A link to the runbook for this job."),
    click.option(
        "--alert-after", type=int, metavar="N", help="Send an alarm after N bad runs in a row. [default: 1]"
    ),
    click.option("--alert-if-waiting", metavar="TIME", help="Send an alarm if a run waits so long to start."),
)


def about_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add these options. The function gets them as one parameter `about`, which is not checked yet."""

    @functools.wraps(function)
    def run(**given: Any) -> None:
        said = {name: value for name in READERS if (value := given.pop(name)) is not None}
        function(about=About(**said), **given)

    for option in reversed(ABOUT):
        run = option(run)
    return run
