"""The options that describe a job for its alarms, such as `--owner`."""

import functools
from collections.abc import Callable
from typing import Any

import click

from jobguard.jobs.about import READERS, About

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
