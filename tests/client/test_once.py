"""Several hosts start the same job at about the same time, and it runs once."""

import asyncio
import os
import socket
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Barrier, Thread
from unittest.mock import patch

import msgspec
import pytest
import time_machine

from jobguard.cli import checkpoint
from jobguard.client import Client
from jobguard.errors import ConfigurationError, LockLost, Skipped
from jobguard.hosts.start import Start
from jobguard.jobs import host_times
from jobguard.jobs.times import cron
from jobguard.observe.facts.locks import locks
from jobguard.observe.facts.runs import run, runs
from jobguard.observe.facts.schedules import schedules, upcoming_fires
from jobguard.observe.health.jobs import lateness
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.views.overview import overview
from jobguard.once import Ended, Turn
from jobguard.operate.release_holders import Then, release
from jobguard.runs.host_runs import LOST_MAX, OnceJob
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import Control
from jobguard.schedules import Actor, Definition, add, pause
from tests.harness.patience import in_time
from tests.harness.stores import eventually

# The next run is at least ten hours away, so all starts in a test belong to the same run.
HOUR = 2 if 2 <= datetime.now(UTC).hour < 14 else 14
NIGHTLY = {"cron": f"0 {HOUR} * * *", "zone": "Europe/Berlin"}


def verdicts(client: Client, job: str) -> list[Verdict]:
    found = client.prefix(Keys(client.namespace).prefix("done", job)).kvs
    return [decode(kv.value, Done).verdict for kv in found]


def until_somebody_waits(client: Client, job: str) -> None:
    waiting = Keys(client.namespace).prefix("once-hosts", job, "waiting")
    eventually(lambda: client.prefix(waiting).kvs, what="somebody waits")


def until_the_next_run(turn: Turn) -> None:
    """Wait until the next run of a job is due that runs every second."""
    eventually(lambda: datetime.now(UTC) >= turn.planned + timedelta(seconds=1), what="the next run")


def in_threads(*calls: Callable[[], object]) -> list[Thread]:
    threads = [Thread(target=call, daemon=True) for call in calls]
    for thread in threads:
        thread.start()
    return threads


def join(threads: list[Thread]) -> None:
    for thread in threads:
        thread.join(60)
        in_time(not thread.is_alive())


def test_one_of_ten_hosts_runs_it(client: Client) -> None:
    ran, results, together = [], [], Barrier(10)

    @client.once("backup", **NIGHTLY)
    def backup() -> str:
        ran.append(1)
        return "done"

    def host() -> None:
        together.wait(60)
        results.append(backup())

    join(in_threads(*[host] * 10))
    assert ran == [1]
    assert sorted(results, key=str) == [*[None] * 9, "done"]
    assert backup() is None, "a host that comes later finds that it has ended"
    assert verdicts(client, "backup") == [Verdict.RAN]
    (shown,) = runs(client).items
    assert (shown.job, shown.verdict, shown.trigger) == ("backup", "ran", "host")


def test_the_first_page_counts_a_run_that_a_host_has_started(client: Client) -> None:
    turn = client.once("backup", **NIGHTLY).take()
    assert isinstance(turn, Turn)
    assert len(overview(client).held) == 1
    turn.finish()
    assert len(overview(client).held) == 0


@pytest.mark.slow
def test_another_host_takes_over_if_the_first_one_dies(client: Client, other: Client) -> None:
    first = client.once("backup", ttl=2, **NIGHTLY).take()
    assert isinstance(first, Turn)
    found: list[Turn | Ended] = []
    threads = in_threads(lambda: found.append(other.once("backup", **NIGHTLY).take()))
    first.session.abandon()  # as if its process had died
    join(threads)
    (second,) = found
    assert isinstance(second, Turn)
    assert second.fencing_token > first.fencing_token
    assert second.planned == first.planned
    with pytest.raises(LockLost):
        first.finish()
    second.finish()
    (shown,) = runs(client).items
    assert (shown.verdict, shown.lost, shown.fencing_token) == ("ran", 1, second.fencing_token)


def test_a_host_that_wakes_before_anybody_took_over_still_ends_its_run(client: Client) -> None:
    turn = client.once("backup", **NIGHTLY).take()
    assert isinstance(turn, Turn)
    client.revoke(turn.session.lease_id)
    turn.finish()
    (shown,) = runs(client).items
    assert (shown.verdict, shown.fencing_token) == ("ran", turn.fencing_token)


def test_a_failed_run_is_tried_on_another_host(client: Client, other: Client) -> None:
    first = client.once("backup", tries=3, **NIGHTLY)
    turn = first.take()
    assert isinstance(turn, Turn)
    second = other.once("backup", tries=3, **NIGHTLY)
    found: list[Turn | Ended] = []
    threads = in_threads(lambda: found.append(second.take()))
    until_somebody_waits(client, "backup")
    assert turn.finish(error="no space left", stays=True)
    again: list[Turn | Ended] = []
    threads += in_threads(lambda: again.append(first.take()))
    threads[0].join(60)
    (turn,) = found
    assert isinstance(turn, Turn)
    assert not again, "the host that failed leaves it to the other one"
    assert not turn.finish()
    join(threads)
    assert isinstance(again[0], Ended)
    assert again[0].why.startswith("ran on ")


def test_it_fails_after_the_last_try(client: Client) -> None:
    tries = []

    @client.once("backup", tries=2, **NIGHTLY)
    def backup() -> None:
        tries.append(1)
        raise OSError("no space left, password=hunter2")

    with pytest.raises(OSError, match="no space left"):
        backup()
    assert len(tries) == 2
    (shown,) = runs(client).items
    assert (shown.verdict, shown.attempts) == ("failed", 2)
    assert "no space left" in shown.error
    assert "hunter2" not in shown.error


def test_the_next_run_is_skipped_while_one_goes_on(client: Client, other: Client) -> None:
    with client.once("tick", every="1s") as turn:
        until_the_next_run(turn)
        with pytest.raises(Skipped, match="is running on"), other.once("tick", every="1s"):
            pass
    assert sorted(verdicts(client, "tick")) == [Verdict.RAN, Verdict.SKIPPED]
    ran, skipped = (decode(kv.value, Done) for kv in client.prefix(Keys(client.namespace).prefix("done")).kvs)
    assert skipped.blocked_by == ran.nominal


def test_the_next_run_waits_if_told_to(client: Client, other: Client) -> None:
    order = []
    with client.once("tick", every="1s") as turn:
        until_the_next_run(turn)

        def later() -> None:
            with other.once("tick", every="1s", wait=True) as second:
                order.append(second.planned)

        threads = in_threads(later)
        until_somebody_waits(client, "tick")
        order.append(turn.planned)
    join(threads)
    assert order == sorted(order)
    assert verdicts(client, "tick") == [Verdict.RAN] * 2


def test_a_run_that_a_dead_host_has_left_is_ended_by_whoever_comes_next(client: Client) -> None:
    turn = client.once("tick", every="1s", ttl=2).take()
    assert isinstance(turn, Turn)
    turn.session.close()  # its keys are gone at once, as after its lease
    until_the_next_run(turn)
    with client.once("tick", every="1s"):
        pass
    assert verdicts(client, "tick") == [Verdict.LOST, Verdict.RAN]


def test_a_host_need_not_stand_by(client: Client, other: Client) -> None:
    with client.once("backup", **NIGHTLY):
        ended = other.once("backup", stand_by=False, **NIGHTLY).take()
        assert isinstance(ended, Ended)
        assert "runs it since" in ended.why


def test_a_host_in_another_zone_is_refused(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with client.once("backup", **NIGHTLY):
        pass
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    with pytest.raises(ConfigurationError, match="in Europe/Berlin, and this host is in Asia"):
        client.once("backup", cron=NIGHTLY["cron"]).take()


def test_times_that_hosts_cannot_agree_on_are_refused(client: Client) -> None:
    with pytest.raises(ConfigurationError, match="does not divide a day"):
        client.once("backup", every="7m", zone="UTC")
    with pytest.raises(ConfigurationError, match="either cron or every"):
        client.once("backup", zone="UTC")


def test_its_runs_are_shown_like_all_others(client: Client) -> None:
    with client.once("backup", **NIGHTLY) as turn:
        (going,) = runs(client).items
        assert (going.verdict, going.fencing_token) == ("running", turn.fencing_token)
        assert run(client, going.id).why.startswith(
            f"{socket.gethostname()} pid {os.getpid()} has been running it since"
        )
        (well,) = job_health(client).items
        assert (well.state, well.running) == ("new", 1)
    (well,) = job_health(client).items
    assert (well.state, well.ended) == ("well", {"ran": 1})
    assert well.due_next == next(cron(NIGHTLY["cron"], "Europe/Berlin").after(turn.planned))
    (shown,) = schedules(client).items
    assert (shown.source, shown.words) == ("hosts", f"At {HOUR:02}:00 every day")
    assert upcoming_fires(client, "backup", 1)[0].nominal == shown.due_next


def test_a_job_that_no_host_starts_is_late(client: Client) -> None:
    with client.once("backup", every="1s"):
        pass
    keys = Keys(client.namespace)
    record = decode(client.get(keys.once("backup")).value, OnceJob)
    past = record.latest - timedelta(hours=1)
    client.put(keys.once("backup"), encode(msgspec.structs.replace(record, latest=past)))
    (late,) = job_health(client).items
    assert (late.state, late.why) == ("not started", "No host has started it.")
    assert late.run_id == ""  # there is no such run yet


def test_a_paused_job_is_skipped(client: Client) -> None:
    with client.once("tick", every="1s") as turn:
        pass
    pause(client, "tick", actor=Actor("ops", "test", "disk is full"))
    until_the_next_run(turn)
    with (
        pytest.raises(Skipped, match="paused by ops: disk is full"),
        client.once("tick", every="1s"),
    ):
        pass
    skipped = client.once("tick", every="1s").take()
    assert isinstance(skipped, Ended)
    assert "is not done: skipped" in skipped.warning
    assert not skipped.undone, "an operator has asked for it"


def test_a_beat_keeps_its_names(client: Client) -> None:
    add(client, "backup", Definition(task="app.backup", cron="0 2 * * *"), actor=Actor("ops", "test"))
    with pytest.raises(ConfigurationError, match="a Celery beat plans a job called 'backup'"):
        client.once("backup", **NIGHTLY).take()


@pytest.mark.slow
@pytest.mark.parametrize("then", Then)
def test_an_operator_takes_a_run_from_its_host(client: Client, other: Client, then: Then) -> None:
    turn = client.once("backup", ttl=4, **NIGHTLY).take()
    assert isinstance(turn, Turn)
    found: list[Turn | Ended] = []
    threads = in_threads(lambda: found.append(other.once("backup", ttl=4, **NIGHTLY).take()))
    until_somebody_waits(client, "backup")
    (held,) = locks(client).items
    assert held.fencing_token == turn.fencing_token
    release(client, held.id, revision=held.revision, actor=Actor("ops", "test", "it hangs"), then=then)
    eventually(lambda: not turn.is_valid(), what="it notices")
    join(threads)
    assert isinstance(found[0], Ended if then is Then.END else Turn)
    if isinstance(found[0], Turn):
        found[0].finish()
    assert verdicts(client, "backup") == [Verdict.RELEASED if then is Then.END else Verdict.RAN]


def test_coroutines_run_once_too(client: Client) -> None:
    order: list[str] = []

    @client.once("backup", tries=2, **NIGHTLY)
    async def backup() -> str:
        await asyncio.sleep(0)
        order.append("began")
        if len(order) == 1:
            raise OSError("no space left")
        return "done"

    async def hosts() -> list[str | None]:
        return await asyncio.gather(*(backup() for _ in range(8)))

    assert sorted(asyncio.run(hosts()), key=str) == [*[None] * 7, "done"]
    assert len(order) == 2
    assert verdicts(client, "backup") == [Verdict.RAN]


def test_a_cancelled_wait_leaves_at_once(client: Client, other: Client) -> None:
    async def wait() -> None:
        async with other.once("backup", **NIGHTLY):
            pytest.fail("another host has it")

    async def cancel() -> None:
        task = asyncio.create_task(wait())
        await asyncio.to_thread(until_somebody_waits, client, "backup")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    with client.once("backup", **NIGHTLY):
        asyncio.run(cancel())
    assert verdicts(client, "backup") == [Verdict.RAN]


def test_a_period_may_be_a_timedelta_and_a_name_is_needed(client: Client) -> None:
    assert client.once("hourly", every=timedelta(hours=1))(lambda: "done")() == "done"
    for name in ("", 7):
        with pytest.raises(ConfigurationError, match="name"):
            client.once(name, every="1h")  # type: ignore[arg-type]


def test_a_run_that_has_failed_can_be_started_again(client: Client, other: Client) -> None:
    with pytest.raises(OSError, match="full"), client.once("backup", **NIGHTLY):
        raise OSError("the disk is full")
    again = other.once("backup", **NIGHTLY)
    assert isinstance(again.take(), Ended)
    again.again = True
    turn = again.take()
    assert isinstance(turn, Turn)
    turn.finish()
    assert verdicts(client, "backup") == [Verdict.RAN]
    assert isinstance(again.take(), Ended), "once"


def test_a_start_after_a_failure_uses_a_try_that_is_left(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        with pytest.raises(OSError, match="full"), client.once("backup", tries=3, **NIGHTLY):
            raise OSError("the disk is full")
    assert client.once("backup", tries=3, **NIGHTLY)(lambda: "done")() is None
    assert "is not done: failed on " in caplog.text
    assert client.once("backup", tries=4, **NIGHTLY)(lambda: "done")() == "done"
    (shown,) = runs(client).items
    assert (shown.verdict, shown.attempts) == ("ran", 4)


def test_ctrl_c_leaves_no_try(client: Client) -> None:
    with pytest.raises(KeyboardInterrupt), client.once("backup", tries=3, **NIGHTLY):
        raise KeyboardInterrupt
    assert isinstance(client.once("backup", tries=3, **NIGHTLY).take(), Ended)


def test_the_start_that_gives_up_a_run_is_no_success(client: Client) -> None:
    for _ in range(LOST_MAX + 1):
        turn = client.once("backup", **NIGHTLY).take()
        assert isinstance(turn, Turn)
        turn.session.close()
    ended = client.once("backup", **NIGHTLY).take()
    assert isinstance(ended, Ended)
    assert ended.undone
    assert "4 hosts died" in ended.warning


def send_invoices(tenant: str) -> str:
    return "sent"


@pytest.mark.parametrize("ended", [True, False])
def test_other_work_under_the_same_name_is_not_run_but_warned_of(
    client: Client, caplog: pytest.LogCaptureFixture, ended: bool
) -> None:
    job = client.once("manage", stand_by=False, **NIGHTLY)

    def others() -> None:
        assert job(first)("north", now=2.0) is None
        assert caplog.text == ""
        assert job(first)("south") is None
        assert "first' with other arguments" in caplog.text
        assert job(send_invoices)("north") is None
        with pytest.raises(Skipped), job:
            pass
        assert caplog.text.count("this call did not run: 'manage' has run another one") == 3

    def first(tenant: str, now: float = 0.0) -> str:
        if not ended:
            others()
        return "cleared"

    assert job(first)("north", now=1.0) == "cleared"
    if ended:
        others()


def test_a_line_that_starts_late_in_its_period_is_expected_as_late_again(client: Client) -> None:
    """The line is `0 2 * * * jobguard run --every 1d`."""

    def state_at(minute: int) -> str:
        with patch.object(Client, "store_time", return_value=datetime(2020, 1, 2, 2, minute, tzinfo=UTC)):
            return job_health(client).items[0].state

    with time_machine.travel(datetime(2020, 1, 1, 2, tzinfo=UTC)), patch.object(Start, "_check_clock"):
        client.once("backup", every="1d", zone="UTC")(lambda: None)()
    assert (state_at(1), state_at(5)) == ("well", "not started")


def test_a_pause_hides_no_run_that_was_missed_before_it(client: Client) -> None:
    backup = client.once("backup", every="1d", zone="UTC")(lambda: None)
    began = datetime(2020, 1, 1, tzinfo=UTC)
    paused = Control(paused=True, since=began + timedelta(days=2.5))
    with time_machine.travel(began) as clock, patch.object(Start, "_check_clock"):
        backup()
        client.put(Keys(client.namespace).control("backup"), encode(paused))
        clock.shift(timedelta(days=300))
        backup()
    ended = [decode(kv.value, Done) for kv in client.prefix(Keys(client.namespace).prefix("done")).kvs]
    assert sum(each.count for each in ended if each.verdict is Verdict.MISSED) == 2


def test_no_run_of_an_earlier_pause_is_missed(client: Client) -> None:
    """The hosts are down for longer than planned, so the job is paused again, and that pause is extended."""
    backup = client.once("backup", every="1d", zone="UTC")(lambda: None)
    began, day = datetime(2020, 1, 1, tzinfo=UTC), timedelta(days=1)
    ann = Actor(by="ann", via="cli", reason="new disks")
    with (
        time_machine.travel(began) as clock,
        patch.object(Start, "_check_clock"),
        patch.object(Client, "clock_offset", return_value=0.0),
    ):
        backup()
        for since, until in ((0.5, 2.4), (2.5, 3.5), (3.4, 4.5)):
            clock.move_to(began + since * day)
            pause(client, "backup", actor=ann, until=began + until * day)
        clock.move_to(began + 5 * day)
        assert job_health(client).items[0].state == "well"
        backup()
    assert verdicts(client, "backup") == [Verdict.RAN, Verdict.RAN]


@pytest.mark.parametrize(
    ("pauses", "missed"),
    [([(2.5, 3.5)], [1, 2, 4, 5, 6, 7]), ([(1.5, 2.5), (3.5, 4.5), (5.5, 6.5)], [1, 3, 5, 7])],
)
def test_the_runs_before_between_and_after_pauses_are_missed(
    client: Client, pauses: list[tuple[float, float]], missed: list[int]
) -> None:
    backup = client.once("backup", every="1d", zone="UTC")(lambda: None)
    began, day = datetime(2020, 1, 1, tzinfo=UTC), timedelta(days=1)
    with (
        time_machine.travel(began) as clock,
        patch.object(Start, "_check_clock"),
        patch.object(Client, "clock_offset", return_value=0.0),
    ):
        backup()
        for since, until in pauses:
            clock.move_to(began + since * day)
            pause(client, "backup", actor=Actor("ann", "cli", "new disks"), until=began + until * day)
        clock.move_to(began + 8 * day)
        assert job_health(client).items[0].nominal_time == began + day
        backup()
    ended = [decode(kv.value, Done) for kv in client.prefix(Keys(client.namespace).prefix("done")).kvs]
    spans = [((done.nominal - began).days, done.count) for done in ended if done.verdict is Verdict.MISSED]
    assert [first + later for first, count in spans for later in range(count)] == missed


def test_a_start_long_after_the_one_that_ran_says_so(client: Client) -> None:
    """Cron starts the line more often than its times say."""
    times = {"cron": f"0 {(datetime.now(UTC).hour - 2) % 24} * * *", "zone": "UTC"}
    with client.once("backup", **times):
        pass
    assert client.once("backup", **times).take().warning == "", "the same start on another host"
    (kv,) = client.prefix(Keys(client.namespace).prefix("done")).kvs
    done = decode(kv.value, Done)
    client.put(kv.key, encode(msgspec.structs.replace(done, started=done.nominal)))
    assert "this late start counts as the run of" in client.once("backup", **times).take().warning


def test_a_start_that_another_zone_has_made_early_is_not_taken_for_a_late_one(client: Client) -> None:
    soon = datetime.now(UTC) + timedelta(minutes=50)
    times = {"cron": f"{soon.minute} {soon.hour} * * *", "zone": "UTC"}
    with client.once("backup", **times) as late_on_purpose:
        assert late_on_purpose
    assert not client.once("backup", **times).take().undone, "the same start on another host"
    (kv,) = client.prefix(Keys(client.namespace).prefix("done")).kvs
    done = decode(kv.value, Done)
    client.put(kv.key, encode(msgspec.structs.replace(done, started=done.nominal)))
    ended = client.once("backup", **times).take()
    assert ended.undone
    assert "check them and their zone" in ended.warning
    assert "If it is meant as a second chance, give the job a period" in ended.warning


def test_a_job_with_a_period_may_be_started_again_late_in_it(client: Client) -> None:
    now = datetime.now(UTC)
    # In this zone, it is half an hour before midnight.
    east = (23 * 60 + 30 - now.hour * 60 - now.minute + 720) % 1440 - 720
    times = {"every": "1d", "zone": f"UTC{'-' if east < 0 else '+'}{abs(east) // 60:02}:{abs(east) % 60:02}"}
    with client.once("backup", **times) as first:
        assert first
    (kv,) = client.prefix(Keys(client.namespace).prefix("done")).kvs
    done = decode(kv.value, Done)
    client.put(kv.key, encode(msgspec.structs.replace(done, started=done.nominal)))
    assert not client.once("backup", **times).take().undone


@pytest.mark.parametrize(
    ("fields", "after", "is_shifted"),
    [
        ("0 4 * * *", "23h", True),
        ("0 4 * * *", "23h 40m", True),
        ("0 4 * * *", "15h 1m", True),
        ("0 */2 * * *", "1h", True),
        ("0 4 * * *", "2h", False),
        ("0 4 * * *", "15h 20m", False),
        ("0 * * * *", "40m", False),
    ],
)
def test_which_second_starts_point_to_the_zone(fields: str, after: str, is_shifted: bool) -> None:
    planned = datetime(2027, 3, 27, 4, tzinfo=UTC)
    start = planned + timedelta(seconds=host_times.seconds_in(after))
    times = host_times.host_times(cron_fields=fields)
    assert host_times.is_shifted(times, planned, planned + timedelta(seconds=2), start) is is_shifted


@pytest.mark.parametrize("zone", ["Etc/UTC", "UTC0", ":/etc/localtime", "CET-1CEST,M3.5.0,M10.5.0/3"])
def test_tz_may_be_anything_that_libc_reads(
    client: Client, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, zone: str
) -> None:
    monkeypatch.setattr("jobguard.system.clock._LINK", tmp_path / "none")  # a host in UTC
    with client.once("backup", every="1d", zone="UTC"):
        pass
    monkeypatch.setenv("TZ", zone.replace("/etc/localtime", str(tmp_path / "localtime")))
    assert isinstance(client.once("backup", every="1d").take(), Ended)


def test_a_period_that_cron_fields_cannot_express_is_shown_and_can_be_late(client: Client) -> None:
    with client.once("poll", every="45m", zone="UTC") as turn:
        pass
    (shown,) = schedules(client).items
    assert shown.words == "Every 45 minutes, counted from midnight"
    key = Keys(client.namespace).once("poll")
    record = decode(client.get(key).value, OnceJob)
    client.put(key, encode(msgspec.structs.replace(record, latest=record.latest - timedelta(minutes=90))))
    (missing,) = lateness.late(client).items
    assert missing.nominal_time == turn.planned - timedelta(minutes=45)


def test_a_command_finds_a_relative_config_folder_from_any_directory(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with client.once("backup", cron="@yearly", zone="UTC") as turn:
        monkeypatch.setenv("JOBGUARD_CONFIG_DIR", "cluster/app")
        assert checkpoint.variables(turn, {})["JOBGUARD_CONFIG_DIR"] == os.path.abspath("cluster/app")
        monkeypatch.setenv("JOBGUARD_CONFIG_DIR", "~/app")  # cron does not expand it
        assert checkpoint.variables(turn, {})["JOBGUARD_CONFIG_DIR"] == os.path.expanduser("~/app")
