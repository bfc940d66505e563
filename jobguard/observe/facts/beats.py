"""Read where the beats have their jobs from, what the leader cannot send, and which other beats send.

A job can be silent without a single bad run. Its entry may have a typo, or only a standby may know it. It can
also run twice, if an old beat without jobguard still sends it. The beats and workers store such findings, and
this module reads them.
"""

from collections.abc import Container, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

import msgspec

from jobguard.client import Client
from jobguard.jobs.times import DAY, Every
from jobguard.observe.facts.locks import contender
from jobguard.observe.reader import Reader
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.observe.wording import named
from jobguard.runs.records.clash import Clash, OwnEntries
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import CODE, Control, StoredSchedule, Unfit, Unsent
from jobguard.runs.records.worker import BeatMessage, OtherBeats, call_digest

_MARGIN = timedelta(minutes=1)
"""Another beat's message may take this long to reach a worker, and to be reported to the store."""


@dataclass(frozen=True, slots=True)
class Schedulers:
    """Where the beats have their jobs from, and what keeps them from sending some.

    - `leading` is the source of the leading beat's jobs. It is empty if no beat leads.
    - `others` has the standbys' sources that differ from the leader's.
    - `unfit` says why the leading beat cannot do its work.
    - `unfit_standbys` says so for each standby, by name.
    - `clashes` are the beats of another project or environment in this namespace.
    """

    leading: str = ""
    others: tuple[str, ...] = ()
    # `Unsent` is frozen, so all instances can share this default.
    unsent: Unsent = Unsent()  # noqa: RUF009
    unfit: Unfit | None = None
    unfit_standbys: tuple[tuple[str, Unfit], ...] = ()
    clashes: tuple[Clash, ...] = ()
    own_entries: tuple[OwnEntries, ...] = ()

    @property
    def is_kept(self) -> bool:
        """Whether the jobs come from a project's own scheduler."""
        return self.leading not in ("", CODE)

    @property
    def difference(self) -> str:
        """Say which sources the beats have, if they differ."""
        leading, *others = (
            "beat_schedule" if source == CODE else source for source in (self.leading, *self.others)
        )
        return (
            f"the leading beat has its jobs from {leading}, and a standby from {' or '.join(others)}: "
            "only the leader's are sent"
        )


def schedulers(client: Client, *, stale: bool = False) -> Schedulers:
    reader = Reader(client, stale)
    reports = reader.keys.unsent(), reader.keys.unfit(), reader.part("unfit-standbys")
    parts = reader.part("elections", "beat"), reader.part("clashes"), reader.part("own-entries")
    candidates, refusing, differing, unsent, unfit, standbys = reader.read(*parts, *reports).ranges
    clashes = tuple(readable(refusing, Clash))
    queue = sorted(candidates, key=lambda kv: kv.create_revision)
    if not queue:
        return Schedulers(clashes=clashes)
    leading, *others = (contender(kv).value or CODE for kv in queue)
    # Reports of an earlier leader do not count.
    term = queue[0].create_revision
    report = next((record for record in readable(unsent, Unsent) if record.leader == term), Unsent())
    fault = next((record for record in readable(unfit, Unfit) if record.leader == term), None)
    named = tuple(
        (reader.keys.parts(kv.key)[1], record) for kv in standbys for record in readable([kv], Unfit)
    )
    own = tuple(readable(differing, OwnEntries))
    return Schedulers(leading, tuple(sorted(set(others) - {leading})), report, fault, named, clashes, own)


# --- beats without jobguard -----------------------------------------------------------------------


class OtherBeat(msgspec.Struct, frozen=True, kw_only=True):
    """A beat without jobguard that sends jobs of the active schedule, which then run twice.

    Workers record its messages in the store. It counts as stopped if it sent none when a job was due again.
    With `inferred`, only the times of its messages show that it is a beat.
    """

    host: str
    pid: int
    jobs: list[str]
    last_at: datetime
    inferred: bool = False

    @property
    def where(self) -> str:
        return f"{self.host} pid {self.pid}" if self.pid else self.host or "an unknown host"

    @property
    def text(self) -> str:
        jobs = named(self.jobs)
        last = f"{self.last_at:%H:%M:%S} UTC"
        if self.inferred:
            return (
                f"a process ({self.where}) keeps sending the task and arguments of {jobs} on schedule, "
                f"as a beat without jobguard does, last at {last}"
            )
        return f"a beat without jobguard ({self.where}) sends {jobs} a second time, last at {last}"


def other_beats(
    client: Client, *, stale: bool = False, schedules: Sequence[StoredSchedule] | None = None
) -> list[OtherBeat]:
    """Return the beats that send jobs of the active schedule twice, or jobs of `schedules` at all."""
    reader = Reader(client, stale)
    noted = [sent for record in reader.records("other-beats", OtherBeats) for sent in record.messages]
    if schedules is None:
        noted = [sent for sent in noted if not sent.alone]
    if not noted:
        return []
    if schedules is None:
        schedules = reader.records("schedules", StoredSchedule)
    now = client.store_time()
    controls = RecordsByJob(reader.keys, "controls", Control)
    read_again(reader, [controls])
    paused = {job for job, control in controls.records.items() if control.pauses(now)}
    return still_sending(schedules, noted, now, paused)


def still_sending(
    schedules: Sequence[StoredSchedule],
    messages: Sequence[BeatMessage],
    now: datetime,
    paused: Container[str] = (),
) -> list[OtherBeat]:
    """Return the beats that have sent `messages` for jobs of `schedules` and have not stopped by `now`.

    A program that stands in for a `paused` job doubles nothing, and is not taken for a beat.
    """
    latest: dict[tuple[str, str], datetime] = {}
    for message in messages:
        for schedule in schedules:
            is_stand_in = message.inferred and schedule.job in paused
            if (
                not is_stand_in
                and _same_call(message, schedule)
                and now <= _next_message(schedule, message.at) + _MARGIN
            ):
                sent = message.origin, schedule.job
                latest[sent] = max(latest.get(sent, message.at), message.at)
    beats = []
    for origin in sorted({origin for origin, _ in latest}):
        jobs = {job: at for (by, job), at in latest.items() if by == origin}
        host, pid = _process(origin)
        inferred = all(message.inferred for message in messages if message.origin == origin)
        last_at = max(jobs.values())
        beats.append(OtherBeat(host=host, pid=pid, jobs=sorted(jobs), last_at=last_at, inferred=inferred))
    return beats


def _same_call(message: BeatMessage, schedule: StoredSchedule) -> bool:
    if message.task != schedule.task:
        return False
    known = message.call and schedule.portable
    return not known or message.call == call_digest(schedule.args, schedule.kwargs)


def _next_message(schedule: StoredSchedule, last: datetime) -> datetime:
    """Return when Celery's own beat sends a job again, after a message at `last`."""
    if (times := schedule.times) is None:
        # Only the job's code knows its times, so assume that it runs at least daily.
        return last + DAY
    return last + times.period if isinstance(times, Every) else next(times.after(last), last)


def _process(origin: str) -> tuple[str, int]:
    """Return the host and pid in the name that Celery gives a sender, such as gen4121@host."""
    name, _, host = origin.partition("@")
    pid = name.removeprefix("gen")
    return host, int(pid) if pid.isdecimal() else 0
