"""`jobguard status` and `jobguard workers`: say whether all is well, and what each worker is doing."""

import sys

import click

from jobguard import observe
from jobguard.cli.command import Invocation, command, one_line, print_fix, print_table, utc
from jobguard.observe.problems import Kind, word_for
from jobguard.observe.wording import named

_EXIT_CODES = {"well": 0, "trouble": 1, "down": 6}
_QUEUES_MAX = 4


@command(epilog="Example: jobguard status || jobguard status | mail -s 'jobs' ops@example.org")
def status(call: Invocation) -> None:
    """Show whether everything is healthy. If not, show what is wrong, why, and what to do.

    The exit code is 0 if all is healthy, 1 if a job or the beats need attention, and 6 if the store does not
    answer or accepts no writes. Paused jobs are listed. They make it 1 only if all jobs have been paused for
    a day, without an end. A namespace with only locks, elections or configuration needs no beat.
    """
    overall = observe.status(call.client, stale=call.stale)
    call.answer(overall, lambda: _print_status(overall))
    sys.exit(_EXIT_CODES[overall.state])


def _print_status(overall: observe.Status) -> None:
    click.echo(one_line(overall.summary))
    if overall.new:
        click.echo(
            f"{overall.new:,} of {overall.jobs:,} jobs {'has' if overall.new == 1 else 'have'} not run yet."
        )
    for news in overall.attention:
        if news.is_good_news:
            click.echo(one_line(news.text))
    for problem in (concern for concern in overall.attention if not concern.is_good_news):
        since = f" since {utc(problem.since)}" if problem.since else ""
        click.echo(
            f"\n{one_line(problem.subject)}: {word_for(problem.state)}{since}\n  {one_line(problem.text)}"
        )
        if len(problem.jobs) > 1 or (problem.jobs and problem.kind in (Kind.PAUSED, Kind.SILENCED)):
            click.echo(f"  jobs: {one_line(named(problem.jobs, 10))}")
        if seen := problem.acknowledged:
            note = f": {seen.note}" if seen.note else ""
            click.echo(one_line(f"  acknowledged by {seen.by} at {utc(seen.at)}{note}"))
        if problem.fix:
            print_fix(problem.fix, indent=2)


@command(epilog="Example: jobguard workers -o json")
def workers(call: Invocation) -> None:
    """List the guarded workers, and what each is running.

    Workers without jobguard are not listed. `-o json` has all the queues of each worker.
    """
    page = observe.workers(call.client, stale=call.stale)
    rows = [
        (
            worker.worker,
            f"{worker.host} pid {worker.pid}",
            utc(worker.since),
            "none, shutting down" if worker.shutting_down else _queues(worker.queues),
            f"{worker.concurrency or 'any'}{', stalled' if worker.stall else ', all busy' * worker.full}",
            ", ".join(lock.name for lock in worker.holds) or "none",
        )
        for worker in page.items
    ]
    heads = ("WORKER", "PROCESS", "CONNECTED SINCE", "QUEUES", "CAPACITY", "GUARDED TASKS")
    call.answer(page, lambda: print_table(heads, rows, "No worker with jobguard is connected."))


def _queues(names: list[str] | None) -> str:
    if names is None:
        return "unknown"
    more = f" and {len(names) - _QUEUES_MAX} more" if len(names) > _QUEUES_MAX else ""
    return ",".join(names[:_QUEUES_MAX]) + more or "none"
