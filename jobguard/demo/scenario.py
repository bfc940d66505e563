"""Play `jobguard demo --exit`: break the system in several ways, then check that each run was once-only.

Invariant: the check does not rely on what the scenario remembers. It reads from the store how each run ended,
and from the outbox which e-mails were sent.
"""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise

from celery import Celery

from jobguard import observe
from jobguard.client import Client
from jobguard.config import Config
from jobguard.demo import leaders, outbox
from jobguard.demo.outbox import RECIPIENTS
from jobguard.demo.processes import BEATS, WORKERS, DemoError, DemoSystem
from jobguard.demo.report import Say, title
from jobguard.demo.stuck_lock import release_a_stuck_lock
from jobguard.errors import JobguardError
from jobguard.observe.facts.config_readers import Scope
from jobguard.operate.audited import Actor
from jobguard.operate.config_readers import await_readers, dismiss_silent, processes
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, header
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict
from jobguard.runs.records.schedule import Cursor

JOB = "digest"
NIGHT = ("billing", "invoices", "report")
NEW_SENDER = "weekly@example.org"
# Outside Linux, the killed worker stays listed and never confirms a change, so this wait runs out.
_READERS_S = 2.0
STEP_TIMEOUT_S = 90.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The outcome of one run, which becomes a row of the final table."""

    occurrence: Occurrence
    done: Done | None
    attempts: Sequence[Attempt]
    emails: Sequence[outbox.Email]
    rejected: Sequence[observe.Refusal]

    @property
    def fault(self) -> str:
        """What is wrong with the run; empty if each attempt ran once and each recipient got one e-mail."""
        if self.done is None:
            return "no verdict"
        if self.done.verdict is not Verdict.RAN:
            return f"{self.done.verdict}: {self.done.reason or self.done.error}"
        got = Counter(email.recipient for email in self.emails)
        wrong = [
            f"{who} got {got[who]}" for who in {*RECIPIENTS, *got} if got[who] != 1 or who not in RECIPIENTS
        ]
        executions = {(email.attempt, email.fencing_token, email.worker) for email in self.emails}
        ran = Counter(attempt for attempt, _, _ in executions)
        wrong += [f"attempt {attempt} ran {times} times" for attempt, times in ran.items() if times > 1]
        return ", ".join(sorted(wrong))


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The outcomes of all runs, and a sentence for each fault."""

    runs: Sequence[RunResult]
    faults: Sequence[str]


class Scenario:
    """Breaks the system step by step. A step ends only when digests go out again."""

    def __init__(self, system: DemoSystem, client: Client, say: Say) -> None:
        self.system = system
        self.client = client
        self.say = say
        self.keys = Keys(client.namespace)
        self.killed: str | None = None
        # Kept here, because the store forgets a worker's rejected deliveries when the worker is killed.
        self.rejected: set[observe.Refusal] = set()

    def play(self) -> Result:
        self.say("step 1: everything runs; the first digest goes out")
        self.digest_after(datetime.min.replace(tzinfo=UTC))
        self.say_who_leads()
        self.deliver_it_twice()
        self.kill_the_worker_in_mid_body()
        self.kill_the_leading_beat()
        self.kill_the_store_leader()
        self.change_the_sender()
        self.say("step 7: a lock is stuck, and an operator releases it by REST")
        release_a_stuck_lock(self.system, self.client, self.say)
        self.show_a_night()
        self.say("the end: the beats stop, and the open runs finish")
        for beat in BEATS:
            os.kill(self.system.processes[beat].pid, signal.SIGTERM)
        self.until(self.all_ended, "the open runs to end", BEATS)
        return self.result()

    # --- steps ---

    def deliver_it_twice(self) -> None:
        self.say("step 2: the broker delivers the message of the running digest a second time")
        occurrence, active = self.until(lambda: deliver_again(self.system, self.client), "a digest to run")

        def rejected() -> observe.Refusal | None:
            refusals = observe.refusals(self.client, job=JOB).items
            return next((refusal for refusal in refusals if refusal.task_id == active.task_id), None)

        second = self.until(rejected, "the second delivery to be rejected")
        self.rejected.add(second)
        self.say(f"        {title(occurrence)}: {second.why}")
        self.until(lambda: self.verdict(occurrence), f"{title(occurrence)} to end")

    def kill_the_worker_in_mid_body(self) -> None:
        self.say("step 3: kill -9 the worker that runs the digest, while it sends its e-mails")
        occurrence, active = self.until(self.half_sent, "a digest to be half sent")
        worker = self.system.name_of(active.pid)
        if worker not in WORKERS:
            raise DemoError(f"pid {active.pid} claims to run the digest and is none of our workers")
        self.kill(worker, f"it was running {title(occurrence)}")
        last = self.until(lambda: self.progress(occurrence), "its last checkpoint")
        self.say(f"        its last checkpoint is {last.checkpoint}, {last.text}")
        done = self.until(
            lambda: self.verdict(occurrence), f"{title(occurrence)} to be run by another worker"
        )
        with outbox.reading(self.system.folder / "outbox.sqlite") as tx:
            rest = [
                email.recipient for email in outbox.sent(tx, title(occurrence)) if email.attempt == done.n
            ]
        self.say(f"        {done.worker} resumed it as attempt {done.n}, and sent only to {', '.join(rest)}")
        self.restart_killed_process()

    def kill_the_leading_beat(self) -> None:
        self.say("step 4: kill -9 the leading beat")
        leader = self.until(self.leading_beat, "a beat to lead")
        killed_at = self.kill(leader, "it led the election")
        follower = self.until(
            lambda: beat if (beat := self.leading_beat()) not in (None, leader) else None,
            "the other beat to lead",
        )
        self.say(f"        {follower} leads {(datetime.now(UTC) - killed_at).total_seconds():.1f} s later")
        self.digest_after(killed_at)
        self.restart_killed_process()

    def kill_the_store_leader(self) -> None:
        self.say("step 5: kill -9 the store's leader")
        leader = self.until(self.store_leader, "the store to have a leader")
        killed_at = self.kill(leader, "it led the store")
        successor = self.until(self.store_leader, "another node to lead")
        self.say(f"        {successor} leads {(datetime.now(UTC) - killed_at).total_seconds():.1f} s later")
        self.digest_after(killed_at)
        self.restart_killed_process()

    def change_the_sender(self) -> None:
        self.say(f"step 6: change the e-mails' sender to {NEW_SENDER}, for all workers, without a restart")
        with closing(Config(JOB, client=self.client)) as config:
            config["sender"] = NEW_SENDER

        def seen() -> set[str] | None:
            with outbox.reading(self.system.folder / "outbox.sqlite") as tx:
                workers = outbox.workers_that_saw(tx, NEW_SENDER)
            return workers if workers == set(WORKERS) else None

        self.until(seen, "both workers to take up the new sender")
        self.say(f"        both workers have it. `jobguard config status {JOB}` lists their processes:")
        readers = Scope.group(JOB)
        for host, reader in await_readers(self.client, readers, timeout_s=_READERS_S).readers:
            self.say(f"          {host} pid {reader.pid}: {reader.state.replace('-', ' ')}")
        if dismissed := dismiss_silent(self.client, actor=Actor(by="demo", via="python", reason="killed")):
            self.say(f"        an operator dismisses {processes(dismissed)}, which step 3 has killed")
        self.until(lambda: observe.config_status(self.client, JOB).is_applied or None, "all readers' reports")
        self.digest_after(datetime.now(UTC))

    def show_a_night(self) -> None:
        self.say("step 8: meanwhile, three jobs were due at once, and each has waited for the one before")
        report = self.until(
            lambda: observe.runs(self.client, job=NIGHT[-1], verdict="ran").items or None, "a night"
        )
        due = report[0].nominal_time
        runs = [observe.run(self.client, observe.run_id(Occurrence(job, due))) for job in NIGHT]
        for run in runs:
            self.say(f"        {title(run.occurrence)} ran from {run.started_at:%T} to {run.finished_at:%T}")
        for first, later in pairwise(runs):
            if not (first.finished_at and later.started_at and first.finished_at <= later.started_at):
                raise DemoError(f"{later.job} has started before {first.job} had ended")

    # --- what the steps wait for ---

    def until[T](self, condition: Callable[[], T | None], what: str, absent: Sequence[str] = ()) -> T:
        """Call `condition` until it returns something, and return that. Errors of the store are ignored.

        Raises DemoError if that takes too long, or if a process that is not in `absent` has ended by itself.
        """
        deadline = time.monotonic() + STEP_TIMEOUT_S
        while time.monotonic() < deadline:
            self.system.require_all((*absent, *([self.killed] if self.killed else [])))
            with suppress(JobguardError):
                if (value := condition()) is not None:
                    return value
            time.sleep(0.1)
        raise DemoError(f"waited {STEP_TIMEOUT_S:.0f} s for {what}")

    def digest_after(self, moment: datetime) -> Done:
        """Wait until a digest that was due after `moment` has ended, and return its record."""
        done = self.until(
            lambda: next((done for done in self.verdicts() if done.nominal > moment), None),
            "a digest to go out",
        )
        self.say(f"        the digest continues: {title(done.occurrence)} {done.verdict}")
        return done

    def half_sent(self) -> tuple[Occurrence, Active] | None:
        for kv in self.client.prefix(self.keys.prefix("active", JOB)).kvs:
            occurrence = self.keys.occurrence(kv.key)
            if (last := self.progress(occurrence)) and (last.done or 0) < len(RECIPIENTS) - 1:
                return occurrence, decode(kv.value, Active)
        return None

    def progress(self, occurrence: Occurrence) -> observe.RunProgress | None:
        return observe.run(self.client, observe.run_id(occurrence)).progress

    def verdict(self, occurrence: Occurrence) -> Done | None:
        kv = self.client.get(self.keys.done(occurrence))
        return decode(kv.value, Done) if kv else None

    def verdicts(self) -> list[Done]:
        return [decode(kv.value, Done) for kv in self.client.prefix(self.keys.prefix("done", JOB)).kvs]

    def leading_beat(self) -> str | None:
        return leaders.leading_beat(self.system, self.client)

    def store_leader(self) -> str | None:
        return leaders.store_leader(self.system, self.client)

    def kill(self, name: str, why: str) -> datetime:
        pid = self.system.processes[name].pid
        self.system.kill(name)
        self.killed = name
        self.say(f"        killed {name} (pid {pid}): {why}")
        return datetime.now(UTC)

    def say_who_leads(self) -> None:
        self.say(self.until(lambda: leaders.who_leads(self.system, self.client), "a beat and a node to lead"))

    def restart_killed_process(self) -> None:
        assert self.killed is not None
        self.say_who_leads()
        self.system.launch(self.killed)
        self.say(f"        {self.killed} is started again")
        self.killed = None

    # --- the result ---

    def all_ended(self) -> bool | None:
        # `until` waits as long as this returns None.
        if any(self.system.processes[beat].runs() for beat in BEATS):
            return None
        return not self.client.prefix(self.keys.prefix("open", JOB)).kvs or None

    def result(self) -> Result:
        """Return the outcome of every run that was due, even if the store does not say how it ended."""
        dones = {done.occurrence: done for done in self.verdicts()}
        rejected = self.rejected | set(observe.refusals(self.client, job=JOB, limit=500).items)
        with outbox.reading(self.system.folder / "outbox.sqlite") as tx:
            emails = outbox.sent(tx)
        occurrences = self.due_since(min(dones).nominal)
        runs = [
            RunResult(
                occurrence=occurrence,
                done=dones.get(occurrence),
                attempts=[
                    decode(kv.value, Attempt) for kv in self.client.prefix(self.keys.attempts(occurrence)).kvs
                ],
                emails=[email for email in emails if email.occurrence == title(occurrence)],
                rejected=[refusal for refusal in rejected if refusal.nominal_time == occurrence.nominal],
            )
            for occurrence in occurrences
        ]
        faults = [f"{title(run.occurrence)}: {run.fault}" for run in runs if run.fault]
        known = {title(occurrence) for occurrence in occurrences}
        faults += [
            f"an e-mail of {email.occurrence}, which was never planned"
            for email in emails
            if email.occurrence not in known
        ]
        if not any(len(run.attempts) > 1 for run in runs):
            faults.append("no run needed a second attempt, so the demonstration did not test what it should")
        return Result(runs=runs, faults=faults)

    def due_since(self, first: datetime) -> list[Occurrence]:
        """Return all runs of the digest, from the one due at `first` to the last one that was planned."""
        kv = self.client.get(self.keys.cursor(JOB))
        if kv is None:
            raise DemoError("the store has no cursor for the digest")
        last = decode(kv.value, Cursor).nominal
        period = timedelta(seconds=self.system.period_seconds)
        return [Occurrence(JOB, first + period * n) for n in range((last - first) // period + 1)]


def deliver_again(system: DemoSystem, client: Client) -> tuple[Occurrence, Active] | None:
    """Send the running digest's message again, as the broker would after a lost acknowledgement.

    Returns that digest's run and claim, or None if no digest runs.
    """
    keys = Keys(client.namespace)
    for kv in client.prefix(keys.prefix("active", JOB)).kvs:
        occurrence = keys.occurrence(kv.key)
        active = decode(kv.value, Active)
        opened = client.get(keys.open(occurrence))
        if opened is not None:
            record = decode(opened.value, Open)
            ours = header(client.namespace, occurrence, active.n, record.overlap)
            with Celery("again", broker=system.broker, set_as_current=False) as app:
                app.send_task(record.task, task_id=active.task_id, headers={HEADER: ours})
            return occurrence, active
    return None


def table(result: Result) -> str:
    rows = [("run", "verdict", "attempts by", "tokens", "rejected", "e-mails")]
    for run in result.runs:
        ran = [f"{a.worker.partition('@')[0]}{f' ({a.outcome})' if a.outcome else ''}" for a in run.attempts]
        tokens = sorted({email.fencing_token for email in run.emails})
        rows.append(
            (
                title(run.occurrence),
                str(run.done.verdict) if run.done else "none",
                " then ".join(ran),
                ", ".join(map(str, tokens)),
                str(len(run.rejected) or ""),
                f"{len(run.emails)} of {len(RECIPIENTS)}",
            )
        )
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = "\n".join(
        "  ".join(f"{cell:{w}}" for cell, w in zip(row, widths, strict=True)).rstrip() for row in rows
    )
    if result.faults:
        return f"{lines}\n\nNOT once-only:\n" + "\n".join(f"  {fault}" for fault in result.faults)
    count = len(result.runs)
    emails = sum(len(run.emails) for run in result.runs)
    rejected = sum(len(run.rejected) for run in result.runs)
    return (
        f"{lines}\n\nOnce-only: {count} of {count} runs completed once, {emails} e-mails, none twice, none "
        f"missing; {rejected} more {'delivery was' if rejected == 1 else 'deliveries were'} rejected."
    )
