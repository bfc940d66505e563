"""An open run is finished with the task, arguments and policies that it began with."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import msgspec
import pytest
from celery import Celery, beat
from celery.schedules import BaseSchedule, crontab

from jobguard import schedules
from jobguard.body.checkpoints import StoredProgress
from jobguard.celery.at import at
from jobguard.celery.beat.plan.planner import Planner
from jobguard.celery.beat.schedule.definitions import Definitions
from jobguard.celery.beat.schedule.entries import job_of
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.schedule.original_jobs import OTHER_CALL
from jobguard.celery.beat.send.allowed_tasks import AllowedTasks
from jobguard.celery.beat.send.sending import SendResult, Sent
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import prefix_end
from jobguard.jobs.policy import policy_of
from jobguard.jobs.rows import Row
from jobguard.observe import run_id
from jobguard.operate.manual_runs import CannotResume, run_again
from jobguard.runs import claim_endings, claims
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Attempt, Open, Verdict
from jobguard.runs.records.schedule import MESSAGE_BYTES_MAX, Unsent
from jobguard.runs.whereabouts import Workers
from jobguard.schedules import Actor, Definition
from tests.celery.stage import START, Stage, operators

ANN = Actor(by="ann", via="test", reason="a new issue")
APP = Celery(set_as_current=False)
DECEMBER = Definition(task="mail", cron="0 3 1 7 *", args=["december"])


def entry(*args: Any, name: str = "work", task: str = "mail", times: Any = 1e9, **more: Any) -> ScheduledJob:
    policy = policy_of({name: more.pop("policy", {})}, name)
    return job_of(
        APP, name, beat.ScheduleEntry(name, task, schedule=times, args=args, app=APP, **more), policy
    )


@dataclass
class Project:
    """Deploys, and a worker whose task stores a checkpoint."""

    stage: Stage
    sent: list[ScheduledJob] = field(default_factory=list)
    version: int = 0
    leader: Planner = field(init=False)

    def __post_init__(self) -> None:
        self.operator = operators(self.stage)

    def deploy(self, *jobs: ScheduledJob) -> None:
        self.version += 1
        self.stage.now = datetime.now(UTC)
        self.leader = self.stage.term(entry(name="other"), *jobs, version=self.version)
        self.leader.dispatcher.publish = self._publish

    def _publish(self, _: Open, job: ScheduledJob) -> SendResult:
        self.sent.append(job)
        return SendResult(Sent.YES)

    def trigger(self) -> Occurrence:
        return schedules.trigger(self.operator, "work", actor=ANN)

    def change(self, *args: Any) -> None:
        schedules.change(self.operator, "work", msgspec.structs.replace(DECEMBER, args=list(args)), actor=ANN)

    def recover(self, later_s: float = 2) -> list[tuple[Any, ...]]:
        """Return the task and the arguments of each message that the leader sends."""
        self.sent.clear()
        self.stage.now = datetime.now(UTC) + timedelta(seconds=later_s)
        self.stage.recover(self.leader)
        calls = (job.stored or job.definition(self.stage.now, 0) for job in self.sent)
        return [(each.task, *each.args) for each in calls]

    def work(self, run: Occurrence, n: int = 1, *, fails: bool = False) -> None:
        """Claim an attempt, store a checkpoint, and die or fail."""
        client, keys = self.stage.client, self.stage.keys
        attempt = Attempt(n=n, r=0, host="h", pid=1, nonce=f"n{n}", since=self.stage.now)
        claim = claims.claim(keys, run, attempt, lease=0, overlap="allow").send(client)
        assert isinstance(claim, claims.Claimed)
        where: dict[str, Any] = {"client": client, "keys": keys, "run": run, "claim": keys.active(run)}
        progress = StoredProgress(
            **where, token=claim.token, check=lambda: None, lost=n - 1, opened=claim.open.create_revision
        )
        progress.last_checkpoint()
        progress.checkpoint(n, None, None)
        if fails:
            done = claim.open.record.ended(Verdict.FAILED, nonce="f", finished=self.stage.now)
            claim_endings.finish(keys, run, token=claim.token, done=done).send(client)
        client.delete(keys.active(run))

    def delete(self, part: str) -> None:
        prefix = self.stage.keys.prefix(part)
        self.stage.client.delete(prefix, prefix_end(prefix))

    def copies(self) -> int:
        return len(self.stage.client.prefix(self.stage.keys.prefix("former")).kvs)


@pytest.fixture
def project(stage: Stage) -> Project:
    return Project(stage)


class Sunrise(BaseSchedule):  # type: ignore[misc]
    def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
        return False, 3600.0


DEPLOYS = {
    "other arguments": [entry("january")],
    "another task": [entry("december", task="print")],
    "no reruns": [entry("december", policy={"on_lost": "fail"})],
    "arguments that are not JSON": [entry(Decimal(1))],
    "renamed": [entry("december", name="newsletter")],
    "deleted": [],
}


@pytest.mark.parametrize("times", [1e9, Sunrise(app=APP)], ids=["interval", "times in the code"])
@pytest.mark.parametrize("jobs", DEPLOYS.values(), ids=DEPLOYS)
def test_a_run_resumes_as_it_began_after_a_deploy(
    project: Project, jobs: list[ScheduledJob], times: Any
) -> None:
    project.deploy(entry("december", times=times))
    project.work(project.trigger())
    project.deploy(*jobs)
    project.delete("audit")
    assert project.recover() == [("mail", "december")]


EDITS: dict[str, Callable[[Project], object]] = {
    "changed": lambda project: project.change("january"),
    "changed twice": lambda project: [project.change(each) for each in ("january", "february")],
    "removed": lambda project: schedules.remove(project.operator, "work", actor=ANN),
    "removed, and then in the code": lambda project: (
        schedules.remove(project.operator, "work", actor=ANN),
        project.deploy(entry("january")),
    ),
}


@pytest.mark.parametrize("lacking", ["audit", "former"], ids=["today", "by an older release"])
@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_a_run_resumes_as_it_began_after_an_edit(
    project: Project, edit: Callable[[Project], object], lacking: str
) -> None:
    schedules.add(project.operator, "work", DECEMBER, actor=ANN)
    project.work(project.trigger())
    edit(project)
    project.delete(lacking)
    project.deploy()
    assert project.recover() == [("mail", "december")]


def test_runs_of_one_job_each_keep_their_own_arguments(project: Project) -> None:
    for month in ("december", "january", "february"):
        project.deploy(entry(month))
        project.trigger()
    assert project.recover() == [("mail", "december"), ("mail", "january"), ("mail", "february")]


def test_a_lost_message_of_a_deleted_entry_is_sent_again(project: Project) -> None:
    project.deploy(entry("december", options={"queue": "mail"}))
    project.trigger()
    project.recover()
    project.deploy()
    assert project.recover(later_s=60) == []
    assert [job and job.options for job in project.stage.fleet.jobs_asked_about] == [{"queue": "mail"}]
    project.stage.fleet.state = Workers.GUARDED
    assert project.recover(later_s=60) == [("mail", "december")]


def test_a_run_waits_until_the_leader_has_read_the_change_before_it(project: Project) -> None:
    schedules.add(project.operator, "work", DECEMBER, actor=ANN)
    project.deploy()
    project.change("january")
    project.trigger()
    assert project.recover() == []
    project.leader.reload_jobs("work")
    assert project.recover() == [("mail", "january")]


def test_a_run_follows_its_job_to_another_queue(project: Project) -> None:
    project.deploy(entry(options={"queue": "old", "priority": 3, "headers": {"tenant": "a"}}))
    project.work(project.trigger())
    project.deploy(entry(options={"queue": "new", "headers": {"tenant": "b"}}))
    project.recover()
    assert [job.options for job in project.sent] == [{"queue": "new", "headers": {"tenant": "a"}}]


def test_a_copy_is_kept_only_while_a_run_needs_it(project: Project) -> None:
    project.deploy(entry("november"))
    project.deploy(entry("december"))
    assert project.copies() == 0
    run = project.trigger()
    project.stage.client.put(project.stage.keys.key("former", "not ours"), "")
    for month in ("january", "february"):
        project.deploy(entry(month))
    project.recover()
    assert project.copies() == 1 + 1
    project.work(run, fails=True)
    project.trigger()
    project.recover(later_s=100)
    assert project.copies() == 1


def test_a_copy_is_not_trusted_more_than_the_store(project: Project) -> None:
    project.deploy(entry("december"))
    project.work(project.trigger())
    project.deploy(entry("january"))
    project.recover()
    (job,), code = project.sent, project.leader.definitions.code
    assert "does not allow the task 'mail'" in AllowedTasks(["other"]).refusal(job, code)
    assert not AllowedTasks(["mail"]).refusal(job, code)


# --- arguments that the store does not have ---

LARGE = "x" * MESSAGE_BYTES_MAX


@pytest.mark.parametrize(
    "more", [Decimal(1), {"b", "a"}, object(), LARGE], ids=lambda each: type(each).__name__
)
def test_a_run_resumes_with_unstored_arguments_only_if_they_are_the_same(project: Project, more: Any) -> None:
    project.deploy(entry("december", more))
    run = project.trigger()
    project.work(run)
    project.deploy(entry("december", more, times=2e9))
    project.recover()
    assert [job.stored for job in project.sent] == [None]
    project.work(run, 2)
    project.deploy(entry("january", more))
    assert project.recover() == []
    assert [(each.verdict, each.error) for each in project.stage.done()] == [(Verdict.FAILED, OTHER_CALL)]
    assert not any(
        b"december" in kv.value for kv in project.stage.client.prefix(project.stage.keys.prefix()).kvs
    )


def test_a_run_that_has_not_started_takes_the_new_arguments_if_the_old_are_gone(project: Project) -> None:
    project.deploy(entry(Decimal(1)))
    project.trigger()
    project.deploy(entry("january"))
    assert project.recover() == [("mail", "january")]


def test_a_run_with_unstored_arguments_waits_for_its_entry_to_come_back(project: Project) -> None:
    project.deploy(entry(Decimal(1)))
    project.work(project.trigger())
    project.deploy()
    assert project.recover() == []
    project.deploy(entry(Decimal(1)))
    assert project.recover() == [("mail",)]


@pytest.mark.slow
def test_a_schedule_at_the_limit_can_be_changed_and_removed_while_it_runs(project: Project) -> None:
    quotes = '"' * (MESSAGE_BYTES_MAX // 2 - 10)  # the audit log needs twice the room for these
    schedules.add(project.operator, "work", msgspec.structs.replace(DECEMBER, args=[quotes]), actor=ANN)
    project.trigger()
    project.change(quotes + "2")
    schedules.remove(project.operator, "work", actor=ANN)
    project.deploy()
    assert project.recover() == [("mail", quotes)]


@pytest.mark.slow
def test_a_larger_schedule_is_refused_only_if_the_store_would_reject_it(project: Project) -> None:
    schedules.add(project.operator, "work", msgspec.structs.replace(DECEMBER, args=[LARGE * 3]), actor=ANN)
    project.trigger()
    with pytest.raises(ConfigurationError, match="keep it below 250,000 bytes"):
        project.change(LARGE * 3, 2)
    project.change("small")
    project.deploy()
    assert project.recover() == [("mail", LARGE * 3)]


def test_a_job_that_the_store_rejects_is_reported_and_harms_no_other(project: Project) -> None:
    project.deploy(entry(name="x" * 400_000), entry(task="x" * 900_000))
    assert set(project.leader.definitions.jobs) == {"other"}
    unsent = Unsent.of(project.leader.definitions.left_out)
    assert list(unsent.reasons) == ["work", "x" * 1000]
    assert all("the store rejects its definition" in why for why in unsent.reasons.values())


# --- a renamed row ---

DUE = START + timedelta(minutes=1)
ROWS = {
    "nightly": (crontab(1, 2, app=APP), Row(id="7", last_run=DUE - timedelta(days=1))),
    "first run": (86400, Row(id="7", start=DUE, changed=START)),
    "one-off": (at(DUE), Row(id="7", once=True, changed=START)),
}


@pytest.mark.parametrize("planned", [True, False], ids=["after it was planned", "while no beat led"])
@pytest.mark.parametrize("after_s", [1, 30])
@pytest.mark.parametrize(("times", "row"), ROWS.values(), ids=ROWS)
def test_a_row_that_is_renamed_when_it_is_due_runs_once(
    stage: Stage, times: Any, row: Row, after_s: int, planned: bool
) -> None:
    def lead(name: str) -> Planner:
        return stage.term(replace(entry(name=name, times=times), row=row, source="rows"), source="rows")

    leader = lead("old")
    stage.at(60 + after_s)
    if planned:
        leader.plan_due()
    for later_s in (0, 5):
        leader = lead("new")
        stage.at(60 + after_s + later_s)
        leader.plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]


@pytest.mark.parametrize(("times", "row"), ROWS.values(), ids=ROWS)
@pytest.mark.parametrize("steps", [["install"], ["_withdraw", "_finish"]], ids=["new name", "old name"])
def test_a_leader_that_dies_in_the_middle_of_a_rename_repeats_no_run(
    stage: Stage, times: Any, row: Row, steps: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def lead(name: str) -> Planner:
        return stage.term(replace(entry(name=name, times=times), row=row, source="rows"), source="rows")

    leader = lead("old")
    stage.at(61)
    leader.plan_due()
    with monkeypatch.context() as patch:
        for step in steps:
            patch.setattr(Definitions, step, lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            lead("new")
    stage.at(70)
    leader = lead("new")
    stage.at(75)
    leader.plan_due()
    assert stage.sent == [("02:01:00", 1, 0)]


# --- runs again ---


def test_an_ended_run_resumes_only_with_the_arguments_of_its_checkpoint(project: Project) -> None:
    project.deploy(entry("december"))
    run = project.trigger()
    project.deploy(entry("january"))  # before its first checkpoint
    project.work(run, fails=True)
    project.recover()
    with pytest.raises(CannotResume, match="have changed"):
        run_again(project.operator, run_id(run), actor=ANN)
    project.deploy(entry("december", times=2e9))
    repeat = run_again(project.operator, run_id(run), actor=ANN)
    assert repeat
    assert project.stage.client.get(project.stage.keys.checkpoint(repeat))


def test_a_repeat_waits_for_the_run_that_is_in_progress(project: Project) -> None:
    project.deploy(entry("december"))
    project.work(failed := project.trigger(), fails=True)
    client, keys, later = project.stage.client, project.stage.keys, project.trigger()
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="later", since=project.stage.now)
    claim = claims.claim(keys, later, attempt, lease=0, overlap="skip").send(client)
    assert isinstance(claim, claims.Claimed)
    assert run_again(project.operator, run_id(failed), actor=ANN)
    assert project.recover() == [], "a worker would skip it"
    done = claim.open.record.ended(Verdict.RAN, nonce="later", finished=project.stage.now)
    claim_endings.finish(keys, later, token=claim.token, done=done).send(client)
    assert project.recover() == [("mail", "december")]


def test_an_ended_run_can_only_start_over_if_its_arguments_are_unknown(project: Project) -> None:
    project.deploy(entry("december"))
    project.work(run := project.trigger(), fails=True)
    project.deploy(entry("january"))
    project.delete("audit")
    with pytest.raises(CannotResume, match="may have changed"):
        run_again(project.operator, run_id(run), actor=ANN)
    repeat = run_again(project.operator, run_id(run), actor=ANN, start_over=True)
    assert repeat
    assert not project.stage.client.get(project.stage.keys.checkpoint(repeat))
    assert project.recover() == [("mail", "january")]
