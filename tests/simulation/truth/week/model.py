"""Play a week in a few seconds, with a model of the processes around jobguard's real decisions.

Real: the store's state machine; the leading beat's `Term`, which installs the schedule, plans, and ends late
and lost runs; the transactions by which workers claim and end runs and report subtasks; pauses; a
hold, with its decision that nothing is at work; the summaries; and the `Sender`, with the health check, its
decisions and its texts.

Modelled: Celery, the broker, the workers' processes, and the trimming of old verdicts. A worker has room for
all runs, unless its queue is filled. No message is lost. All subtasks of a run report at once. While the
store restarts, everything waits. The loop of `jobguard hold` is modelled, too, and no hold is killed.
A dead worker's successor runs on another host, so it cannot confirm the death.

Two shortcuts make it fast:

- A run that succeeds after a success, while nothing else happens, gets only its verdict. So no look sees it
  running.
- The sender does not look every five seconds. It looks after each step of the week, when a job's verdict
  differs from its last one, before a long run or a pause between retries ends, often while trouble is
  young, again whenever it has seen something new, and at least every half hour.

`scene.py` compares the model with real beats and workers.
"""

import math
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any
from unittest import mock

from celery import Celery
from msgspec.structs import replace

from jobguard import observe, schedules
from jobguard.alarms.sender import BEAT, Sender, senders
from jobguard.celery.beat import term
from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.namespace import Registration
from jobguard.celery.beat.schedule.entries import configured
from jobguard.celery.beat.schedule.job_source import JobSource
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.celery.task.guard import verdict_of
from jobguard.etcd import endpoints
from jobguard.etcd.txn import prefix_end
from jobguard.history import summarise
from jobguard.history.trim import HistoryLimits
from jobguard.observe.views import overview
from jobguard.operate.acknowledge import acknowledge
from jobguard.operate.manual_runs import run_again
from jobguard.operate.release_holders import run_to_stop, stop_run
from jobguard.runs import claim_endings, claims, recovery
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records import run as records
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Attempt, Done, Ground, Open, Verdict
from jobguard.runs.records.schedule import CODE
from jobguard.runs.records.subtasks import OpenAccount, Origin, Series, Subtask
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.subtasks import counting
from jobguard.runs.subtasks import transactions as accounts
from jobguard.runs.transaction_parts import Fence, Seen
from jobguard.runs.whereabouts import Workers
from jobguard.settings import Settings
from jobguard_store.machine.commands import DeleteRange, Put, Txn
from tests.simulation.fleet import standard_library, store
from tests.simulation.fleet.kernel import Host, Kernel
from tests.simulation.truth.week import people, project
from tests.simulation.truth.week.direct import DirectClient
from tests.simulation.truth.week.ledger import End, Ledger, Outcome
from tests.simulation.truth.week.project import now, seconds, task_of, utc
from tests.simulation.truth.week.team import (
    APP_TIME_LIMIT_S,
    DAY,
    HOLD_TIMEOUT_S,
    HOUR,
    MAIN,
    MIGRATION_S,
    MINUTE,
    MONTH,
    RETRY_S,
    Act,
    Fate,
    Job,
    Kind,
    Run,
    Step,
    Week,
)

KEYS = Keys()
SUBTASKS_S = 20
_LOOK_S = 5.05  # the sender's pause, and its work
_LEASE_S = 25
"""From a worker's death until its runs are lost: its lease expires, and the beat asks it in vain. Leases are
granted for longer than a week, to save their renewals."""
_MOMENT_S = 0.02
_SILENT = (Kind.HANG, Kind.RETRYING, Kind.DEAD_QUEUE, Kind.NO_JOBS)  # no verdict marks their beginning
_ANN = schedules.Actor(by="ann", via="cli", reason="database migration")
_BOB = schedules.Actor(by="bob", via="cli", reason="I am on it")


def _thread(work: Callable[..., None], *arguments: Any) -> None:
    threading.Thread(target=work, args=arguments).start()


class _Agenda:
    """Does some work at chosen times, but only once at each."""

    def __init__(self, work: Callable[[], None], grid_s: float) -> None:
        self._work, self._grid_s, self._slots = work, grid_s, set[int]()

    def at(self, *times: float) -> None:
        for slot in {math.ceil(each / self._grid_s) for each in times} - self._slots:
            self._slots.add(slot)
            _thread(self._do, slot * self._grid_s)

    def _do(self, at: float) -> None:
        time.sleep(at - now())
        self._work()


class _Code(JobSource):
    def __init__(self, app: Celery) -> None:
        self.name, self.loaded_at, self.reading = CODE, 0.0, configured(app)


@dataclass
class _Beat:
    term: term.Term
    lasting: term.Lasting
    election: Any
    sender: Sender


@dataclass
class _Worker:
    entry: Worker
    lease: int
    running: set[Run] = field(default_factory=set)
    has_ordinary_task: bool = False
    is_stopping: bool = False
    has_exited: bool = False


class Model:
    def __init__(self, week: Week) -> None:
        self.week, self.ledger = week, Ledger()
        self._kernel = Kernel(seed=1)
        self._system = standard_library.begin(self._kernel)
        self.store = store.Store(self._kernel)
        self.store.on_changes = self._on_changes
        store.Connection.network = store.Network(self.store)
        self._jobs = {job.name: job for job in week.jobs}
        self._beat: _Beat | None = None
        self._workers: dict[str, _Worker] = {}  # by queue, those that take messages
        self._in_long_task: dict[str, _Worker] = {}
        self._filled: set[str] = set()
        self._with_backlog: set[str] = set()  # the jobs whose runs have ever waited for their turn
        self._is_paused = self._is_store_down = False
        self._is_held = self._is_migrating = False
        self._at_work: set[Run] = set()  # a task or a subtask of theirs is running
        self._changed = threading.Event()  # the beat, a worker, a queue, the pause or the store
        self._ticks, self._looks = _Agenda(self._tick, _MOMENT_S), _Agenda(self._look, _LOOK_S)
        self._verdicts = dict.fromkeys(self._jobs, (Verdict.RAN, ""))  # each job's last one, with its error
        self._subtasks_failed: dict[str, bool] = {}  # in the last run, for the jobs in which they ever have
        self._unwritten: list[tuple[float, Run, float]] = []  # end, run and start of the shortcut's runs
        self._cursors: dict[str, int] = {}  # up to where the shortcut has planned each job
        self._seen: list[object] = []  # by the last look
        self._calm_until = 0.0
        self._pids = iter(range(4000, 1_000_000, 7))

    def play(self) -> Ledger:
        project.begin_on_monday(self.ledger)
        mock.patch.object(endpoints, "Connection", store.Connection).start()
        # The store is always healthy, and only the web UI shows leases and the last hours.
        mock.patch.object(overview, "cluster", cache(overview.cluster)).start()
        mock.patch.object(overview, "with_leases", lambda _, each: each).start()
        mock.patch.multiple(overview.FirstPage, _last_hours=lambda *_: None).start()
        mock.patch.multiple(Keys, **{name: cache(getattr(Keys, name)) for name in ("key", "parts")}).start()
        # These two watch the store. Instead, the model tells the beat of pauses, and sums up before a look.
        idle = SimpleNamespace(start=lambda *_: None, close=lambda: None, take=tuple, missed_some=bool)
        mock.patch.multiple(term, Changes=lambda _: idle, Summariser=lambda _: idle).start()
        self._system.start(Host("app1"), "team", self._live)
        self._kernel.run(self.week.end - project.DAWN_S)
        if self._system.crashes:
            raise RuntimeError("the model has crashed") from self._system.crashes[0][2]
        return self.ledger

    def _live(self) -> None:
        week = self.week
        self._client = DirectClient(self.store)
        for queue in dict.fromkeys(job.queue for job in week.jobs):
            self._start_worker(queue)
        self._start_beat(week.jobs)
        self._unwritten = [(run.due + fate.work_s, run, run.due) for run, fate in week.past.items()]
        for incident in week.incidents:
            minutes = (
                (*range(1, 6), *range(7, 20, 2), *range(23, 60, 4)) if incident.kind in _SILENT else (1, 2)
            )
            self._looks.at(*(incident.at + each * MINUTE for each in minutes))
        _thread(self._every_half_hour)
        steps = [*week.steps, Step(week.end + HOUR, Act.STOP_BEAT)][::-1]
        for run in sorted(week.runs, key=lambda run: run.due):
            while steps[-1].at < run.due:
                time.sleep(steps[-1].at - now())
                self._take(steps.pop())
            self._calm_until = steps[-1].at
            time.sleep(run.due - now())
            self._on_due(run)
        time.sleep(HOUR)

    def _every_half_hour(self) -> None:
        for at in range(0, int(self.week.end), HOUR // 2):
            time.sleep(at + 10 - now())
            self._looks.at(now())
            for job in self._jobs:
                first, end = _keys_of("done", job)
                if (surplus := self.store.machine.keys.count(first, end) - HistoryLimits().count) > 0:
                    (kept,) = self.store.machine.keys.records_in(first, end, slice(surplus, surplus + 1))
                    self.store.machine.apply(DeleteRange(first, kept.key), 1)

    def _take(self, step: Step) -> None:
        self._write_verdicts()
        match step.act:
            case Act.START_BEAT | Act.START_BEAT_WITHOUT_JOBS:
                self._start_beat(self.week.jobs if step.act is Act.START_BEAT else ())
            case Act.STOP_BEAT:
                self._stop_beat()
            case Act.START_WORKER:
                self._start_worker(step.of)
            case Act.STOP_WORKER:
                self._stop_worker(self._workers.pop(step.of))
            # If an earlier restart is still waiting, its new worker gets this release.
            case Act.RESTART_WORKER if step.of in self._workers:
                self._stop_worker(old := self._workers.pop(step.of))
                _thread(self._start_successor, old, step)
            case Act.BEGIN_TASK:
                self._in_long_task[step.of] = self._workers[step.of]
                self._workers[step.of].has_ordinary_task = True
            case Act.END_TASK:
                self._in_long_task[step.of].has_ordinary_task = False
                self._exit_if_idle(self._in_long_task.pop(step.of))
            case Act.KILL_WORKER:
                _thread(self._kill_worker, self._workers.pop(step.of))
            case Act.FILL_QUEUE | Act.FREE_QUEUE:
                self._filled ^= {step.of}
                if step.of in self._workers:
                    self._list(self._workers[step.of], full=step.of in self._filled)
            case Act.STOP_STORE | Act.START_STORE:
                self._switch_store()
            case Act.PAUSE | Act.RESUME:
                self._switch_pause()
            case Act.HOLD if find_spec("jobguard.operate.holds"):
                _thread(self._migrate_in_hold)
            case Act.SILENCE:
                acknowledge(self._client, step.of, actor=_BOB, until=utc(now() + 1.5 * DAY))
            case Act.STOP_RUN:
                run = run_to_stop(self._client, step.of)
                stop_run(self._client, run, actor=schedules.Actor(by="ann", via="cli", reason="it hangs"))
                self._note(Run(step.of, round(seconds(run.nominal_time))), Outcome.STOPPED)
        self._announce_change()
        self._ticks.at(now() + _MOMENT_S)
        self._looks.at(now() + 1, *((now() + 20, now() + 40) if not step.of else ()))

    def _announce_change(self) -> None:
        self._changed.set()
        self._changed = threading.Event()

    def _wait_for(self, condition: Callable[[], object]) -> None:
        while self._is_store_down or not condition():
            self._changed.wait()

    def _note(self, run: Run, outcome: Outcome) -> None:
        self.ledger.ends[run] = End(now(), outcome)

    # --- the people ---

    def _answer(self, answer: people.Paste | people.Acknowledge) -> None:
        time.sleep(answer.after_s)
        if isinstance(answer, people.Paste):
            self._paste(answer.job, answer.due)
            return
        self._wait_for(lambda: True)
        with suppress(observe.NotFound):
            acknowledge(self._client, answer.cause, actor=_BOB)
            self.ledger.acknowledged += 1
            self._looks.at(now() + 1)

    def _paste(self, name: str, due: datetime) -> None:
        """Repeat a run at the first of the team's moments that is calm."""
        job = self._jobs[name]
        for at in people.moments(job, now()):
            time.sleep(at - now())
            is_calm = self._is_ready(job) and now() + job.work_s[0] + MINUTE < self._calm_until
            if is_calm and not job.subtasks and not job.times(now() - 5, now() + 10):
                self._write_verdicts()
                run_again(self._client, observe.run_id(Occurrence(name, due)), actor=_BOB)
                self._ticks.at(now() + _MOMENT_S, now() + 5)
                return

    def _repeat(self, run: Run, record: Open) -> None:
        """Work for as long as the fastest runs. It fails if its job has a fault that is not fixed yet."""
        job, began = self._jobs[run.job], now()
        worker = self._workers[job.queue]
        attempt = self._attempt_of(worker, record, 0)
        claim = claims.claim(KEYS, record.occurrence, attempt, lease=worker.lease).send(self._client)
        assert isinstance(claim, claims.Claimed), claim
        time.sleep(job.work_s[0])
        faults = (each for each in self.week.incidents if each.jobs == (run.job,) and each.error)
        error = next((each.error for each in faults if each.at <= now() < each.until), "")
        self._finish(claim, attempt, Verdict.FAILED if error else Verdict.RAN, error=error)
        self.ledger.repeats[run] = End(now(), Outcome.FAILED if error else Outcome.DONE)
        self.ledger.behind_repeats.update(Run(job.name, due) for due in job.times(began, math.ceil(now())))
        self._ticks.at(now() + _MOMENT_S, now() + 5)

    # --- the shortcut for healthy runs ---

    def _is_ready(self, job: Job) -> bool:
        """Whether a run of the job would start at once."""
        return (
            not (self._is_paused or self._is_held or self._is_store_down)
            and self._is_served(job.queue)
            and self._beat is not None
            and job.name in self._beat.term.definitions.planned
            and not self.store.machine.keys.count(*_keys_of("open", job.name))
        )

    def _on_due(self, run: Run) -> None:
        fate, job = self.week.runs[run], self._jobs[run.job]
        start = run.due + 2 * _MOMENT_S
        end = start + fate.work_s
        if (
            not (fate.error or fate.is_long)
            and end + SUBTASKS_S < self._calm_until
            and self._verdicts[run.job][0] is Verdict.RAN
            and run.job not in self._subtasks_failed
            and self._is_ready(job)
        ):
            self._cursors[run.job] = run.due
            self._unwritten.append((end, run, start))
            self.ledger.ends[run] = End(end, Outcome.DONE)
        else:
            self._ticks.at(run.due + _MOMENT_S)

    def _write_verdicts(self) -> None:
        """Store what the beat and the workers would have stored of the shortcut's runs by now."""
        at, puts = now(), []
        for end, (job, due), start in (each for each in self._unwritten if each[0] <= at):
            run, worker = Occurrence(job, utc(due)), _worker_name(self._jobs[job].queue)
            who = {"nonce": "", "n": 1, "token": 1, "host": worker.partition("@")[2], "worker": worker}
            when = {"nominal": run.nominal, "started": utc(start), "finished": utc(end)}
            done = Done(job=job, task=task_of(job), verdict=Verdict.RAN, **who, **when)
            puts.append(Put(KEYS.done(run), encode(done)))
        self._unwritten = [each for each in self._unwritten if each[0] > at]
        for job, due in self._cursors.items():
            definitions = self._beat.term.definitions
            cursor = replace(definitions.planned[job].cursor.record, nominal=utc(due))
            puts.append(Put(KEYS.cursor(job), encode(cursor)))
            definitions.note_cursor(job, Seen(cursor, self.store.machine.revision + 1))
        self._cursors = {}
        if puts:
            self.store.machine.apply(Txn((), tuple(puts), ()), 1)

    # --- the beat ---

    def _start_beat(self, jobs: Sequence[Job]) -> None:
        app = Celery("shop", set_as_current=False)
        app.conf.update(project.settings(jobs), jobguard_endpoints=[store.URL], jobguard_session_ttl=MONTH)
        project.add_tasks(app, jobs, _never_called)
        election = self._client.election("beat", MONTH)
        election.campaign()
        fence = Fence(election.key.encode(), election.create_revision)
        leader = LeaderStore(self._client, KEYS, fence, partial(datetime.now, UTC))
        broker = SimpleNamespace(
            begin_term=lambda _: None,
            ask_about=lambda *_: None,
            a_worker_stops=False,
            joined_at=None,
            state_for=lambda *_: Workers.QUEUED,
            is_held_up=lambda record: record.queue in self._filled,
        )
        lasting = term.Lasting(_Code(app), self._publish, broker)
        led = term.Term(lasting, Registration(leader, registered=datetime.now(UTC), host="app1"))
        (sender,) = senders(Settings.from_app(app), BEAT, self._client)
        sender.channel.write_news = partial(self._write_news, sender.channel.write_news)
        self._beat = _Beat(led, lasting, election, sender)
        self._tick()
        self._looks.at(now() + 1)

    def _stop_beat(self) -> None:
        beat, self._beat = self._beat, None
        beat.term.end()
        beat.sender.close()
        beat.election.resign()

    def _tick(self) -> None:
        if self._beat and not self._is_store_down:
            self._write_verdicts()
            self._beat.term.step({}, after_outage=False, just_joined=False)

    def _publish(self, record: Open, _job: object, **_: object) -> SendResult:
        queue = self._jobs[record.job].queue
        if not self._is_served(queue):  # halfway, the beat notices a job that starves
            due, deadline = seconds(record.nominal), seconds(record.deadline)
            self._ticks.at(max(now(), due + 0.75 * (deadline - due)), deadline + 2.1)
            self._looks.at(now() + 35, now() + 95)
        _thread(self._deliver, record)
        return SendResult(Sent.YES, queue=queue)

    def _switch_store(self) -> None:
        self._is_store_down = not self._is_store_down
        outage = self._beat.lasting.outage
        (outage.note_store_down if self._is_store_down else outage.note_store_up)(datetime.now(UTC))
        self._beat.term.start_over()

    def _switch_pause(self) -> None:
        self._is_paused = not self._is_paused
        for job in self._jobs:
            (schedules.pause if self._is_paused else schedules.resume)(self._client, job, actor=_ANN)
        self._beat.term.start_over()

    def _migrate_in_hold(self) -> None:
        from jobguard.operate.holds import KeptHold  # release 0.4.0 has none

        since, self._is_held = now(), True
        kept = KeptHold(self._client, _ANN, lasts=timedelta(hours=1), ttl_s=MONTH)
        self._tell_beat_of_hold()
        while (awaited := kept.standstill().awaited) and now() < since + HOLD_TIMEOUT_S:
            time.sleep(2)
        if not awaited:
            self.ledger.migrations += 1
            self.ledger.beside_migration |= self._at_work
            self._is_migrating = True
            time.sleep(MIGRATION_S)
            self._is_migrating = False
        kept.end()
        self.ledger.holds.append((since, now()))
        self._tell_beat_of_hold()
        self._tick()
        self._is_held = False
        self._announce_change()
        self._looks.at(now() + 1, now() + 35)

    def _tell_beat_of_hold(self) -> None:
        if self._beat:
            self._beat.term.planner.read_hold()

    # --- the sender ---

    def _look(self) -> None:
        if self._beat and not self._is_store_down:
            self._write_verdicts()
            summarise._count_stored(self._client, lambda: True)
            sender, read = self._beat.sender, len(self.ledger.mails)
            sender.round(timeout=0)
            for outbox in sender.channel.outboxes:
                outbox.round(sender.fence)
            for mail in self.ledger.mails[read:] if self.week.has_people else ():
                for answer in people.answers(mail):
                    _thread(self._answer, answer)

    def _write_news(self, write_news: Callable[..., None], view: Any, *args: Any, **kwargs: Any) -> None:
        seen = [(each.cause, each.kind, each.jobs) for each in view.attention]
        if any(each not in self._seen for each in seen):
            self._looks.at(now() + 1)
        self._seen = seen
        write_news(view, *args, **kwargs)

    def _on_changes(self, events: Sequence[Any]) -> None:
        for record in (each.record for each in events):
            if record.value and record.key.startswith(_VERDICTS):
                done = decode(record.value, Done)
                if self._verdicts[done.job] != (verdict := (done.verdict, done.error)):
                    self._verdicts[done.job] = verdict
                    self._looks.at(now() + 1, *([] if done.verdict is Verdict.RAN else [now() + 1 + _LOOK_S]))

    # --- the workers ---

    def _is_served(self, queue: str) -> bool:
        return queue in self._workers and queue not in self._filled

    def _start_worker(self, queue: str) -> None:
        name, tasks = _worker_name(queue), task_digests(map(task_of, self._jobs))
        process = {"host": name.partition("@")[2], "pid": next(self._pids), "since": datetime.now(UTC)}
        entry = Worker(worker=name, queues=(queue,), tasks=tasks, pool="prefork", concurrency=4, **process)
        self._workers[queue] = _Worker(entry, self._client.grant(MONTH).id)
        self._list(self._workers[queue], full=queue in self._filled)

    def _start_successor(self, old: _Worker, restart: Step) -> None:
        self._wait_for(lambda: old.has_exited)
        self._looks.at(now() + 1, now() + restart.takes_s - _LOOK_S)
        time.sleep(restart.takes_s)
        self._wait_for(lambda: True)
        self._take(Step(now(), Act.START_WORKER, restart.of))

    def _list(self, worker: _Worker, **changes: Any) -> None:
        worker.entry = replace(worker.entry, **changes)
        self._client.put(KEYS.worker(worker.entry.worker), encode(worker.entry), worker.lease)

    def _stop_worker(self, worker: _Worker) -> None:
        worker.is_stopping = True
        last = _if_known(Worker, last_queues=worker.entry.queues)
        self._list(worker, shutting_down=True, queues=(), full=False, **last)
        self._exit_if_idle(worker)

    def _exit_if_idle(self, worker: _Worker) -> None:
        if worker.is_stopping and not (worker.running or worker.has_ordinary_task):
            self._client.revoke(worker.lease)
            worker.has_exited = True
            self._announce_change()

    def _kill_worker(self, worker: _Worker) -> None:
        for run in worker.running:
            self._note(run, Outcome.LOST)
        time.sleep(_LEASE_S)
        self._client.revoke(worker.lease)
        self._ticks.at(now() + 1)

    def _deliver(self, record: Open) -> None:
        """Take a run's message through its queue, and through its retries."""
        run = Run(record.job, round(seconds(record.nominal)))
        fate, queue = self.week.runs[run], self._jobs[run.job].queue
        time.sleep(_MOMENT_S)
        if record.trigger == "manual":
            self._repeat(run, record)
            return
        for retry in range(fate.retries + 1):
            self._wait_for(lambda: self._is_served(queue))
            if not self._attempt(run, fate, record, retry, self._workers[queue]):
                return
            if retry < 3:
                self._looks.at(now() + RETRY_S - 3 * _LOOK_S)
            time.sleep(RETRY_S)

    def _attempt_of(self, worker: _Worker, record: Open, retry: int) -> Attempt:
        entry, own = worker.entry, self._jobs[record.job].time_limit
        who = {
            "host": entry.host,
            "pid": entry.pid + 1,
            "worker": entry.worker,
            "nonce": secrets.token_hex(8),
        }
        limits = _if_known(Attempt, time_limit_s=own or APP_TIME_LIMIT_S, own_time_limit_s=own or 0)
        return Attempt(n=record.n, r=retry, since=datetime.now(UTC), **who, **limits)

    def _attempt(self, run: Run, fate: Fate, record: Open, retry: int, worker: _Worker) -> bool:
        """Claim a run, work, and record the end. Return whether a retry follows."""
        occurrence, attempt = record.occurrence, self._attempt_of(worker, record, retry)
        who = {name: getattr(attempt, name) for name in ("host", "pid", "worker", "nonce")}
        claim = claims.claim(KEYS, occurrence, attempt, lease=worker.lease).send(self._client)
        if isinstance(claim, claims.Rejected):
            if claim.reason == "held":
                queue = self._jobs[run.job].queue
                self._wait_for(lambda: self._is_served(queue) and not self._is_held)
                return self._attempt(run, fate, record, retry, self._workers[queue])
            if claim.reason is claims.RejectionReason.OVERLAP and not self._waits_for_turn(claim):
                how = {"reason": claim.text, "blocked_by": claim.other.nominal, "finished": attempt.since}
                how |= _if_known(Done, ground=Ground.IN_THE_WAY, detail=f"running on {claim.holder.holder}")
                done = record.ended(Verdict.SKIPPED, **who, **how)
                claims.settle(KEYS, occurrence, record.n, retry, done).send(self._client)
                self._note(run, Outcome.OVERLAPPED)
            return False
        record = claim.open.record
        if not record.claimed and attempt.since > record.deadline + recovery.DEADLINE_GRACE:
            self._finish(
                claim, attempt, Verdict.LATE, reason="its message came to a worker after its start_deadline"
            )
            return False
        if fate.is_long:
            self._looks.at(now() + fate.work_s - 3 * _LOOK_S)
        worker.running.add(run)
        self._at_work.add(run)
        if self._is_migrating:
            self.ledger.beside_migration.add(run)
        time.sleep(fate.work_s)
        self._wait_for(lambda: True)
        worker.running.remove(run)
        is_alive = run not in self.ledger.ends  # neither killed nor stopped
        if is_alive and retry < fate.retries:
            self._retry(claim, attempt, fate)
        elif is_alive:
            self._end(run, fate, claim, attempt)
        self._at_work.remove(run)
        if run.job in self._with_backlog:
            self._ticks.at(now() + 1)
        self._exit_if_idle(worker)
        return is_alive and retry < fate.retries

    def _waits_for_turn(self, rejected: claims.Rejected) -> bool:
        """Leave a run to the beat if it is not to be skipped, as `celery/task/rejected.py` does."""
        record, at = rejected.waiting.record, datetime.now(UTC)
        if not find_spec("jobguard.runs.periods"):
            return False
        from jobguard.runs.backlog import backlog_of  # releases before 0.8.0 have none

        if record.overlap == "skip":
            record = backlog_of(KEYS, record.job).send(self._client).admit(record, at)
            if record is None or not record.takes_turns:
                return False
        claims.wait(KEYS, rejected.waiting, record).send(self._client)
        self._with_backlog.add(record.job)
        return True

    def _retry(self, claim: claims.Claimed, attempt: Attempt, fate: Fate) -> None:
        error = fate.error if "retries" in Open.__struct_fields__ else ""  # release 0.4.0 stores none
        ended = replace(attempt, outcome=records.Outcome.RETRY, ended=datetime.now(UTC), error=error)
        how = {"token": claim.token, "claimed": attempt, "eta": utc(now() + RETRY_S), "own_call": False}
        claim_endings.retry(KEYS, claim.open.record, ended=ended, **how).send(self._client)

    def _end(self, run: Run, fate: Fate, claim: claims.Claimed, attempt: Attempt) -> None:
        job = self._jobs[run.job]
        if job.subtasks:
            self._fan_out(job, run, fate, claim, attempt)
        elif fate.error and not fate.retries:
            self._finish(claim, attempt, Verdict.FAILED, error=fate.error)
            self._note(run, Outcome.FAILED)
        else:
            self._finish(claim, attempt, Verdict.RAN)
            self._note(run, Outcome.DONE)
        if fate.is_long or fate.retries:
            self._looks.at(now() + 1)

    def _finish(
        self, claim: claims.Claimed, attempt: Attempt, verdict: Verdict, account: Any = None, **how: Any
    ) -> None:
        done = verdict_of(claim.open.record, attempt, claim.token, verdict, **how)
        step = claim_endings.finish(KEYS, done.occurrence, token=claim.token, done=done, account=account)
        step.send(self._client)

    def _fan_out(self, job: Job, run: Run, fate: Fate, claim: claims.Claimed, attempt: Attempt) -> None:
        occurrence, task = claim.open.record.occurrence, f"{task_of(job.name)}_to_one"
        origin = Origin(ns=KEYS.namespace, job=job.name, nominal=occurrence.stamp)
        sent = {"a": Series(sent=job.subtasks, task=task, queue=job.queue, began=datetime.now(UTC))}
        self._finish(claim, attempt, Verdict.RAN, OpenAccount(origin=origin, sent=sent))
        time.sleep(SUBTASKS_S)
        self._wait_for(lambda: True)
        at, report = datetime.now(UTC), counting.SubtaskReport(sent=sent)
        for number in range(job.subtasks):
            subtask = Subtask(origin=origin, n=1, task_id=secrets.token_hex(8), sender="a", number=number)
            report.ended.append(
                counting.SubtaskEnd(subtask, task, at, fate.error * (number < fate.failed_subtasks))
            )
        seen = accounts.look(KEYS, occurrence, at, may_fail=bool(fate.error)).send(self._client)
        accounts.store(KEYS, origin, seen, report).send(self._client)
        self._note(run, Outcome.SUBTASKS if fate.error else Outcome.DONE)
        if fate.error or self._subtasks_failed.get(job.name):
            self._subtasks_failed[job.name] = bool(fate.error)
            self._looks.at(now() + 1, now() + 1 + _LOOK_S)


_VERDICTS = KEYS.prefix("done")


@cache
def _keys_of(part: str, job: str) -> tuple[bytes, bytes]:
    return KEYS.prefix(part, job), prefix_end(KEYS.prefix(part, job))


def _worker_name(queue: str) -> str:
    return f"{queue}@{'app1' if queue == MAIN else 'app2'}"


def _if_known(record: Any, **fields: object) -> dict[str, Any]:
    """Return the `fields` that this build has in a kind of record."""
    return {name: value for name, value in fields.items() if name in record.__struct_fields__}


def _never_called(_task: object) -> None:
    raise AssertionError("the model has no real worker")
