"""`jobguard status`: say whether all is well, to people and to scripts."""

import sys

import click

from jobguard import observe
from jobguard.cli.command import Invocation, command, one_line, utc
from jobguard.observe.duration_text import named

_EXIT_CODES = {"well": 0, "trouble": 1, "down": 6}


@command(epilog="Example: jobguard status || jobguard status | mail -s 'jobs' ops@example.org")
def status(call: Invocation) -> None:
    """Show whether everything is healthy. If not, show what is wrong, why, and what to do.

    The exit code is 0 if all is healthy, 1 if a job or the beats need attention, and 6 if the store does not
    answer or accepts no writes.
    """
    found = observe.status(call.client, stale=call.stale)
    call.answer(found, lambda: _print_status(found))
    sys.exit(_EXIT_CODES[found.state])


def _print_status(found: observe.Status) -> None:
    click.echo(one_line(found.summary))
    for each in found.attention:
        since = f" since {utc(each.since)}" if each.since else ""
        click.echo(f"\n{one_line(each.subject)}: {each.state}{since}\n  {one_line(each.text)}")
        if len(each.jobs) > 1:
            click.echo(f"  jobs: {one_line(named(each.jobs, 10))}")
        if said := each.acknowledged:
            note = f": {said.note}" if said.note else ""
            click.echo(one_line(f"  acknowledged by {said.by} at {utc(said.at)}{note}"))
        if each.fix:
            click.echo(f"  fix: {one_line(each.fix)}")
