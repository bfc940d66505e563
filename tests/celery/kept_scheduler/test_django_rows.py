"""The rows of django-celery-beat are the schedule, while the application changes them."""

import json
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from jobguard import observe, schedules
from jobguard.celery.beat.schedule.original_jobs import OTHER_CALL
from jobguard.errors import ConfigurationError
from jobguard.operate.audited import Actor
from jobguard.runs import claims
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Attempt, Verdict
from tests.celery.kept_scheduler.conftest import Project
from tests.harness.workers import until

pytestmark = pytest.mark.slow

Make = Callable[..., Project]
ACTOR = Actor(by="test", via="cli", reason="to see")
TABLE = "django_celery_beat_periodictask"


def test_rows_that_are_added_edited_disabled_and_deleted_take_effect(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('stays', every=3600)")
    shop.worker()
    shop.leading_beat()

    shop.django("add('work', every=1)")
    shop.wait_for_runs("work")
    shop.django("""row('work').update(kwargs='{"size": 2}')""")  # this sends no signal
    until(lambda: shop.bodies("work")[-1]["kwargs"] == {"size": 2}, "a run has the new arguments")
    shop.django("IntervalSchedule.objects.filter(every=1).update(every=2)")
    until(lambda: shop.stored()["work"].text.startswith("every 2 s"), "the job has the new interval")
    shop.django("row('work').update(description='Does\\nthe work.')")
    until(lambda: shop.stored()["work"].about.description == "Does the work.", "the job has the description")

    shop.django("row('work').update(enabled=False)")
    until(lambda: observe.schedule(shop.client, "work").disabled, "the job is shown as disabled")
    assert observe.schedule(shop.client, "work").due_next is None
    shop.django("row('work').update(enabled=True)")
    shop.wait_for_runs("work")
    shop.django("row('work').delete()")
    until(lambda: set(shop.stored()) == {"stays"}, "the job is withdrawn")
    assert Verdict.MISSED not in {each.verdict for each in shop.verdicts("work")}


def test_a_failing_row_that_is_disabled_stays_in_sight_under_the_next_leader(project: Make) -> None:
    shop = project("with_django")
    shop.django("""add('work', every=1, kwargs='{"fail": true}'), add('stays', every=3600)""")
    shop.worker()
    first = shop.leading_beat()
    until(lambda: shop.concern("failed"), "it fails")
    shop.django("row('work').update(enabled=False)")
    until(lambda: shop.stored()["work"].disabled and not shop.beats.opened(), "it is disabled")
    first.stop()
    runs = len(shop.verdicts("work"))
    shop.leading_beat()
    assert re.search(r"work +disabled +\S+ failed", shop.command("jobs")[1])
    assert (shop.concern("failed"), len(shop.verdicts("work"))) == (None, runs)
    shop.django("row('work').delete()")
    until(lambda: set(shop.stored()) == {"stays"}, "the job is withdrawn")


def test_only_the_first_leader_catches_up_what_a_row_has_missed(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('overdue', every=3600, last_run_at=after(-5000))")
    shop.worker()
    shop.leading_beat()
    until(lambda: shop.django("row('overdue').get().total_run_count"), "the run is counted")

    shop.django("row('overdue').update(name='renamed', last_run_at=after(-5000))")  # as after a pause
    until(lambda: "renamed" in shop.stored(), "it is planned under its new name")
    assert shop.stored()["renamed"].since > datetime.now(UTC) - timedelta(seconds=1000)


def test_a_run_is_counted_in_its_renamed_row(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('old', every=86400, start_time=after(0))")
    shop.leading_beat()
    shop.beats.wait_for_messages(1)
    shop.django("row('old').update(name='renamed')")
    until(lambda: set(shop.stored()) == {"renamed"}, "it is planned under its new name")
    shop.worker()
    until(lambda: shop.django("row('renamed').get().total_run_count"), "the run is counted")
    assert [run.job for run in observe.runs(shop.client).items] == ["old"]


def test_a_beat_that_stops_counts_the_runs_that_have_not_ended(project: Make) -> None:
    """Otherwise the stock beat sends them again, if jobguard is being switched off."""
    shop = project("with_django")
    shop.django("add('nightly', every=86400, start_time=after(0))")
    beat = shop.leading_beat()
    shop.beats.wait_for_messages(1)
    assert shop.django("row('nightly').get().total_run_count") == 0
    beat.stop()
    assert shop.django("row('nightly').get().total_run_count") == 1

    shop.leading_beat()
    shop.worker()
    (run,) = until(lambda: shop.verdicts("nightly"), "the next leader sees it through")
    assert (run.verdict, shop.django("row('nightly').get().total_run_count")) == (Verdict.RAN, 1)


@pytest.mark.parametrize("stopping", ["the former leader", "its successor"])
def test_after_a_takeover_either_beat_counts_an_open_run_when_it_stops(project: Make, stopping: str) -> None:
    shop = project("with_django")
    shop.django("add('nightly', every=86400, start_time=after(0))")
    first = shop.leading_beat()
    shop.beats.wait_for_messages(1)
    until(lambda: all(each.published for each in shop.beats.opened().values()), "the store knows it was sent")
    second = shop.beat()
    until(lambda: observe.leaders(shop.client).items[0].standing_by, "the second beat stands by")
    shop.client.revoke(int(observe.leaders(shop.client).items[0].lease_id, 16))
    until(lambda: second.leads and observe.leaders(shop.client).items[0].standing_by, "they have swapped")
    shop.django("add('once', at=after(0))")
    until(lambda: not shop.django("row('once').get().enabled"), "the successor has begun to count")
    assert shop.django("row('nightly').get().total_run_count") == 0

    killed, stopped = (second, first) if stopping == "the former leader" else (first, second)
    killed.kill()
    stopped.stop()
    assert shop.django("row('nightly').get().total_run_count") == 1


def test_each_kind_of_row_gets_its_times_and_its_message(project: Make) -> None:
    shop = project("with_django")
    for row in (
        "'zoned', cron=dict(minute='30', hour='2', timezone='America/New_York')",
        "'rhythm', every=86400, last_run_at=after(-100)",
        "'later', every=60, start_time='2099-01-01T00:00:07Z', expires='2099-02-01T00:00:00Z'",
        "'clocked', at=after(0).replace(2099, 1, 1, 0, 0, 0, 0)",
        "'sunset', solar=SolarSchedule.objects.create(event='sunset', latitude=52, longitude=13)",
        """'routed', at=after(0), queue='mail', priority=0, headers='{"x": 1}', expire_seconds=900""",
    ):
        shop.django(f"add({row})")
    mute = {"LOGGING": {"version": 1, "disable_existing_loggers": True}}  # our log must survive it
    shop.leading_beat(TEST_DJANGO=json.dumps(mute))

    def due(job: str) -> datetime | None:
        return observe.schedule(shop.client, job).due_next

    last = datetime.fromisoformat(shop.django("row('rhythm').get().last_run_at"))
    assert shop.stored()["zoned"].text == "30 2 * * * America/New_York dst=once"
    assert due("rhythm") == last.replace(microsecond=0) + timedelta(days=1)
    assert due("later") == datetime(2099, 1, 1, 0, 0, 7, tzinfo=UTC)
    assert observe.schedule(shop.client, "later").until == datetime(2099, 2, 1, tzinfo=UTC)
    assert due("clocked") == datetime(2099, 1, 1, tzinfo=UTC)
    assert "sunset" in shop.stored()["sunset"].text
    (message,) = until(lambda: shop.beats.messages("mail"), "the message is in its queue")
    assert (message.headers["x"], message.headers["periodic_task_name"]) == (1, "routed")
    assert message.headers["expires"]
    assert shop.stored()["routed"].options["priority"] == 0


def test_without_tz_aware_a_crontab_counts_in_the_zone_of_the_app(project: Make) -> None:
    shop = project(
        "with_django",
        TEST_DJANGO={"USE_TZ": False, "TIME_ZONE": "Asia/Shanghai", "DJANGO_CELERY_BEAT_TZ_AWARE": False},
        TEST_SETTINGS={"timezone": "Asia/Shanghai", "enable_utc": False},
    )
    shop.django("add('nightly', cron=dict(minute='0', hour='2', timezone='UTC')), add('work', every=1)")
    shop.worker()
    shop.leading_beat()
    assert shop.stored()["nightly"].text == "0 2 * * * Asia/Shanghai dst=once"
    last = until(lambda: shop.django("row('work').get().last_run_at"), "the row has a last run")
    assert datetime.fromisoformat(f"{last}Z") in {each.nominal for each in shop.verdicts("work")}


def test_a_one_off_runs_once_is_disabled_and_runs_again_when_it_is_enabled(project: Make) -> None:
    shop = project("with_django")
    shop.django("""add('once', at=after(-3 * 86400), kwargs='{"fail": true}')""")
    shop.worker()
    first = shop.leading_beat()
    until(lambda: shop.verdicts("once") and shop.stored()["once"].finished, "it has run")
    assert shop.django("row('once').get().enabled") is False
    until(lambda: shop.concern("failed"), "its failure stays in sight")

    first.stop()
    shop.django("row('once').update(enabled=True, kwargs='{}')")  # as the admin's action does
    shop.leading_beat()
    until(lambda: shop.ran("once") and shop.stored()["once"].finished, "it has run again")
    assert len(shop.bodies("once")) == 2


def test_a_subclass_repeats_a_lost_attempt_only_with_the_same_arguments(project: Make) -> None:
    """The store has no copy of a message that the scheduler builds itself."""
    shop, names = project("with_django", JOBGUARD_JOBS={"*": {"on_lost": "rerun"}}), ("disabled", "edited")
    shop.variables["CELERY_BEAT_SCHEDULER"] = f"{shop.app}:NotingScheduler"
    for name in names:
        shop.django(f"add('{name}', every=86400, start_time=after(0))")
    shop.leading_beat()
    runs, keys = [each.occurrence for each in shop.beats.wait_for_messages(2)], shop.bench.keys
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=datetime.now(UTC))
    for run in runs:
        claims.claim(keys, run, attempt, lease=0).send(shop.client)
    before = shop.stored()["edited"]
    shop.django("row('disabled').update(enabled=False), row('edited').update(args='[2]')")
    until(lambda: shop.stored()["edited"] != before and shop.stored()["disabled"].disabled, "both are stored")
    for run in runs:
        shop.client.delete(keys.active(run))
    assert [each.error for each in until(lambda: shop.verdicts("edited"), "its verdict")] == [OTHER_CALL]
    again = shop.beats.wait_for_messages(3)[2:]
    assert [(each.header.job, each.header.n) for each in again] == [("disabled", 2)]


def test_a_subclass_sends_its_own_messages_after_an_outage_and_for_a_finished_one_off(project: Make) -> None:
    shop = project("with_django")
    shop.variables["CELERY_BEAT_SCHEDULER"] = f"{shop.app}:NotingScheduler"
    shop.django("add('once', at=after(0))")
    shop.worker()
    first = shop.leading_beat()
    until(lambda: shop.ran("once") and shop.stored()["once"].finished, "it has run")
    first.stop()
    second = shop.leading_beat()

    shop.sql(f"ALTER TABLE {TABLE} RENAME TO gone")
    schedules.trigger(shop.client, "once", actor=ACTOR)
    until(lambda: "once is sent later" in second.log, "the beat has tried")
    shop.sql(f"ALTER TABLE gone RENAME TO {TABLE}")
    until(lambda: shop.ran("once") == 2, "the triggered run has run")
    assert len(shop.journal("ticket")) == 2
    assert "sent again" not in second.log


def test_rows_need_no_permission_and_their_stored_copies_are_not_trusted(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('once', at=after(0))")
    shop.worker()
    shop.leading_beat(JOBGUARD_ALLOWED_TASKS="")
    until(lambda: shop.ran("once") and shop.stored()["once"].finished, "it has run")
    forged = msgspec.structs.replace(shop.stored()["once"], task="db.drop")
    shop.client.put(shop.bench.keys.schedule("once"), encode(forged))
    schedules.trigger(shop.client, "once", actor=ACTOR)
    until(lambda: len(shop.bodies("once")) == 2, "the row's own task has run again")
    assert not shop.concern("not sent")


def test_a_one_off_waits_for_its_earlier_run_and_is_not_skipped(project: Make) -> None:
    shop = project("with_django", JOBGUARD_JOBS={})
    shop.django("add('once', at=after(3600)), add('hourly', every=3600)")
    shop.leading_beat()
    overlaps = {name: each.policy["overlap"] for name, each in shop.stored().items()}
    assert overlaps == {"once": "queue-one", "hourly": "skip"}


def test_a_task_finds_the_run_before_in_its_own_row(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('report', every=1, task='shop.report')")
    shop.worker()
    shop.leading_beat()
    shop.wait_for_runs("report", 4)
    assert [each for before, each in enumerate(shop.bodies("report")) if each["count"] > before] == []


def test_a_subclass_with_its_own_is_due_holds_rows_back_and_hides_none(project: Make) -> None:
    shop = project("with_django")
    shop.variables["CELERY_BEAT_SCHEDULER"] = f"{shop.app}:ChoosyScheduler"
    shop.django("add('held back', every=1), add('once', at=after(0))")
    shop.django("add('far away', cron=dict(minute='0', hour=str(after(43200).hour)))")
    shop.worker()
    shop.leading_beat()
    until(lambda: shop.ran("once") and shop.stored()["once"].finished, "the one-off has run")
    assert set(shop.stored()) == {"once", "far away"}
    assert len(shop.bodies("once")) == 1


def test_a_row_ends_quietly_when_it_expires(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('stays', every=3600)")
    shop.leading_beat()
    shop.django("add('work', every=3600, expires=after(3))")
    until(lambda: shop.django("row('work').get().enabled") is False, "the row is disabled")
    assert not shop.verdicts("work")
    assert observe.status(shop.client).state == "well"


def test_a_bad_row_is_named_and_affects_no_other(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('bad', cron=dict(hour='0,')), add('odd', every=1, headers='[]'), add('work', every=1)")
    shop.django("add('no json', every=1, kwargs='{1}')")
    shop.worker()
    shop.leading_beat()
    shop.wait_for_runs("work")

    assert until(lambda: shop.concern("not sent"), "status says so").headline == "No beat sends 3 entries"
    assert "its args or kwargs are not JSON" in shop.concern("not sent").text
    assert observe.status(shop.client).state == "trouble"
    code, said = shop.command("doctor")
    assert (code, " bad: " in said, " odd: " in said) == (1, True, True)

    shop.django("CrontabSchedule.objects.update(hour='23'), row('odd').update(headers='{}')")
    shop.django("row('no json').update(kwargs='{}')")
    until(lambda: not shop.concern("not sent"), "status is content")
    assert set(shop.stored()) == {"bad", "no json", "odd", "work"}


def test_while_the_database_is_down_the_jobs_keep_running_also_under_the_next_leader(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('work', every=1)")
    shop.worker()
    first, second = shop.leading_beat(), shop.beat()
    until(lambda: shop.concern("alone") is None, "the second beat stands by")
    shop.wait_for_runs("work")

    shop.sql(f"ALTER TABLE {TABLE} RENAME TO gone")
    shop.wait_for_runs("work", 3)
    assert (first.terms, second.terms) == (1, 0)
    first.kill()
    until(lambda: second.leads, "the second beat leads")
    assert "no such table" in until(lambda: shop.concern("unreadable"), "status says so").text
    shop.wait_for_runs("work", 2)

    schedules.pause(shop.client, "work", actor=ACTOR)
    until(lambda: not shop.beats.opened(), "all runs have ended")
    shop.sql(f"ALTER TABLE gone RENAME TO {TABLE}")
    until(lambda: not shop.concern("unreadable"), "status is content")
    count = len(shop.bodies("work"))
    until(lambda: shop.django("row('work').get().total_run_count") == count, f"the row counts {count} runs")
    assert "is no longer the leader" not in second.log


def test_a_row_can_be_triggered_here_and_edited_only_there(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('work', every=3600)")
    shop.worker()
    shop.leading_beat()
    schedules.trigger(shop.client, "work", actor=ACTOR)
    until(lambda: shop.ran("work"), "it has run")
    assert shop.django("row('work').get().total_run_count") == 0
    with pytest.raises(ConfigurationError, match="comes from django-celery-beat: change it there"):
        schedules.remove(shop.client, "work", actor=ACTOR)


def test_a_row_and_its_imported_copy_are_one_job(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('work', every=3600), add('off', every=1, enabled=False), add('gone', every=3600)")
    assert shop.command("schedules", "import", "django-celery-beat", "--yes")[0] == 0
    assert set(shop.stored()) == {"work", "off", "gone"}
    shop.django("row('gone').delete()")
    shop.worker()
    beat = shop.leading_beat()

    assert {name: each.source for name, each in shop.stored().items()} == {"work": "django-celery-beat"}
    shop.django("row('off').update(enabled=True)")
    shop.wait_for_runs("off")  # the pause that the import wrote is gone
    assert "ERROR" not in beat.log


def test_rows_show_in_status_if_the_beats_do_not_read_them(project: Make) -> None:
    shop = project("with_django", CELERY_BEAT_SCHEDULER="jobguard")
    shop.django("add('watch folder', every=10), add('off', every=10, enabled=False)")
    shop.leading_beat()
    concern = until(lambda: shop.concern("not sent"), "status says so")
    assert (concern.urgent, concern.headline) == (True, "No beat sends watch folder")
