"""`jobguard audit`: list who changed what, when and why."""

from itertools import groupby

import click

from jobguard import observe
from jobguard.cli.command import Invocation, command, page_options, print_table, utc

# The old and the new value of a configuration change share this room in a row.
_VALUES_MAX = 200


@command(epilog="Example: jobguard audit --about digest --by ann")
@click.option("--about", help="Only changes of a job, lock or key with this in its name.")
@click.option("--by", help="Only changes by people or programs with this in their name.")
@page_options(50)
def audit(call: Invocation, about: str | None, by: str | None, limit: int, cursor: str | None) -> None:
    """List what operators and deploys have changed, when and why, the latest first."""
    longest = None if call.output == "json" else _VALUES_MAX
    page = observe.audit(
        call.client, about=about, by=by, longest=longest, limit=limit, cursor=cursor, stale=call.stale
    )
    call.answer(page, lambda: _print_entries(page))


def _print_entries(page: observe.Page[observe.Entry]) -> None:
    rows: list[tuple[str, ...]] = []
    for _, (first, *others) in groupby(page.items, _change):
        rows.append(
            (utc(first.at), first.by, first.via, first.action, first.target, first.reason, first.what)
        )
        rows += [("", "", "", "", entry.target, "", entry.what) for entry in others]
    nothing = "None of the latest entries match. Older ones may." if page.next_cursor else "No changes."
    print_table(("AT", "BY", "VIA", "ACTION", "TARGET", "WHY", "WHAT"), rows, nothing, page.next_cursor)


def _change(entry: observe.Entry) -> object:
    """Return what is equal for the values of one change of the configuration."""
    return entry.revision if entry.action == "config" else id(entry)
