"""The options that several commands share: where the store is, and what describes a job for its alarms."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import click

from jobguard.client import Client
from jobguard.inputs import config_dir
from jobguard.inputs.urls import configured_urls, endpoints_and_login
from jobguard.jobs.policy import ABOUT, About
from jobguard.settings import Settings, has_endpoints, with_namespace_in_use

SETTING = "setting_"
"""The prefix of all settings' parameters, so that none has the name of a command's own argument."""


NAME_THE_STORE = (
    "set JOBGUARD_CONFIG_DIR or JOBGUARD_ENDPOINTS as for your beats. If you have no store yet, start one "
    "with: jobguard store"
)


def _setting_option(name: str, metavar: str, help: str) -> Callable[[Any], Any]:
    env = f"[env: JOBGUARD_{name.upper()}]"
    return click.option(
        f"--{name.replace('_', '-')}", f"{SETTING}{name}", metavar=metavar, help=f"{help} {env}"
    )


SETTINGS = (
    _setting_option("config_dir", "DIR", "A folder from `jobguard cluster init`: app, or admin."),
    _setting_option("endpoints", "URLS", "The store's nodes, separated by commas, or a database."),
    _setting_option("namespace", "NAME", "The app's part of the store."),
    _setting_option("cacert", "FILE", "The CA certificates (PEM) to verify an https store with."),
    _setting_option("cert", "FILE", "The client certificate (PEM), if the store requires one."),
    _setting_option("key", "FILE", "The private key of the client certificate (PEM)."),
    _setting_option(
        "username", "NAME", "A user of the store. JOBGUARD_PASSWORD or --password-file has the password."
    ),
    _setting_option("password_file", "FILE", "The file with the user's password."),
)

ABOUT_OPTIONS = tuple(
    click.option(
        f"--{name.replace('_', '-')}", type=int if row.kind == "N" else str, metavar=row.kind, help=row.help
    )
    for name, row in ABOUT.items()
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
    chosen: dict[str, Any] = {name.removeprefix(SETTING): value for name, value in options.items() if value}
    if endpoints := chosen.get("endpoints"):
        chosen["endpoints"] = configured_urls(endpoints)
        if endpoints_and_login(chosen["endpoints"]).password is not None and "username" not in chosen:
            chosen = {"username": None, "password": None, "password_file": None} | chosen
    if chosen.get("password_file"):
        chosen["password"] = None
    settings = replace(Settings.current(folder=chosen.get("config_dir")), **chosen)
    if "config_dir" in chosen and not endpoints and (warning := config_dir.overridden(chosen["config_dir"])):
        click.echo(warning, err=True)
    # Without a chosen namespace, use the one that is in use in the store that these settings name.
    return settings if "namespace" in chosen else with_namespace_in_use(settings)


def no_store_is_set(options: Mapping[str, str | None], settings: Settings) -> str:
    """Say that the command has only tried the default address; empty if the user has named a store."""
    if options.get(f"{SETTING}endpoints") or settings.config_dir or has_endpoints():
        return ""
    return f"no store is set in this shell, and none works at the default address {settings.endpoints[0]}"


def about_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the ABOUT_OPTIONS. The function gets them as one parameter `about`, not checked yet."""

    @functools.wraps(function)
    def run(**given: Any) -> None:
        chosen = {name: value for name in ABOUT if (value := given.pop(name)) is not None}
        function(about=About(**chosen), **given)

    for option in reversed(ABOUT_OPTIONS):
        run = option(run)
    return run


NO_AFTER = click.option("--no-after", is_flag=True, help="Do not wait for the jobs in the policy after.")
