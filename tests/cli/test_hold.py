"""`jobguard hold` keeps jobs away from a command, and `jobguard trigger --wait` waits for a run's work."""

import signal
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.locking.lock_queue import Contender
from jobguard.operate import await_run
from jobguard.operate.holds import KeptHold, hold_state
from jobguard.runs import host_runs
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Done, Ground, Open, Verdict
from jobguard.runs.records.subtasks import OpenAccount, Origin, SubtaskError, Tally
from tests.harness.forked import JOBGUARD
from tests.harness.forked import run as run_process
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, put
from tests.harness.stores import eventually, nodes

Run = Callable[..., Result]
ANN = schedules.Actor(by="ann", via="test", reason="migration")
HOUR = timedelta(hours=1)


def is_held(client: Client) -> bool:
    return hold_state(client).active(client.store_time()) is not None


def opened(client: Client, job: str = "digest", **how: Any) -> None:
    run = Open(**{"n": 1, "r": 0, "job": job, "nominal": NOW, "task": "t"} | how)
    put(client, Keys(client.namespace).open(run.occurrence), run)


def account(client: Client) -> None:
    run = done("digest", 0).occurrence
    origin = Origin(ns=client.namespace, job=run.job, nominal=run.stamp)
    put(client, Keys(client.namespace).open_account(run), OpenAccount(origin=origin, text="8 outstanding"))


def beat(client: Client, level: int) -> None:
    key = Keys(client.namespace).key("elections", "beat", "1", str(level))
    client.put(key, encode(Contender(kind="election", host="app1", pid=7, level=level)))  # type: ignore[arg-type]


@pytest.mark.parametrize(("argv", "code"), [(["true"], 0), (["sh", "-c", "exit 3"], 3), (["/no/such"], 127)])
def test_the_exit_code_is_passed_on_and_the_hold_ends(
    run: Run, client: Client, argv: list[str], code: int
) -> None:
    opened(client)  # it has no message, so it cannot start
    opened(client, "celery.backend_cleanup", published=1, published_at=NOW - HOUR)
    assert run("hold", "--", *argv).exit_code == code
    assert not is_held(client)
    assert not hold_state(client).expired(client.store_time() + HOUR)


@pytest.mark.parametrize(
    ("arrange", "says"),
    [
        (lambda client: opened(client, published=1), "not yet started by any worker"),
        (lambda client: opened(client, planner="a beat"), "digest of "),
        (lambda client: opened(client, r=1, retry_at=NOW + HOUR), "asked for a retry"),
        (lambda client: opened(client, n=2, lost=1), "attempt 2"),
        (account, "8 outstanding"),
        (lambda client: beat(client, 2), "to confirm the hold"),
        (lambda client: (beat(client, 2), beat(client, 1)), "app1 pid 7 is too old"),
    ],
    ids=["published", "being sent", "retry", "rerun", "subtasks", "unconfirmed", "old standby"],
)
def test_the_command_is_not_run_while_anything_can_still_start(
    run: Run, client: Client, tmp_path: Path, arrange: Callable[[Client], object], says: str
) -> None:
    arrange(client)
    result = run("hold", "--timeout", "0.01s", "--", "touch", str(tmp_path / "ran"))
    assert (result.exit_code, list(tmp_path.iterdir()), is_held(client)) == (125, [], False)
    assert says in result.stderr
    assert "The command was not run." in result.stderr


def test_a_pipeline_holds_the_jobs_between_two_steps_and_leaves_pauses_alone(
    run: Run, client: Client
) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    schedules.pause(client, "digest", actor=ANN)
    assert run("hold", "--for", "30m", "--reason", "release 12").exit_code == 0
    status = run("status")
    assert (status.exit_code, "(release 12) holds all jobs, until" in status.stdout) == (0, True)
    assert "the run waits" in run("trigger", "digest").stderr
    second = run("hold", "--", "true")
    assert (second.exit_code, "already holds" in second.stderr, is_held(client)) == (125, True, True)
    assert run("hold", "--end").stdout == "The hold is over.\n"
    assert run("hold", "--end").stdout == "No hold was in place.\n"
    assert observe.status(client).paused == 1


def test_a_hold_hides_a_stopped_beat_but_no_failure(client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    schedules.add(client, "late", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    ended(client, done("digest", 60, Verdict.FAILED))
    opened(client, "late", nominal=NOW - HOUR, published=1)
    assert {"no leader", "not started"} < {each.kind for each in observe.status(client).attention}
    KeptHold(client, ANN, lasts=HOUR, ttl_s=600)
    assert [each.kind for each in observe.status(client).attention if each.needs_attention] == ["failed"]


def test_the_last_step_fails_if_the_hold_has_expired(run: Run, client: Client) -> None:
    KeptHold(client, ANN, lasts=-HOUR, ttl_s=600)
    result = run("hold", "--end")
    assert (result.exit_code, "jobs may have run" in result.stderr) == (1, True)
    assert run("hold", "--end").exit_code == 0


def store_options(client: Client) -> list[str]:
    return ["--endpoints", ",".join(client.urls), "--namespace", client.namespace]


def test_a_hold_that_ends_during_the_command_is_reported(run: Run, client: Client) -> None:
    result = run("hold", "--", str(JOBGUARD), "hold", "--end", *store_options(client))
    assert "WARNING: jobs may have run during the command: the hold was ended from elsewhere" in result.stderr


def test_a_signal_reaches_the_command_and_ends_the_hold(client: Client) -> None:
    script = "kill -TERM $PPID; exec sleep 60"
    ended = run_process([JOBGUARD, "hold", *store_options(client), "--", "sh", "-c", script], timeout=50)
    assert (ended.returncode, is_held(client)) == (-signal.SIGTERM, False)


@pytest.mark.long
def test_a_hold_outlasts_an_outage_of_the_store_that_is_longer_than_its_lease() -> None:
    with nodes() as (node,), Client([node.url], timeout=30) as client:
        kept = KeptHold(client, ANN, lasts=HOUR, ttl_s=6)
        node.kill()
        eventually(lambda: not kept.is_surely_kept())
        node.start()
        node.wait_until_ready()
        assert is_held(client)
        kept.renew()


@pytest.mark.parametrize(
    "arguments", [[], ["--end", "--for", "1m"], ["--for", "soon"], ["--for", "0s"], ["--for", "13h"]]
)
def test_bad_arguments_hold_nothing(run: Run, client: Client, arguments: list[str]) -> None:
    assert (run("hold", *arguments).exit_code, is_held(client)) == (2, False)


# --- jobs that hosts start ---


def test_a_host_waits_for_the_end_of_the_hold_and_then_runs(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = KeptHold(client, ANN, lasts=HOUR, ttl_s=600)
    monkeypatch.setattr("jobguard.hosts.start.log.warning", lambda *_: kept.end())  # it says that it waits
    assert client.once("backup", cron="0 2 * * *")(is_held)(client) is False


def test_a_host_takes_no_run_after_a_hold_has_begun_and_only_its_latest_run_waits(client: Client) -> None:
    keys, due = Keys(client.namespace), NOW.replace(second=0, microsecond=0)
    job = host_runs.OnceJob(
        job="j", task="t", text="", fingerprint="every 60000000 us", since=due, latest=due
    )
    holder = host_runs.OnceHolder(nominal=due, host="h", pid=1, nonce="n", since=due)

    def step(seconds: int) -> host_runs.HostStep:
        me = host_runs.Candidate(job, replace(holder, since=due + timedelta(seconds=seconds)), lease=0)
        return host_runs.next_step(keys, host_runs.read(keys, "j", due).send(client), me)

    take = step(0)
    KeptHold(client, ANN, lasts=HOUR, ttl_s=600)
    assert isinstance(take, host_runs.Write)
    assert not take.transaction.send(client)
    assert isinstance(step(59), host_runs.Held)
    assert isinstance(skip := step(60), host_runs.Write)
    assert skip.transaction.send(client)
    verdict = host_runs.read(keys, "j", due).send(client).done
    assert verdict
    assert (verdict.verdict, verdict.ground) == (Verdict.SKIPPED, Ground.HELD)


# --- trigger --wait ---

REFUSED = SubtaskError(task="mail", error="SMTPError: refused", count=1, task_ids=[])


@pytest.mark.parametrize(
    ("how", "tally", "code", "says"),
    [
        ({"verdict": Verdict.RAN}, Tally(sent=2, succeeded=2), 0, "Ran"),
        ({"verdict": Verdict.RAN}, Tally(sent=2, succeeded=1, failed=1, errors=[REFUSED]), 1, "SMTPError"),
        ({"verdict": Verdict.FAILED, "error": "KeyError: 'vat'"}, Tally(), 1, "KeyError: 'vat'"),
        ({"verdict": Verdict.SKIPPED}, Tally(), 1, "Not started"),
    ],
    ids=["ran", "subtask failed", "failed", "skipped"],
)
def test_trigger_waits_for_the_run_and_then_for_its_subtasks(
    run: Run,
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    how: dict[str, Any],
    tally: Tally,
    code: int,
    says: str,
) -> None:
    keys = Keys(client.namespace)
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)

    def work() -> Any:
        (started,) = (keys.occurrence(kv.key) for kv in client.prefix(keys.prefix("open")).kvs)
        put(
            client,
            keys.done(started),
            Done(job="digest", nominal=started.nominal, nonce="", finished=NOW, **how),
        )
        client.put(keys.open_account(started), b"{}")
        yield client.delete(keys.open(started))
        put(client, keys.subtasks(started), tally)
        yield client.delete(keys.open_account(started))

    steps = work()
    monkeypatch.setattr(await_run, "sleep", lambda _: next(steps))
    result = run("trigger", "digest", "--wait")
    assert (result.exit_code, says in result.output, list(steps)) == (code, True, [])


def test_trigger_stops_waiting_after_its_timeout(run: Run, client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron=NOT_SOON), actor=ANN)
    result = run("trigger", "digest", "--wait", "--timeout", "0.01s")
    assert (result.exit_code, "was not stopped" in result.stderr) == (8, True)
