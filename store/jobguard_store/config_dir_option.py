"""The option --config-dir, which takes a command's defaults from a folder of `jobguard cluster init`.

Flags and environment variables come before the folder.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from jobguard import config_dir, variables

F = TypeVar("F", bound=Callable[..., Any])


class FromVariable(click.Option):
    """An option whose environment variable may have quotes and spaces around it, or be empty."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.show_envvar = True

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        return variables.variable(str(self.envvar))


def node_folder(*, all_flags: bool) -> Callable[[F], F]:
    """Read a node's folder. If the command has `all_flags` of a node, an unknown name is an error."""

    def defaults(context: click.Context, folder: str) -> dict[str, Any]:
        known = [each.name for each in context.command.params if each.name and each.expose_value]
        return config_dir.read(folder, config_dir.NODE_FILE, known if all_flags else None)

    return _option("JOBGUARD_STORE_CONFIG_DIR", "This host's folder from `jobguard cluster init`.", defaults)


def admin_folder() -> Callable[[F], F]:
    def defaults(context: click.Context, folder: str) -> dict[str, Any]:
        values = config_dir.read(folder, config_dir.CLIENT_FILE)
        if variables.variable("JOBGUARD_PASSWORD"):
            values.pop("password_file", None)
        return values

    return _option(config_dir.VARIABLE, "The folder admin from `jobguard cluster init`.", defaults)


def _option(
    variable: str, help: str, defaults: Callable[[click.Context, str], dict[str, Any]]
) -> Callable[[F], F]:
    def use(context: click.Context, _option: click.Parameter, folder: str | None) -> None:
        if folder is None:
            return
        try:
            values = defaults(context, folder)
        except config_dir.UnusableConfigDir as error:
            raise click.UsageError(f"{error}.") from None
        context.default_map = {
            name: ",".join(map(str, value)) if isinstance(value, list) else value
            for name, value in values.items()
        }

    return click.option(
        "--config-dir",
        metavar="DIR",
        cls=FromVariable,
        envvar=variable,
        is_eager=True,
        expose_value=False,
        callback=use,
        help=help,
    )
