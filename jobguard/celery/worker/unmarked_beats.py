"""Find the beats whose messages look like calls by hand, as all do before Celery 5.7.

Only their times give them away (jobs/rhythm.py). But each worker gets just some of a sender's messages. So
when a message has a job's task and arguments, the worker adds its time to that job's `Arrivals` in the store,
and judges the times of all workers together.

Each job is judged alone. A sender that was recognised stays that job's beat. Otherwise a busy queue, which
spoils the times, would end an alarm. But a single call after a pause is not reported.

Invariant: the event loop only calls `note`, which appends to a bounded queue. No message is held or dropped.
"""

import time
from collections import deque
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from jobguard.celery.compat import Request
from jobguard.celery.worker.shared import Shared
from jobguard.etcd.txn import compare_mod, get_prefix_op, put_op, ranges_read
from jobguard.jobs.policy import policy_of
from jobguard.jobs.rhythm import has_paused, keeps_to
from jobguard.jobs.times import Times
from jobguard.runs.records.encoding import encode, first_readable, readable
from jobguard.runs.records.schedule import CLEAN_UP, StoredSchedule, digest_of
from jobguard.runs.records.worker import Arrival, Arrivals, BeatMessage, call_digest

# One job is enough to give a beat away, so a worker need not know all of a large schedule.
_WATCHED_MAX = 500
_READ_AGAIN_S = 600.0
# The same thread looks after the worker's claims, so a round must be short.
_JOBS_A_ROUND = 10
_ARRIVALS_KEPT = 40
_BEATS_KEPT = 10
_CROWDED_WITHIN = timedelta(minutes=10)


@dataclass(frozen=True, slots=True)
class _Watched:
    """A job, with this worker's arrivals that are not yet in the store. `call` is as in `BeatMessage`."""

    name: str
    task: str
    call: str
    times: Times
    unshared: deque[Arrival] = field(default_factory=lambda: deque(maxlen=_ARRIVALS_KEPT), compare=False)


def including(known: Arrivals, new: Iterable[Arrival], times: Times) -> Arrivals:
    """Add the `new` arrivals of a job with these `times`, and the senders that turn out to be beats."""
    # A message that comes back, such as a postponed call, counts only once.
    by_id: dict[str, Arrival] = {}
    for arrival in sorted([*known.latest, *new], key=lambda arrival: arrival.at):
        by_id.setdefault(arrival.task_id, arrival)
    latest = tuple(by_id.values())[-_ARRIVALS_KEPT:]
    beats = list(known.beats)
    for origin in sorted({arrival.origin for arrival in latest}.difference(beats)):
        if keeps_to(times, [arrival.at for arrival in latest if arrival.origin == origin]):
            beats.append(origin)
    return Arrivals(latest=latest, beats=tuple(beats[-_BEATS_KEPT:]))


def _is_of_beat(arrival: Arrival, record: Arrivals, times: Times) -> bool:
    if arrival.origin not in record.beats:
        return False
    others = (other for other in record.latest if other.origin == arrival.origin and other != arrival)
    previous = max((other.at for other in others if other.at <= arrival.at), default=None)
    return previous is None or not has_paused(times, previous, arrival.at)


def _is_crowded(known: Arrivals, now: datetime) -> bool:
    """Whether recent calls of the application fill the record.

    A site may send a job's call after each order. Each worker would then rewrite the record in each round.
    """
    calls = [arrival for arrival in known.latest if arrival.origin not in known.beats]
    return len(calls) >= _ARRIVALS_KEPT and now - calls[0].at < _CROWDED_WITHIN


class UnmarkedBeats:
    """One worker's part in the search."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        # This has the jobs by their task, and then by the checksum of their arguments.
        self._by_call: dict[str, dict[str, _Watched]] = {}
        self._jobs: list[_Watched] = []
        self._read_again_at = 0.0
        self._has_seen_calls = False

    def note(self, request: Request) -> None:
        """Note a message that neither a task nor a known kind of beat has sent."""
        self._has_seen_calls = True
        call = request.request_dict
        if (jobs := self._by_call.get(call["task"])) is None:
            return
        origin = call.get("origin")
        if origin and (job := jobs.get(digest_of(call["args"], call["kwargs"]))):
            job.unshared.append(Arrival(origin=str(origin), task_id=str(request.id), at=datetime.now(UTC)))

    # --- in the background thread ---

    def follow_schedule(self) -> None:
        """Read the schedule from time to time, unless the worker gets no calls to compare it with."""
        if not self._has_seen_calls or time.monotonic() < self._read_again_at:
            return
        shared = self._shared
        answer = shared.client.txn(success=[get_prefix_op(shared.keys.prefix("schedules"), _WATCHED_MAX)])
        (stored,) = ranges_read(answer)
        before = {job: job for job in self._jobs}
        by_call: dict[str, dict[str, _Watched]] = {}
        for schedule in readable(stored, StoredSchedule):
            is_exempt = policy_of(shared.settings.jobs, schedule.job).other_senders == "ignore"
            if not is_exempt and (job := _watched(schedule)):
                by_call.setdefault(job.task, {}).setdefault(schedule.call_digest, before.get(job, job))
        self._by_call = by_call
        self._jobs = [job for jobs in by_call.values() for job in jobs.values()]
        # The schedule is empty until the first beat has led.
        if stored:
            self._read_again_at = time.monotonic() + _READ_AGAIN_S
        self._has_seen_calls = False

    def has_news(self) -> bool:
        return any(job.unshared for job in self._jobs)

    def share(self, lease: int, guarded_since: datetime | None, ours: Container[str]) -> list[BeatMessage]:
        """Store the arrivals that have waited longest, and return those that a beat has sent.

        `ours` are jobguard's own beats. They send ordinary calls too, such as one for each tenant.
        """
        waiting = sorted((job for job in self._jobs if job.unshared), key=lambda job: job.unshared[0].at)
        messages = []
        for job in waiting[:_JOBS_A_ROUND]:
            taken = [job.unshared.popleft() for _ in range(len(job.unshared))]
            if guarded_since is None:
                continue
            new = [arrival for arrival in taken if arrival.at >= guarded_since and arrival.origin not in ours]
            if not new:
                continue
            if (record := self._store(job, new, lease)) is None:
                job.unshared.extend(new)
                continue
            messages += [
                BeatMessage(task=job.task, call=job.call, origin=arrival.origin, at=arrival.at, inferred=True)
                for arrival in new
                if _is_of_beat(arrival, record, job.times)
            ]
        return messages

    def _store(self, job: _Watched, new: Sequence[Arrival], lease: int) -> Arrivals | None:
        """Add arrivals to the job's record, and return it. Return None if another worker wrote first."""
        client = self._shared.client
        key = self._shared.keys.arrivals(job.name)
        kv = client.get(key)
        known = first_readable([kv], Arrivals) or Arrivals()
        record = known if _is_crowded(known, new[-1].at) else including(known, new, job.times)
        if record == known:
            return record
        unchanged = compare_mod(key, kv.mod_revision if kv else 0)
        return record if client.txn([unchanged], [put_op(key, encode(record), lease)]).succeeded else None


def _watched(schedule: StoredSchedule) -> _Watched | None:
    """Return None for a job that jobguard's beats do not send, or whose times only they know."""
    is_sent = not (schedule.disabled or schedule.finished)
    # Celery's clean-up is left out, because projects often share a queue for it.
    if not is_sent or schedule.job == CLEAN_UP or (times := schedule.times) is None:
        return None
    call = call_digest(schedule.args, schedule.kwargs) if schedule.portable else ""
    return _Watched(schedule.job, schedule.task, call, times)
