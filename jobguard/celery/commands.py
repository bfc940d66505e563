"""`celery -A proj jobguard …`: the `jobguard` command with the settings of that project's Celery app.

Every `celery` command imports this module, through an entry point. That is how `jobguard_enabled` takes
effect in a project that never imports jobguard.

Invariant: this module loads nothing heavy before a command is called.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import tzinfo
from typing import TYPE_CHECKING

import click

from jobguard.celery.install import obey_setting
from jobguard.cli import Commands

if TYPE_CHECKING:
    from celery import Celery

    from jobguard.client import Client
    from jobguard.doctor.findings import Finding
    from jobguard.operate.import_schedules import OldSchedule

obey_setting()


class AppCommands(Commands):
    """The commands of `jobguard`, with a `doctor` that also examines the Celery app."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return _doctor(ctx) if cmd_name == "doctor" else super().get_command(ctx, cmd_name)


def _doctor(ctx: click.Context) -> click.Command:
    from jobguard.cli.doctor import doctor_command

    def examine(client: Client) -> Iterable[Finding]:
        from jobguard.doctor.celery_app import check_app

        return check_app(ctx.obj.app, client)

    return doctor_command(examine)


@click.command(
    cls=AppCommands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.pass_context
def jobguard(ctx: click.Context) -> None:
    """Inspect and manage this app's jobs: doctor, health, locks, runs, schedules."""
    from jobguard.cli.command import PROJECT, CeleryProject

    app = ctx.obj.app
    app.set_current()
    # As in a worker, the settings of another app that the project imports do not count.
    app.set_default()
    ctx.meta[PROJECT] = CeleryProject(
        zone=lambda: _zone(app),
        knows=lambda task: _knows(app, task),
        old_schedules=lambda scheduler: _old_schedules(app, scheduler),
        old_beat=lambda client, scheduler, schedules: _old_beat(app, client, scheduler, schedules),
        another_environment=lambda client: _another_environment(app, client),
    )


def _zone(app: Celery) -> tzinfo:
    from jobguard.celery.beat.schedule.schedule_times import named_zone

    return named_zone(app.timezone)


def _old_schedules(app: Celery, scheduler: str) -> list[OldSchedule]:
    from jobguard.celery.old_schedules import old_schedules

    return old_schedules(app, scheduler)


def _old_beat(app: Celery, client: Client, scheduler: str, schedules: list[OldSchedule]) -> str:
    from jobguard.celery.old_schedules import old_beat

    return old_beat(app, client, scheduler, schedules)


def _another_environment(app: Celery, client: Client) -> str:
    from jobguard.celery.beat.namespace import another_environment

    return another_environment(client, app)


def _knows(app: Celery, task: str) -> bool:
    """Return whether the app or any worker that answers has this task."""
    from kombu.exceptions import OperationalError

    from jobguard.celery.ask_workers import tasks_of_workers

    app.loader.import_default_modules()
    if task in app.tasks:
        return True
    try:
        return task in tasks_of_workers(app)
    except OperationalError, OSError:
        return False
