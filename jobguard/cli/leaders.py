"""`jobguard leaders`: show who leads each election."""

from jobguard import observe
from jobguard.cli.command import Invocation, command, lease_left, print_table, utc


@command(epilog="Example: jobguard leaders -o json")
def leaders(call: Invocation) -> None:
    """Show the leader and the standbys of each election. The beats' election is called `beat`."""
    page = observe.leaders(call.client, stale=call.stale)
    rows = [
        (
            leader.election,
            leader.where,
            utc(leader.since),
            lease_left(leader.seconds_left),
            leader.fencing_token,
            ", ".join(other.where for other in leader.standing_by) or "none",
        )
        for leader in page.items
    ]
    heads = ("ELECTION", "LEADER", "SINCE", "LEASE LEFT", "TOKEN", "STANDING BY")
    call.answer(page, lambda: print_table(heads, rows, "No leaders."))
