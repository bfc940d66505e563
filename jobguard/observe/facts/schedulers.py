"""Read from which scheduler the beats have their jobs, and which of its entries they do not send."""

from collections.abc import Iterable
from dataclasses import dataclass

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.observe.consistent_reads import read, readable, under
from jobguard.observe.facts.locks import contender
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import CODE, Unsent


@dataclass(frozen=True, slots=True)
class Schedulers:
    """The source of the leading beat's jobs, which is empty if no beat leads, and those of the standbys."""

    leading: str = ""
    others: tuple[str, ...] = ()  # only those that differ
    unsent: Unsent = Unsent()  # noqa: RUF009 - it is frozen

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
    asked = [under(keys.prefix("elections", "beat")), RangeRequest(key=keys.unsent())]
    return schedulers_of(*read(client, asked, stale=stale).ranges)


def schedulers_of(candidates: Iterable[KeyValue], reports: Iterable[KeyValue]) -> Schedulers:
    queue = sorted(candidates, key=lambda kv: kv.create_revision)
    if not queue:
        return Schedulers()
    leading, *others = (contender(kv).value or CODE for kv in queue)
    found = readable(reports, Unsent)
    unsent = next((each for each in found if each.leader == queue[0].create_revision), Unsent())
    return Schedulers(leading, tuple(sorted(set(others) - {leading})), unsent)
