"""Read how the runs of all jobs have ended, at a cost that does not grow with the history.

The leading beat writes the summaries every few seconds. Later verdicts are added here, so a failure of a
second ago counts, also while no beat leads.
"""

from collections.abc import Iterable

from jobguard.client import Client
from jobguard.etcd.wire import KeyValue, RangeRequest
from jobguard.observe.consistent_reads import read
from jobguard.observe.records_by_job import RecordsByJob
from jobguard.runs.job_summary import JobSummary, Summarised, add, ended_after
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Done

NEWER_MAX = 1000
"""How many later verdicts count. There are more only if no beat of this version has led for a long time."""


class JobSummaries:
    """The summaries of all jobs, which are cheap to read again."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self.written = RecordsByJob(keys, "summaries", JobSummary)
        self._later: dict[bytes, KeyValue] = {}  # verdicts that the written summaries do not count yet
        self._known: tuple[int, int] | None = None  # the cluster, and the revision of the last reading

    def asked(self, client: Client, *, stale: bool) -> list[RangeRequest]:
        """Return what to read in one transaction with `written`, for `found`."""
        mark = RangeRequest(key=self._keys.summarised())
        if self._known is None:
            counted = read(client, [mark], stale=stale)
            self._known, self._later = (counted.cluster, _revision(counted.ranges[0])), {}
        return [mark, ended_after(self._keys, self._known[1], limit=NEWER_MAX, newest=True)]

    def continues(self, cluster: int, revision: int) -> bool:
        """Note who has answered `asked`. After a restored store or a node that lags, ask again."""
        went_on = self._known is not None and self._known[0] == cluster and self._known[1] <= revision
        self._known = (cluster, revision) if went_on else None
        return went_on

    def found(self, mark: tuple[KeyValue, ...], ended: Iterable[KeyValue]) -> dict[str, JobSummary]:
        counted = _revision(mark)
        self._later.update((kv.key, kv) for kv in ended)
        later = [kv for kv in self._later.values() if kv.mod_revision > counted]
        later = sorted(later, key=lambda kv: kv.mod_revision)[-NEWER_MAX:]
        self._later = {kv.key: kv for kv in later}
        found = dict(self.written.records)
        for done in readable(later, Done):
            found[done.job] = add(found.get(done.job, JobSummary()), done)
        return found


def _revision(mark: tuple[KeyValue, ...]) -> int:
    found = first_readable(mark, Summarised)
    return found.revision if found else 0
