"""Say what to do when `jobguard hold` gives up, with commands that work when they are pasted."""

import shlex
import sys
from collections.abc import Sequence
from datetime import timedelta
from typing import Self

import click

from jobguard.cli.options import SETTING
from jobguard.observe.wording import duration
from jobguard.operate.holds import NotHeld
from jobguard.operate.standstill import UnfinishedWork
from jobguard.runs.holds import Hold, HoldPhase


class GaveUp(NotHeld):
    """The timeout has passed. `commands` would clear the way, and are introduced by `advice`."""

    def __init__(self, timeout: timedelta, advice: str, commands: Sequence[str], also: str = "") -> None:
        waited = duration(timeout.total_seconds())
        super().__init__(f"gave up after {waited}. Try again with a longer --timeout{also}")
        self.advice = advice
        self.commands = commands

    @classmethod
    def behind(cls, timeout: timedelta, other: Hold) -> Self:
        ending = [as_pasted("hold", "--end")] if other.phase is HoldPhase.BETWEEN_STEPS else []
        return cls(timeout, "If that deploy is over, end its hold:", ending)

    @classmethod
    def waiting_for(cls, timeout: timedelta, awaited: Sequence[UnfinishedWork]) -> Self:
        runs = [work for work in awaited if not work.is_of_subtasks]
        of_subtasks = ". To get past subtasks, first stop their workers: the rest then waits in its queue"
        advice = "Or first stop these runs, which leaves their work undone:"
        if any(work.is_resumable for work in runs):
            advice = (
                "Or stop these runs while the next hold is waiting. With --then rerun, a run resumes at its "
                "checkpoint after the hold. Without it, its work is left undone:"
            )
        return cls(
            timeout, advice, list(map(_stopping, runs)), of_subtasks if len(runs) < len(awaited) else ""
        )


def _stopping(work: UnfinishedWork) -> str:
    then = ("--then", "rerun") if work.is_resumable else ()
    words = "--yes", *then, "--reason", "a deploy must go out", "--"
    return as_pasted("runs", "stop", *words, work.run.job, work.run.stamp)


def as_pasted(*words: str) -> str:
    """Return a command of jobguard that reaches the same store as this one. It names no password."""
    program = ["jobguard"]
    given = sys.orig_argv
    # `celery -A proj jobguard` and `manage.py jobguard` have their project's settings.
    if "hold" in given[2:] and given[(position := given.index("hold", 2)) - 1] == "jobguard":
        program = given[:position]
    chosen = {name.removeprefix(SETTING): value for name, value in store_options().items() if value}
    if {"@", "?"} & {*chosen.get("endpoints", "")}:
        chosen["endpoints"] = "URL"
    options = [f"--{name.replace('_', '-')}={value}" for name, value in chosen.items()]
    return shlex.join([*program, *words[:2], *options, *words[2:]])


def store_options() -> dict[str, str | None]:
    given = click.get_current_context().params
    return {name: value for name, value in given.items() if name.startswith(SETTING)}
