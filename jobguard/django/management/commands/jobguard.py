"""`manage.py jobguard …`: the commands of `celery -A proj jobguard`, for the project's own app."""

from argparse import REMAINDER, ArgumentParser
from types import SimpleNamespace
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from jobguard.celery.commands import jobguard
from jobguard.cli import main
from jobguard.django import project
from jobguard.system.exits import is_from_signal_handler


class Command(BaseCommand):  # type: ignore[misc]
    help = "Inspect and manage the scheduled jobs."
    # Skip Django's checks, because an operator needs these commands most when something is broken.
    requires_system_checks = ()

    def run_from_argv(self, argv: list[str]) -> None:
        """Leave all options to our commands, also --help. Django has already applied --settings."""
        _run(_without_djangos_options(argv[2:]))

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("args", nargs=REMAINDER, help="a command of jobguard, or --help for a list")

    def handle(self, *args: str, **_: Any) -> None:
        """Serve `call_command`, whose caller expects an exception in place of an exit."""
        try:
            _run(list(args))
        except SystemExit as end:
            if is_from_signal_handler(end):
                raise
            if end.code:
                raise CommandError(f"jobguard exited with {end.code}", returncode=end.code) from None


def _without_djangos_options(words: list[str]) -> list[str]:
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--settings")
    parser.add_argument("--pythonpath")
    # The words after "--" belong to another program.
    end = words.index("--") if "--" in words else len(words)
    return [*parser.parse_known_args(words[:end])[1], *words[end:]]


def _run(words: list[str]) -> None:
    # The commands that examine a Celery app need the project's real one.
    group = jobguard if project.own_celery_app() else main
    app = project.celery_app()
    app.set_current()
    group.main(words, prog_name="manage.py jobguard", obj=SimpleNamespace(app=app))
