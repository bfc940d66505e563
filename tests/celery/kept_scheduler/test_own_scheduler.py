"""A scheduler that a project wrote itself stays the source of the schedule, and the way messages leave."""

from collections.abc import Callable
from datetime import timedelta

import celery.beat
import pytest
from redbeat import RedBeatScheduler

from jobguard import observe
from jobguard.celery.beat import Scheduler
from jobguard.celery.kept_scheduler.any_scheduler import overrides
from jobguard.celery.kept_scheduler.choose import is_kept
from jobguard.errors import ConfigurationError
from jobguard.runs import recovery, state
from jobguard.runs.records.run import Verdict
from jobguard.runs.transaction_parts import notify_callers
from jobguard.runs.whereabouts import Workers
from tests.celery.kept_scheduler.conftest import Project
from tests.harness.workers import until

Make = Callable[..., Project]
MODULE = "tests.celery.kept_scheduler.projects.own_scheduler"


class AddsToTick(celery.beat.PersistentScheduler):
    def tick(self):
        return super().tick()


class CopiesTick(celery.beat.Scheduler):
    def tick(self):
        self.populate_heap()


class OwnLoop(celery.beat.Scheduler):
    def tick(self):
        for entry in self.schedule.values():
            self.apply_async(entry)


class AddsToOwnLoop(OwnLoop):
    def tick(self):
        return super().tick()


def test_celerys_default_and_redbeat_are_replaced_and_others_are_kept() -> None:
    replaced = (celery.beat.Scheduler, celery.beat.PersistentScheduler, RedBeatScheduler, Scheduler)
    assert [is_kept(each) for each in (*replaced, AddsToTick, CopiesTick)] == [False] * 4 + [True] * 2


@pytest.mark.parametrize("kind", [OwnLoop, AddsToOwnLoop, type("Mine", (RedBeatScheduler,), {}), dict, print])
def test_a_scheduler_whose_sending_cannot_be_stopped_is_refused(kind: type) -> None:
    with pytest.raises(ConfigurationError, match="is not supported"):
        is_kept(kind)


@pytest.mark.slow
def test_beat_and_doctor_say_that_a_scheduler_cannot_be_served(project: Make) -> None:
    shop = project("own_scheduler", CELERY_BEAT_SCHEDULER=f"{MODULE}:LoopingScheduler")
    shop.sql("INSERT INTO jobs (name) VALUES ('work')")
    beat = shop.beat()
    assert beat.process.wait(60) == 1
    assert "LoopingScheduler.tick sends jobs without Celery's own tick" in beat.log
    assert "Traceback" not in beat.log
    assert not shop.journal("ticket")
    code, said = shop.command("doctor")
    assert (code, "is not supported" in said) == (1, True)


@pytest.mark.slow
def test_its_table_its_tick_and_its_receivers_keep_working(project: Make) -> None:
    shop = project("own_scheduler")
    shop.worker()
    beats = [shop.leading_beat(), shop.beat()]
    assert until(lambda: shop.concern("empty"), "status says that there are no jobs").urgent is False
    until(lambda: "the schedule has no jobs" in beats[0].log, "the leader's log says so, too")

    shop.sql("INSERT INTO jobs (name) VALUES ('work')", "INSERT INTO jobs (name, enabled) VALUES ('off', 0)")
    shop.wait_for_runs("work", 2)
    assert {name: each.source for name, each in shop.stored().items()} == {"work": f"{MODULE}.TableScheduler"}

    shop.sql("UPDATE jobs SET enabled = 0")
    until(lambda: shop.stored()["work"].disabled and not shop.beats.opened(), "the job is disabled")
    counts = [(len(shop.journal("ticket")),), (0,)]
    until(lambda: shop.sql("SELECT runs FROM jobs") == counts, "each message is counted")
    for beat in beats:
        until((shop.bench.directory / f"alive-{beat.process.pid}").exists, "each beat calls its own tick")
    assert shop.journal("scheduler") == [{"scheduler": "TableScheduler"}] * 2


@pytest.mark.slow
def test_a_run_is_not_sent_twice_because_that_would_write_a_second_ticket(project: Make) -> None:
    shop = project("own_scheduler")
    shop.sql("INSERT INTO jobs (name) VALUES ('work')")
    shop.leading_beat()
    first = shop.beats.wait_for_messages(1)[0]
    record = until(lambda: (each := shop.beats.opened()[first.occurrence]).published and each, "it is noted")

    assert record.task_id == first.task_id == shop.journal("ticket")[0]["ticket"]
    assert first.header.own_call  # a worker that cannot start it puts the same message back
    asked = state.reads(shop.bench.keys, first.occurrence, 1, 0)
    step = recovery.decide(
        state.state_of(shop.client.txn(success=asked)),
        recovery.RunFacts(
            from_backup=False,
            busy=False,
            maybe_sent=True,
            workers=Workers.GUARDED,  # none has the message
            now=record.nominal + timedelta(minutes=20),
        ),
    )
    assert isinstance(step, recovery.DoNothing)
    assert not notify_callers(
        shop.bench.keys, record, "lost", record.nominal
    )  # the ticket is not ours to change


@pytest.mark.slow
def test_runs_without_our_header_end_as_unclaimed_and_doctor_says_why(project: Make) -> None:
    shop = project("own_scheduler")
    shop.sql("INSERT INTO jobs (name, how) VALUES ('wrapped', 'wrapped'), ('silent', 'nothing')")
    shop.worker()
    shop.beat()
    until(lambda: shop.bodies("wrapped") and shop.verdicts("wrapped") and shop.verdicts("silent"), "both end")

    assert {each.verdict for job in ("wrapped", "silent") for each in shop.verdicts(job)} == {
        Verdict.UNCLAIMED
    }
    assert "All is well" not in observe.status(shop.client).summary
    said = " ".join(shop.command("doctor")[1].split())
    assert "sent shop.wrapper instead of shop.work, so the message has no jobguard header" in said
    assert "TableScheduler sent no message" in said


@pytest.mark.slow
def test_a_slow_sending_is_not_repeated(project: Make) -> None:
    shop = project("own_scheduler")
    shop.sql("INSERT INTO jobs (name, how) VALUES ('work', 'slow')")
    beat = shop.leading_beat()
    until(lambda: "has not sent work yet" in beat.log, "the planner has stopped waiting")
    until(lambda: Verdict.UNCLAIMED in {each.verdict for each in shop.verdicts("work")}, "the run has ended")
    assert len(shop.journal("ticket")) == 1


@pytest.mark.slow
def test_a_sync_that_fails_half_way_withdraws_no_job(project: Make) -> None:
    shop = project("own_scheduler", CELERY_BEAT_SCHEDULER=f"{MODULE}:LoadingScheduler")
    shop.sql("INSERT INTO jobs (name) VALUES ('work')")
    shop.leading_beat()
    until(shop.stored, "the job is planned")
    shop.sql("ALTER TABLE jobs RENAME TO gone")
    assert "no such table" in until(lambda: shop.concern("unreadable"), "status says so").text
    assert set(shop.stored()) == {"work"}


def test_a_method_that_a_tracer_has_wrapped_is_no_override() -> None:
    class Traced:
        def __get__(self, instance, owner):
            return lambda: None

    stock = type("Stock", (), {"apply_entry": Traced()})
    assert not overrides(type("Mine", (stock,), {}), stock, "apply_entry")


@pytest.mark.slow
def test_an_entry_that_is_sent_once_for_each_tenant_serves_every_tenant(project: Make) -> None:
    shop = project("own_scheduler")
    shop.sql("INSERT INTO jobs (name, how) VALUES ('work', 'tenants')")
    shop.worker()
    shop.beat()
    shop.wait_for_runs("work", 2)
    shop.sql("DELETE FROM jobs")
    until(lambda: not shop.stored() and not shop.beats.opened(), "the job is withdrawn")
    wanted = [shop.ran("work")] * 3
    until(lambda: [len(shop.bodies(f"work{tenant}")) for tenant in "abc"] == wanted, "each tenant was served")
    assert not shop.concern("sent twice")


@pytest.mark.slow
def test_beats_with_different_schedulers_are_reported(project: Make) -> None:
    shop = project("own_scheduler")
    shop.leading_beat()
    shop.beat(CELERY_BEAT_SCHEDULER="celery.beat:PersistentScheduler")
    concern = until(lambda: shop.concern("different schedulers"), "status says so")
    assert concern.urgent
    assert "TableScheduler, and a standby from beat_schedule" in concern.text
