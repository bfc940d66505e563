"""Read from which scheduler the beats have their jobs, and what the leader cannot send."""

from dataclasses import dataclass

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import read, under
from jobguard.observe.facts.locks import contender
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import CODE, NoBroker, Unsent


@dataclass(frozen=True, slots=True)
class Schedulers:
    """The source of the leading beat's jobs, which is empty if no beat leads, and those of the standbys."""

    leading: str = ""
    others: tuple[str, ...] = ()  # only those that differ
    unsent: Unsent = Unsent()  # noqa: RUF009 - it is frozen
    broker_error: str = ""  # why the leading beat cannot reach the broker

    @property
    def is_kept(self) -> bool:
        """Whether the jobs come from a project's own scheduler."""
        return self.leading not in ("", CODE)

    @property
    def difference(self) -> str:
        """Say which sources the beats have, if they differ."""
        leading, *others = (
            "beat_schedule" if each == CODE else each for each in (self.leading, *self.others)
        )
        return (
            f"the leading beat has its jobs from {leading}, and a standby from {' or '.join(others)}: "
            "only the leader's are sent"
        )


def schedulers(client: Client, *, stale: bool = False) -> Schedulers:
    keys = Keys(client.namespace)
    reports = (RangeRequest(key=key) for key in (keys.unsent(), keys.no_broker()))
    asked = [under(keys.prefix("elections", "beat")), *reports]
    candidates, unsent, no_broker = read(client, asked, stale=stale).ranges
    queue = sorted(candidates, key=lambda kv: kv.create_revision)
    if not queue:
        return Schedulers()
    leading, *others = (contender(kv).value or CODE for kv in queue)
    term = queue[0].create_revision
    return Schedulers(
        leading,
        tuple(sorted(set(others) - {leading})),
        next((each for each in readable(unsent, Unsent) if each.leader == term), Unsent()),
        next((each.error for each in readable(no_broker, NoBroker) if each.leader == term), ""),
    )
