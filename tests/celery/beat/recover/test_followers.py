"""A run waits for the run of its own night, and is never forgotten. tests/simulation/owed/nights has more."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from jobguard import Client, observe, schedules
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.errors import ConfigurationError
from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.order import leading_time
from jobguard.jobs.policy import check_all
from jobguard.jobs.times import cron
from jobguard.observe.problems import Kind
from jobguard.operate import followers, manual_runs, warnings
from jobguard.runs import claim_endings
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Ground, Verdict
from jobguard.runs.recovery import DoNothing, End, RunFacts, decide
from jobguard.runs.state import RunState
from jobguard.runs.transaction_parts import Seen
from jobguard.runs.whereabouts import Workers
from tests.celery.stage import ANN, START, Stage, concerns, job, operators

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
MONDAY = START + HOUR
"""Billing is due then, and the invoices an hour later."""


def daily(name: str, fields: str, **policy: Any) -> ScheduledJob:
    return replace(job(name, **policy), times=cron(fields))


BILLING = daily("billing", "0 3 * * *")
INVOICES = daily("invoices", "0 4 * * *", after=["billing"])
REPORT = daily("report", "0 5 * * *", after=["invoices"])


@dataclass
class Night:
    """A beat, and a worker that ends each run at once. `verdicts` says how, if not with a success."""

    stage: Stage
    client: Client
    verdicts: dict[str, Verdict] = field(default_factory=dict)
    ran: list[str] = field(default_factory=list)

    def deploy(self, *jobs: ScheduledJob) -> None:
        self.leader = self.stage.term(*jobs, registered=self.stage.now)

    def until(self, moment: datetime) -> None:
        while True:
            for _ in range(3):
                self.leader.plan_due()
                self.stage.recover(self.leader)
                self._work()
            if self.stage.now >= moment:
                return
            self.stage.now = min(moment, self.leader.plan_due() or moment)

    def _work(self) -> None:
        for name in self.leader.definitions.planned:
            for run in (run for run in self.stage.open(name) if run.published):
                claimed = self.stage.claim((run.nominal - START) / timedelta(minutes=1), job=name)
                verdict = self.verdicts.pop(name, Verdict.RAN)
                done = run.ended(verdict, nonce="f", started=self.stage.now, finished=self.stage.now)
                how = {"token": claimed.token, "done": done, "attempt": self.stage.attempt(run)}
                claim_endings.finish(self.stage.keys, run.occurrence, **how).send(self.client)
                self.ran += [f"{name} {run.nominal:%d %H}"] * (verdict is Verdict.RAN)

    def again(self, name: str, due: datetime, **how: Any) -> Occurrence:
        return manual_runs.next_repeat(self.client, observe.run_id(Occurrence(name, due)), actor=ANN, **how)

    def problem(self, kind: Kind) -> observe.Concern:
        (found,) = (concern for concern in concerns(self.stage) if concern.kind is kind)
        return found


@pytest.fixture
def night(stage: Stage) -> Iterator[Night]:
    with (
        operators(stage) as client,
        patch.object(client, "store_time", lambda: stage.now),
        patch("jobguard.operate.manual_runs.store_time", lambda _: stage.now),
        patch("jobguard.operate.backfills.store_time", lambda _: stage.now),
        patch("jobguard.operate.controls.store_time", lambda _: stage.now),
    ):
        yield Night(stage, client)


@pytest.fixture
def failed(night: Night) -> Night:
    """Monday's billing has failed, and both followers have waited for hours."""
    night.deploy(BILLING, INVOICES, REPORT)
    night.verdicts["billing"] = Verdict.FAILED
    night.until(MONDAY + 5 * HOUR)
    return night


def test_a_later_success_releases_no_earlier_night_and_one_repeat_does(failed: Night) -> None:
    assert failed.problem(Kind.FAILED).followers == ["invoices", "report"]
    failed.until(MONDAY + DAY + 3 * HOUR)
    assert failed.ran == ["billing 25 03", "invoices 25 04", "report 25 05"]
    held_back = failed.problem(Kind.HELD_BACK)
    assert held_back.jobs == ["invoices", "report"]
    assert "runs again billing 2026-11-24T03:00:00Z" in held_back.fix
    failed.again("billing", MONDAY)
    failed.until(failed.stage.now)
    assert failed.ran[3:] == ["billing 24 03", "invoices 24 04", "report 24 05"]


def test_a_run_says_what_it_waits_for(failed: Night) -> None:
    (run,) = schedules.runs(failed.client, "invoices", verdict="waiting").items
    assert [(awaited.job, awaited.nominal_time) for awaited in run.after] == [("billing", MONDAY)]
    assert run.why == "Waiting for the success of billing of 2026-11-24 03:00:00 UTC."
    assert observe.upcoming_fires(failed.client, "invoices", 1)[0].note.startswith("after billing of ")


def test_a_person_lets_a_run_proceed_with_an_audit_entry(failed: Night) -> None:
    waiting = observe.run_id(Occurrence("invoices", MONDAY + HOUR))
    followers.proceed(failed.client, waiting, actor=ANN)
    failed.until(failed.stage.now)
    assert failed.ran == ["invoices 24 04", "report 24 05"]
    assert [(audit.action, audit.after) for audit in failed.stage.audits()] == [
        ("proceed", "without billing")
    ]
    with pytest.raises(observe.NotFound, match="is waiting for another job"):
        followers.proceed(failed.client, waiting, actor=ANN)


def test_after_a_trigger_no_repeat_is_advised(failed: Night) -> None:
    schedules.trigger(failed.client, "billing", actor=ANN)
    failed.until(failed.stage.now + HOUR)
    assert failed.ran == ["billing 24 08"]
    fix = failed.problem(Kind.HELD_BACK).fix
    assert "runs again" not in fix
    assert "runs proceed invoices 2026-11-24T04:00:00Z" in fix


def test_after_a_week_the_run_is_late_and_a_repeat_of_billing_names_its_followers(failed: Night) -> None:
    failed.until(MONDAY + 7 * DAY + 4 * HOUR)
    lates = [failed.stage.done(name)[0] for name in ("invoices", "report")]
    assert [(done.verdict, done.ground) for done in lates] == 2 * [(Verdict.LATE, Ground.AFTER)]
    assert lates[0].reason == "it has waited in vain for the run of billing due at 2026-11-24T03:00:00Z"
    assert "could not start in time (no success of billing)" in failed.problem(Kind.UNDONE_RUNS).text
    repeat = failed.again("billing", MONDAY)
    assert [warning.remedy for warning in warnings.of_repeat(failed.client, repeat)] == [
        "jobguard runs again invoices 2026-11-24T04:00:00Z",
        "jobguard runs again report 2026-11-24T05:00:00Z",
    ]
    failed.again("report", MONDAY + 2 * HOUR)
    failed.again("invoices", MONDAY + HOUR)
    failed.until(failed.stage.now)
    assert failed.ran[-3:] == ["billing 24 03", "invoices 24 04", "report 24 05"]


def test_a_fix_that_moves_billing_strands_no_run(failed: Night) -> None:
    failed.deploy(daily("billing", "30 3 * * *"), INVOICES, REPORT)
    failed.again("billing", MONDAY)
    failed.until(failed.stage.now)
    assert failed.ran == ["billing 24 03", "invoices 24 04", "report 24 05"]


@pytest.mark.parametrize("no_after", [False, True])
def test_a_backfill_waits_unless_told_otherwise(failed: Night, no_after: bool) -> None:
    window = "invoices", MONDAY, MONDAY + 2 * HOUR
    schedules.backfill(failed.client, *window, count=1, actor=ANN, no_after=no_after)
    failed.until(failed.stage.now)
    assert failed.ran[:1] == ["invoices 24 04"] * no_after


def test_a_pause_skips_the_waiting_run_and_its_follower_has_the_problem(failed: Night) -> None:
    schedules.pause(failed.client, "invoices", actor=ANN)
    failed.deploy(BILLING, INVOICES, REPORT)
    failed.until(failed.stage.now)
    assert [done.ground for done in failed.stage.done("invoices")] == [Ground.PAUSED]
    assert failed.problem(Kind.HELD_BACK).headline == "report cannot start without invoices"


@pytest.mark.parametrize("kept", [(INVOICES, REPORT), (BILLING,)], ids=["leader", "followers"])
def test_a_wait_is_reported_if_a_job_is_gone(failed: Night, kept: tuple[ScheduledJob, ...]) -> None:
    failed.deploy(*kept)
    failed.until(failed.stage.now)
    assert failed.problem(Kind.WITHOUT_JOB if BILLING in kept else Kind.HELD_BACK).urgent


def test_a_misspelt_leader_is_reported_and_releases_nothing(night: Night) -> None:
    night.deploy(BILLING, daily("invoices", "0 4 * * *", after="biling"))
    assert night.problem(Kind.UNFIT_LEADER).headline == "invoices cannot follow biling"
    night.until(MONDAY + 3 * HOUR)
    assert night.ran == ["billing 24 03"]
    assert night.problem(Kind.HELD_BACK).urgent


def test_a_leader_that_is_new_has_no_run_to_wait_for(night: Night) -> None:
    night.stage.now = MONDAY + HOUR / 2
    night.deploy(BILLING, INVOICES)
    night.until(MONDAY + 2 * HOUR)
    assert night.ran == ["invoices 24 04"]


def test_of_the_runs_that_wait_for_the_same_only_the_newest_stays(night: Night) -> None:
    night.deploy(BILLING, daily("invoices", "0 4-23 * * *", after=["billing"]), REPORT)
    night.verdicts["billing"] = Verdict.FAILED
    night.until(MONDAY + 5 * HOUR)
    assert {concern.kind for concern in concerns(night.stage) if concern.urgent} <= {
        Kind.FAILED,
        Kind.HELD_BACK,
        Kind.STOPPED,
    }
    night.again("billing", MONDAY)
    night.until(night.stage.now)
    assert night.ran == ["billing 24 03", "invoices 24 08", "report 24 05"]


def test_a_beat_that_does_not_know_the_wait_never_starts_the_run(failed: Night) -> None:
    (run,) = failed.stage.open("invoices")
    state = RunState(Seen(msgspec.structs.replace(run, after={}, awaits=[]), 1))
    for days in range(10):
        now = run.nominal + days * DAY + timedelta(seconds=30)
        facts = RunFacts(now=now, from_backup=False, busy=False, maybe_sent=False, workers=Workers.GUARDED)
        step = decide(state, facts)
        assert isinstance(step, DoNothing) or (isinstance(step, End) and step.verdict is Verdict.LATE)


@pytest.mark.parametrize(
    ("jobs", "said"),
    [
        ({"a": {"after": ["b"]}, "b": {"after": ["a"]}}, "wait for each other: (a after b|b after a) after"),
        ({"a": {"after": "a"}}, "a after a"),
        ({"*": {"after": ["a"]}}, "cannot apply to all jobs"),
        ({"*": {"no_quorum": "run-unguarded"}, "a": {"after": ["b"]}}, "cannot run without the store"),
        ({"a": {"after": [1]}}, "a list of jobs is needed"),
    ],
)
def test_an_order_that_cannot_work_is_refused(jobs: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigurationError, match=said):
        check_all(jobs)


@pytest.mark.parametrize(
    ("leader", "follower", "due", "awaited"),
    [
        # The 25th of July 2027 is a Sunday.
        ("0 23 25 * * next", "0 1 26 * *", "26 01", "26 23"),
        ("0 2 25 * *", "0 3 25 * * previous", "23 03", "25 02"),
        ("0 2 * * *", "0 3 25 * * previous", "23 03", "23 02"),
        ("0 2 * * * skip", "0 3 * * *", "25 03", "23 02"),
        ("0 2 * * * previous", "0 3 * * * previous", "23 03", "23 02"),
    ],
)
def test_a_calendar_does_not_give_a_follower_last_months_leader(
    leader: str, follower: str, due: str, awaited: str
) -> None:
    def times(text: str) -> Any:
        *fields, otherwise = [*text.split(), ""][:6]
        plain = cron(" ".join(fields))
        return plain.on_business_days(BusinessDays(otherwise)) if otherwise else plain

    found = leading_time(
        times(leader), times(follower), datetime(2027, 7, *map(int, due.split()), tzinfo=UTC)
    )
    assert f"{found:%m %d %H}" == f"07 {awaited}"


def test_runs_are_listed_in_python_with_the_filters_of_the_command(failed: Night) -> None:
    client = failed.client
    assert [run.job for run in schedules.runs(client, verdict=["failed"], since=MONDAY).items] == ["billing"]
    assert schedules.runs(client, "billing", until=MONDAY).items == []
    with pytest.raises(observe.NotFound, match="did you mean 'billing'"):
        schedules.runs(client, "biling")
    with pytest.raises(ConfigurationError, match="did you mean 'failed'"):
        schedules.runs(client, verdict="faild")
    with pytest.raises(ConfigurationError, match="with a time zone"):
        schedules.runs(client, since=MONDAY.replace(tzinfo=None))
