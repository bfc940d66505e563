"""Show how the tasks that a run has sent stand."""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from jobguard.client import Client
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.consistent_reads import read_each
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import readable
from jobguard.runs.subtasks import SubtaskError, Tally


class RunSubtasks(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks that a run has sent, and those that they have sent.

    `outstanding` ones have not reported: they wait or run, were lost, or ran on a worker without jobguard.
    `too_many_failed` goes by the policy `subtasks_may_fail`. `errors` has the first ten kinds of failure. If
    `incomplete`, more tasks were sent than a run follows.
    """

    sent: int
    succeeded: int
    failed: int
    outstanding: int
    too_many_failed: bool = False
    incomplete: bool = False
    last_ended_at: datetime | None = None
    errors: list[SubtaskError] = []

    @property
    def text(self) -> str:
        """Say it in a few words: "3 of 412 subtasks failed, and 20 have not reported"."""
        every = of_subtasks(self.sent)
        waiting = f"{'has' if self.outstanding == 1 else 'have'} not reported"
        if self.failed:
            return f"{self.failed:,} {every} failed" + f", and {self.outstanding:,} {waiting}" * bool(
                self.outstanding
            )
        return (
            f"{self.outstanding:,} {every} {waiting}"
            if self.outstanding
            else f"{self.succeeded:,} {every} succeeded"
        )

    @property
    def other_failures(self) -> int:
        return self.failed - sum(each.count for each in self.errors)


def of_subtasks(sent: int) -> str:
    return f"of {sent:,} subtask{'s' * (sent != 1)}"


def subtasks_of(
    client: Client, runs: Iterable[Occurrence], *, stale: bool = False
) -> dict[Occurrence, RunSubtasks]:
    """Return the subtasks of those runs that have any. It reads one range for each job."""
    keys, by_job = Keys(client.namespace), dict[str, list[bytes]]()
    for run in runs:
        by_job.setdefault(run.job, []).append(keys.subtasks(run))
    asked = [RangeRequest(key=min(each), range_end=max(each) + b"\0") for each in by_job.values()]
    found = (kv for kvs in read_each(client, asked, stale=stale) for kv in kvs)
    return {keys.occurrence(kv.key): _shown(each) for kv in found for each in readable([kv], Tally)}


def _shown(tally: Tally) -> RunSubtasks:
    return RunSubtasks(
        sent=tally.sent,
        succeeded=tally.succeeded,
        failed=tally.failed,
        outstanding=tally.outstanding,
        too_many_failed=tally.has_too_many_failed,
        incomplete=tally.cut,
        last_ended_at=tally.last_ended,
        errors=tally.errors,
    )
