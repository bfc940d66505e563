"""Find beats without jobguard that send jobs of the active schedule, so that these jobs run twice.

Workers record the messages of such beats in the store. A beat counts as stopped if it sent no message when a
job was due again.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.jobs.times import DAY, Every
from jobguard.observe.consistent_reads import read, under
from jobguard.observe.duration_text import named
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.records.worker import BeatMessage, OtherBeats, call_digest

_MARGIN = timedelta(minutes=1)
"""A message may wait that long for a worker, and the worker reports to the store some seconds later."""


class OtherBeat(msgspec.Struct, frozen=True, kw_only=True):
    host: str
    pid: int
    jobs: list[str]
    last_at: datetime

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}" if self.pid else self.host or "an unknown host"

    @property
    def text(self) -> str:
        jobs, last = named(self.jobs), f"{self.last_at:%H:%M:%S} UTC"
        return f"a beat without jobguard ({self.where}) sends {jobs} a second time, last at {last}"


def other_beats(
    client: Client, *, stale: bool = False, schedules: Sequence[StoredSchedule] | None = None
) -> list[OtherBeat]:
    """Return the beats that send jobs of the active schedule, or of `schedules`."""
    keys = Keys(client.namespace)
    (noted,) = read(client, [under(keys.prefix("other-beats"))], stale=stale).ranges
    if not noted:
        return []
    if schedules is None:
        (planned,) = read(client, [under(keys.prefix("schedules"))], stale=stale).ranges
        schedules = list(readable(planned, StoredSchedule))
    now = client.store_time()
    messages = [message for each in readable(noted, OtherBeats) for message in each.messages]
    return still_sending(schedules, messages, now)


def still_sending(
    schedules: Sequence[StoredSchedule], messages: Iterable[BeatMessage], now: datetime
) -> list[OtherBeat]:
    """Return the beats that have sent `messages` for jobs of `schedules` and have not stopped by `now`."""
    latest: dict[tuple[str, str], datetime] = {}
    for message in messages:
        for schedule in schedules:
            if _same_call(message, schedule) and now <= _next_message(schedule, message.at) + _MARGIN:
                sent = message.origin, schedule.job
                latest[sent] = max(latest.get(sent, message.at), message.at)
    found = []
    for origin in sorted({origin for origin, _ in latest}):
        jobs = {job: at for (by, job), at in latest.items() if by == origin}
        host, pid = _process(origin)
        found.append(OtherBeat(host=host, pid=pid, jobs=sorted(jobs), last_at=max(jobs.values())))
    return found


def _same_call(message: BeatMessage, schedule: StoredSchedule) -> bool:
    if message.task != schedule.task:
        return False
    known = message.call and schedule.portable  # whether the arguments can be compared
    return not known or message.call == call_digest(schedule.args, schedule.kwargs)


def _next_message(schedule: StoredSchedule, last: datetime) -> datetime:
    """Return when Celery's own beat sends a job again, after a message at `last`."""
    if (times := schedule.times) is None:
        return last + DAY  # only the job's code can tell
    return last + times.period if isinstance(times, Every) else next(times.after(last), last)


def _process(origin: str) -> tuple[str, int]:
    """Return the host and pid in the name that Celery gives a sender, such as gen4121@host."""
    name, _, host = origin.partition("@")
    pid = name.removeprefix("gen")
    return host, int(pid) if pid.isdecimal() else 0
