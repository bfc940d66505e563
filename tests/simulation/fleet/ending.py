"""Follow every run in the store from its first record on, and check what came of it after the trouble.

`reference.py` says what the documentation allows.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from jobguard.jobs.times import Every
from jobguard.runs.call_limits import Completed, QueuedCall
from jobguard.runs.keys import Occurrence, task_id
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.run import Done, Open
from jobguard.runs.records.schedule import Control, Cursor, StoredSchedule
from jobguard.runs.records.worker import UnguardedWorkers
from jobguard.runs.recovery import PACE
from jobguard.runs.restore import RESTORED
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import ChangeEvent, Record
from tests.simulation.fleet.clock_changes import CLOCKS
from tests.simulation.fleet.late_outcomes import STAYS_OPEN_S, check_verdict
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.records import KEYS, records
from tests.simulation.fleet.reference import (
    DAY,
    MOMENT,
    SOON,
    STANDS_STILL_S,
    PlannedRun,
    Use,
    broken_promises,
)
from tests.simulation.fleet.standard_library import EPOCH

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

CALM = 130.0, 150.0  # the last bodies of the trouble have ended, and there is time to start
_ASKS_AGAIN_S = 10.0  # a worker that has two questions to the store, while answers are lost
_NOTICES_S = 5.0  # from the first answer of a restored store until a beat knows that it is another one


class History:
    """All runs, as the changes in the store tell of them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.runs: dict[Occurrence, PlannedRun] = {}
        self._schedules: dict[str, StoredSchedule] = {}
        self._paused_until: dict[str, float] = {}  # runs of a job that were due before are skipped
        self._paused_since: dict[str, float] = {}
        self._uses: dict[bytes, Use] = {}  # of keys, by tasks with an option such as `lock`
        self.all_uses: list[Use] = []
        self._forgotten: dict[Occurrence, PlannedRun] = {}  # by the store, since a backup
        self.restored = 0.0
        # Each new leading beat counts with the old workers of the last one for another half a minute.
        self.remembers_unguarded_until = 0.0
        self._led_since: float | None = None  # when a beat first led in the present store
        self._planned_since: set[str] = set()
        self._first_since: set[PlannedRun] = set()  # which the first leader after a restore found due
        world.store.on_changes = self.follow

    def follow(self, events: Sequence[ChangeEvent]) -> None:
        """Look at the changes of one transaction."""
        ours = [event for event in events if event.record.key.startswith(KEYS.prefix())]
        changes = [(*(*KEYS.parts(event.record.key), "")[:2], event) for event in ours]
        changes = [each for each in changes if not each[1].startswith(CLOCKS)]
        for kind, job, event in changes:
            if kind == "schedules" and event.record.version:
                self._schedules[job] = decode(event.record.value, StoredSchedule)
            elif kind == "controls":
                if self._paused_until.get(job, 0.0) <= self.world.kernel.now:
                    self._paused_since[job] = self.world.kernel.now
                self._paused_until[job] = _end_of_pause(event.record)
                for occurrence, run in self.runs.items():
                    run.saw_pause |= occurrence.job == job and run.done is None
            elif kind in ("locks", "completed"):
                self._use(kind, event)
            elif kind == "identity" and self._led_since is None:  # each restored store gets a new one
                self._led_since = self.world.kernel.now
            elif kind == "unguarded":
                self._remember_unguarded(event.record)
            elif kind in ("workers", "elections"):
                self.world.deploys.note_hidden_workers()
            elif kind == "checkpoints" and event.record.version:
                self._checkpoint(event)
        due = [each for kind, job, event in changes if kind == "cursors" for each in self._due(job, event)]
        only_deletes = not any(event.record.version for event in events)
        for kind, _, event in changes:
            if kind in ("open", "running", "active", "done"):
                occurrence = KEYS.occurrence(event.record.key)
                if occurrence not in self.runs:
                    self._begin(occurrence, event, due)
                self._change(kind, self.runs[occurrence], event, lapsed=only_deletes)
        self._planned_since |= {job for kind, job, _ in changes if kind == "cursors"}
        for occurrence in due:
            if occurrence not in self.runs:
                raise Broken(f"{occurrence} was due, and is neither open nor has it a verdict")

    def _checkpoint(self, event: ChangeEvent) -> None:
        occurrence = KEYS.occurrence(event.record.key)
        self.world.project.tasks.checkpoints.written(
            self.world.store.machine, event, restored=self.restored > 0
        )
        run = self.runs[occurrence]
        assert run.open is not None
        run.lost_at_progress = run.open.lost

    def _remember_unguarded(self, record: Record) -> None:
        now = self.world.kernel.now
        if not (record.version and decode(record.value, UnguardedWorkers).queues):
            self.remembers_unguarded_until = min(now, self.remembers_unguarded_until)
        elif self.world.deploys.had_unguarded_worker(now, now):
            self.remembers_unguarded_until = CALM[0]

    def _use(self, kind: str, event: ChangeEvent) -> None:
        now, key = self.world.kernel.now, event.record.key
        if event.previous is not None:
            self._uses[key].ended = min(now, self._uses[key].ended)
        if not event.record.version:
            return
        if kind == "locks":
            turn = decode(event.record.value, QueuedCall)
            self._uses[key] = Use(turn.name, turn.task_id, now, token=event.record.create_revision)
        else:
            done = decode(event.record.value, Completed)
            self.world.project.tasks.limits.recorded.add((done.pid, done.task_id))
            window_s = (done.until - done.finished).total_seconds()
            self._uses[key] = Use(done.name, done.task_id, now, now + window_s)
        self.all_uses.append(self._uses[key])

    def restore(self, state: Machine) -> None:
        """Forget what happened after a backup was taken, because the store goes on with it."""
        self.restored, self._led_since, self._planned_since = self.world.kernel.now, None, set()
        self.world.deploys.note_hidden_workers()
        for record in records(state, "schedules"):
            self._schedules[KEYS.parts(record.key)[1]] = decode(record.value, StoredSchedule)
        controls = records(state, "controls")
        self._paused_until = {KEYS.parts(each.key)[1]: _end_of_pause(each) for each in controls}
        self._paused_since = dict.fromkeys(self._paused_until, self.restored)
        for record in records(state, "locks"):
            self._uses[record.key].ended = float("inf")
        known, self.runs = self._forgotten | self.runs, {}
        self._forgotten = known
        for kind in ("open", "done"):
            for record in records(state, kind):
                occurrence = KEYS.occurrence(record.key)
                if occurrence not in known:
                    continue  # of a job in clock_changes.py
                run = self.runs[occurrence] = known[occurrence]
                run.restored, run.ended = self.restored, float("inf") if kind == "open" else run.ended
                run.done = None if kind == "open" else decode(record.value, Done)
                if state.keys.get(KEYS.running(occurrence)):
                    run.claims.append((self.restored, float("inf")))

    def _due(self, job: str, event: ChangeEvent) -> list[Occurrence]:
        """Return the runs that became due since the job was planned last."""
        schedule = self._schedules[job]
        every_s, offset_s = _period(schedule), _offset(schedule)
        begin = schedule.since.timestamp()
        if event.previous is not None:
            begin = max(begin, decode(event.previous.value, Cursor).nominal.timestamp())
        if schedule.times and (
            start := schedule.times.window.start
        ):  # its last run is by a clock that is ahead
            begin = max(begin, start.timestamp() - 0.001)
        end = decode(event.record.value, Cursor).nominal.timestamp()
        counts = range(int((begin - offset_s) // every_s) + 1, int((end - offset_s) // every_s) + 1)
        return [Occurrence(job, datetime.fromtimestamp(count * every_s + offset_s, UTC)) for count in counts]

    def _begin(self, occurrence: Occurrence, event: ChangeEvent, due: list[Occurrence]) -> None:
        together = [each for each in due if each.job == occurrence.job]
        schedule = self._schedules[occurrence.job]
        job = self.world.project.edition_of(schedule)  # whatever happens to the job later
        tasks = self.world.project.tasks.planned
        task = next(each for each in tasks if each.name == job.task)
        nominal = occurrence.nominal.timestamp() - EPOCH
        opened = KEYS.parts(event.record.key)[0] == "open" and decode(event.record.value, Open)
        process = self.world.system.running
        if process and process.name.startswith("beat"):
            self.world.ledger.note_beat(occurrence, process)
        # A beat has sent it when it was due, as the policy `no_quorum` says, and plans it afterwards. Perhaps
        # a worker has written its verdict by then.
        sent = opened.published > 0 if opened else not together
        # Its job has been planned or made since the last restore, so this run was due after that.
        known = occurrence.job in self._planned_since or schedule.since.timestamp() - EPOCH > self.restored
        self.runs[occurrence] = PlannedRun(
            job,
            _period(schedule),
            nominal,
            planned=min(nominal, self.world.kernel.now) if sent else self.world.kernel.now,
            recorded=self.world.kernel.now,
            together=1 if sent else len(together),
            newer=0 if sent else sum(each > occurrence for each in together),
            trigger=opened.trigger if opened and occurrence not in together else "",
            paused=bool(together) and not sent and nominal < self._paused_until.get(occurrence.job, 0.0),
            reruns_by_default=task.options["acks_late"] and not schedule.made_at_run_time,
            left_behind=not opened and occurrence.nominal < schedule.since,
            restored=self.restored if together and not known and nominal <= self.restored else 0.0,
        )
        if self.restored and not known:
            self._first_since.add(self.runs[occurrence])

    def check_sent_without_store(self, occurrence: Occurrence) -> None:
        """Check that the beat which sends this run has not heard of a pause of its job."""
        beat, job = self.world.system.running, occurrence.job
        assert beat is not None
        is_paused = occurrence.nominal.timestamp() - EPOCH < self._paused_until.get(job, 0.0)
        if is_paused and self._paused_since[job] + MOMENT < beat.store_answered_at:
            raise Broken(f"{job} is paused since {self._paused_since[job]:.3f}, and {beat.name} sends it")

    def _change(self, kind: str, run: PlannedRun, event: ChangeEvent, *, lapsed: bool) -> None:
        now, there = self.world.kernel.now, event.record.version > 0
        if run.done is not None and (there or kind == "done"):
            raise Broken(f"it goes on after its verdict: {run}")
        match kind:
            case "done":
                run.done, run.ended = decode(event.record.value, Done), now
                check_verdict(self.world, run, run.done)
                run.decided = min(run.done.finished.timestamp() - EPOCH, now)
                writer = self.world.system.running
                if writer and writer.stopped_until > now - MOMENT:
                    run.decided -= STANDS_STILL_S  # it may have known the verdict before
                elif now < self.world.network.lossy_until + _ASKS_AGAIN_S:
                    run.decided -= _ASKS_AGAIN_S
                # The first beat that leads in the new store cannot know when the old one ended, nor can one
                # that comes later, perhaps because its host was cut off.
                came = writer.met_clusters.get(self.world.store.cluster_id, 0.0) if writer else 0.0
                ahead_s = max(writer.host.clock_ahead_s, 0.0) if writer else 0.0
                knew = max(came + _NOTICES_S, self._led_since or 0) + ahead_s
                excused = run in self._first_since or run.nominal < knew
                if run.done.reason == RESTORED and excused:
                    run.restored = self.restored
            case "running" if event.previous is None:
                run.claims.append((now, float("inf")))
            case "running" if not there and run.claims:
                run.claims[-1] = run.claims[-1][0], now
                if run.open and run.open.gave_way and _is_gone(self.world, run.open):
                    run.stranded.append(now)
            case "active" if not there and lapsed:
                run.lapses.append(now)
            case "open" if there:
                run.open, writer = decode(event.record.value, Open), self.world.system.running
                lost = decode(event.previous.value, Open).lost if event.previous else 0
                if run.open.lost > lost and writer and writer.name.startswith("worker"):
                    raise Broken(f"{writer.name} has counted an attempt as lost, and only beats do: {run}")
                if run.open.waiting and not run.open.waiting.subtasks:
                    run.replaced = min(run.replaced, now)
                if run.open.unguarded:
                    start = run.open.occurrence, run.open.n, run.open.r
                    self.world.ledger.noted_unguarded.setdefault(start, now)


def _end_of_pause(record: Record) -> float:
    """Return until when runs are skipped, also if a beat plans them later."""
    control = decode(record.value, Control) if record.version else Control()
    if control.until is not None:
        return control.until.timestamp() - EPOCH
    return float("inf") if control.paused else 0.0


def _period(schedule: StoredSchedule) -> float:
    return int(schedule.fingerprint.split()[1]) / 1e6


def _offset(schedule: StoredSchedule) -> float:
    """The interval of a table's row counts from its last run, and all others from 1970."""
    assert isinstance(schedule.times, Every)
    return schedule.times.offset.total_seconds() if schedule.is_from_scheduler else 0.0


def check_ending(world: World) -> Counter[str]:
    """Check every run, and return how many have which verdict."""
    runs, restored = world.history.runs, world.history.restored
    for body in world.ledger.bodies:
        run = runs.get(Occurrence(body.run.job, body.run.nominal_time))  # None if the store was restored
        # A beat whose clock was ahead may have planned it early, in the store that was there before.
        if run and not body.began < restored <= run.planned:
            run.bodies.append(body)
    slack = world.faults.clocks_ahead_s
    with_key = {each.name for each in world.project.tasks.planned if each.limit is not None}
    at_its_report = any(step.startswith("report ") for step in world.faults.steps.struck)
    releases = [each for each in world.faults.operators.acts if each.kind == "release_run"]
    holders = world.project.tasks.limits.holders
    plain = {each.task_id for each in holders if each.how == "returned" and not each.run_token}
    workers = [each for each in world.system.processes.values() if each.name.startswith("worker")]
    stood_still = max(each.stopped_until for each in workers)
    broken = []
    for occurrence, run in runs.items():
        # A soft time limit may strike a process before it can note that it guards the task.
        run.unguarded = world.deploys.had_unguarded_worker(run.planned, run.ended) or any(
            world.faults.steps.struck[step] for step in ("report NOTHING", "touch guards")
        )
        run.unguarded |= run.planned < world.history.remembers_unguarded_until
        run.ran_unguarded = {(n, r) for each, n, r in world.ledger.ran_unguarded if each == occurrence}
        run.had_no_row = world.deploys.lacked_row(occurrence.job, run.planned, run.ended)
        run.without_store = occurrence in world.ledger.without_store
        run.expires_early_s = world.faults.furthest_clock_s(at=run.decided)
        run.may_die_first = at_its_report or run.job.task in with_key
        run.may_wait_first = run.job.task in with_key or any(begin < stood_still for begin, _ in run.claims)
        if run.job.task in with_key and world.faults.seen["lose_answers"]:  # it gives its key up first
            run.recording_s += _ASKS_AGAIN_S
        # An attempt may die after its body has returned. With `once`, the next one then does not start.
        last = run.done.n if run.done else 0
        returned = {
            each.run.attempt for each in run.bodies if each.how == "returned" and each.run.attempt < last
        }
        run.returned_unclaimed = (
            bool(run.ran_unguarded) and task_id(KEYS.namespace, occurrence, last) in plain
        )
        attempts = set(range(1, 2 + len(run.bodies))) - returned
        own = {task_id(KEYS.namespace, occurrence, n) for n in attempts}
        tasks = [run.job.task] if not any(each.how == "Ignore" for each in run.bodies) else ["task"]
        run.in_use = [
            each
            for each in world.history.all_uses
            if each.task_id not in own and any(each.key.startswith(task) for task in tasks)
        ]
        run.released = sum(
            each.result[0] == occurrence if each.how == "done" else each.job == occurrence.job
            for each in releases
        )
        others = [each for each in runs.values() if each.job.name == run.job.name and each is not run]
        broken += [f"{text}: {run}" for text in broken_promises(run, others, slack, CALM)]
        if not world.ledger.was_sent_without_store(occurrence):  # by a beat that may have missed a change
            # An earlier body belongs to a record of the run that a restore has taken away.
            since = (each for each in run.bodies if each.began >= run.recorded)
            mixed = (each for each in since if each.edition not in (None, run.job.edition))
            broken += [f"{each} has other arguments than its run began with: {run}" for each in mixed]
        if run.done is None and world.kernel.now > _latest_end(world, run, others):
            broken.append(f"it is still open: {run}")
    broken += _kept_keys(world)
    if broken:
        raise Broken("\n".join(broken))
    return Counter(str(run.done.verdict) for run in runs.values() if run.done)


def _kept_keys(world: World) -> Iterator[str]:
    """Without trouble, a call gives its key up as soon as it has ended."""
    ended = {each.key.fencing_token: each.ended for each in world.project.tasks.limits.holders}
    for use in world.history.all_uses:
        over = ended.get(use.token)
        if over is not None and use.began > CALM[0] and use.ended > over + 1:
            yield f"{use.key} was in use until {use.ended:.3f}, and its call ended at {over:.3f}"


def _latest_end(world: World, run: PlannedRun, others: list[PlannedRun]) -> float:
    """Return until when a run may be without a verdict."""
    opened = run.open
    if opened is None:
        return run.planned + MOMENT
    if _is_presumed_lost(world, opened) and opened.presumed_lost:
        return opened.presumed_lost.done.finished.timestamp() - EPOCH + STAYS_OPEN_S + MOMENT
    if opened.waiting:  # a fault may have cost a subtask, or its report
        last = max(opened.due.timestamp() - EPOCH, world.subtasks.last_news(opened.occurrence))
        return last + SOON + (0 if run.nominal > CALM[0] else opened.waiting.timeout_s)
    if opened.unguarded:
        # No beat sends its message again, because an old worker may have run it.
        return run.planned + DAY if run.claims else run.latest_start + MOMENT
    lost = world.callers.has_lost(opened.occurrence)
    lost |= (opened.occurrence, opened.n, opened.r) in world.ledger.ran_on_old_worker
    if opened.own_call and (lost or _has_message(world, opened.occurrence)):
        return float("inf")  # no beat can send it, and the broker does after its visibility timeout
    # A retry is due by the clock of the worker that asked for it, which may be a minute ahead.
    retry_at = opened.retry_at.timestamp() - EPOCH if opened.retry_at else 0.0
    turn = max((end for each in others for _, end in each.in_the_way), default=0.0) if run.waits else 0.0
    # The beat sends a message again that no worker has claimed, at growing intervals.
    sent = opened.published_at.timestamp() - EPOCH if opened.published_at else 0.0
    if sent > CALM[0] and not run.waits:
        return max(sent, retry_at, run.due) + SOON  # no message is lost any more, so this one is enough
    again = sent + PACE.again_s[min(opened.published, len(PACE.again_s)) - 1] if opened.published else 0.0
    return max(run.nominal, run.planned, retry_at, turn, again) + 60


def _is_presumed_lost(world: World, opened: Open) -> bool:
    claim = world.store.machine.keys.get(KEYS.running(opened.occurrence))
    return bool(claim and opened.presumed_lost and opened.presumed_lost.claim == claim.mod_revision)


def _is_gone(world: World, opened: Open) -> bool:
    """Whether the message of a retry or rerun is neither waiting in its queue nor in a worker's care."""
    on_old_worker = (opened.occurrence, opened.n, opened.r) in world.ledger.ran_on_old_worker
    return on_old_worker or world.callers.is_gone(task_id(KEYS.namespace, opened.occurrence, opened.n))


def _has_message(world: World, occurrence: Occurrence) -> bool:
    headers = [read_header(held.payload["headers"].get(HEADER)) for held in world.broker.held.values()]
    return any(each is not None and each.occurrence == occurrence for each in headers)
