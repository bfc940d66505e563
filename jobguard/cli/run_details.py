"""Print what a run was sent with, what came of it, and where it is now: for `runs show` and `runs stack`."""

from datetime import datetime

import click

from jobguard import observe
from jobguard.cli.command import Invocation, command, one_line
from jobguard.cli.schedule_options import read_moment
from jobguard.observe.facts.runs import clock
from jobguard.observe.facts.subtasks import RunSubtasks
from jobguard.operate import ask_for_stack
from jobguard.runs.keys import Occurrence, stamp


@command(reads=False, epilog="Example: jobguard runs stack digest")
@click.argument("job")
@click.argument("due", required=False, callback=read_moment)
def stack(call: Invocation, job: str, due: datetime | None) -> None:
    """Show the current Python stack of a running job, without disturbing it.

    DUE is the planned time of the run. Without it, show the run of JOB that has been running longest.
    """
    due = due or _longest_running(call, job)
    found = ask_for_stack.stack(call.client, observe.run_id(Occurrence(job, due)))
    if not found.frames and call.output != "json":
        raise click.ClickException(one_line(found.why_none))
    call.answer(
        found, lambda: _print_block(f"Stack of {job} {stamp(due)}, most recent call last", found.text)
    )
    if not found.frames:
        raise SystemExit(1)


def _longest_running(call: Invocation, job: str) -> datetime:
    running = [
        run for run in observe.runs(call.client, job=job, verdict="running").items if not run.waits_for
    ]
    if not running:
        observe.schedule(call.client, job)  # raises NotFound if the name is misspelt
        raise observe.NotFound(f"{job} is not running now")
    return min(running, key=lambda run: run.started_at or run.nominal_time).nominal_time


def print_details(run: observe.Run) -> None:
    because = f": {run.started_because}" if run.started_because else ""
    where = "" if run.waits_for else " `jobguard runs stack` shows where."
    facts = {
        "Hanging": run.hanging and f"{run.hanging}{where}",
        "Started by": run.started_by and f"{run.started_by}{because}",
        "Repeated": run.repeated,
        "Arguments": " ".join(each for each in (run.arguments, run.arguments_note) if each),
        "Result": run.result,
    }
    lines = [one_line(f"{name}: {text}") for name, text in facts.items() if text]
    if lines:
        click.echo("\n".join(lines) + "\n")
    if run.log:
        _print_block("Last log lines", run.log)
        click.echo()


def print_subtasks(found: RunSubtasks) -> None:
    last = f" The last one ended at {clock(found.last_ended_at)}." if found.last_ended_at else ""
    lines = [f"Subtasks: {found.sent:,} sent, {found.counts}.{last}"]
    if found.incomplete:
        lines.append("More tasks were sent than a run follows, so these counts are incomplete.")
    for each in found.errors:
        lines += f"  {each.count:,} of {each.task}: {each.error}", *(f"    {id}" for id in each.task_ids)
    if found.other_failures:
        lines.append(f"  {found.other_failures:,} with other errors")
    click.echo("\n".join(map(one_line, lines)) + "\n")


def _print_block(title: str, text: str) -> None:
    click.echo("\n".join(map(one_line, (f"{title}:", *text.splitlines()))))
