"""Between a job's planned times, a scheduler continues the runs that need a process."""

from contextlib import suppress
from threading import Event
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner

import jobguard
from jobguard.apscheduler import OnceExecutor
from jobguard.apscheduler.attendance import Attendance
from jobguard.cli import main
from jobguard.client import Client
from jobguard.observe.facts.runs import runs
from jobguard.observe.views.overview import status
from jobguard.runs.host_runs import steps
from jobguard.runs.host_runs.taking import take_first_run
from jobguard.runs.keys import Keys
from jobguard_webui import create_app
from tests.apscheduler.schedulers import (
    DONE,
    ERROR,
    EXECUTED,
    OURS,
    SECOND,
    YEARLY,
    Processes,
    gate,
    held,
    now,
    processes,
    work,
)
from tests.harness.stores import eventually

__all__ = ["gate", "processes"]


@pytest.fixture
def quick_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.apscheduler.executor._ATTEND_S", 0.05)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_looks")
@pytest.mark.parametrize("way", ["command", "all of them", "page", "api"])
def test_an_operator_repeats_a_failed_run_from_its_checkpoint(processes: Processes, way: str) -> None:
    def fails_once() -> None:
        if jobguard.current().last_checkpoint is None:
            jobguard.current().checkpoint(1)
            raise ValueError

    client = processes.client
    processes.with_job(fails_once, id="digest", next_run_time=now().replace(microsecond=0), count=2, **YEARLY)
    assert processes.settle() == [ERROR]
    (failed,), pages = runs(client).items, create_app(client, token="a token for tests").test_client()
    if way == "page":
        pages.post("/sign-in", data={"token": "a token for tests", "name": "ada"}, headers=OURS)
        assert all("Run it again" in pages.get(each).text for each in ("/", f"/runs/{failed.id}"))
        assert pages.post("/again/", data={"run": failed.id}, headers=OURS).status_code == 303
    elif way == "api":
        pages.environ_base["HTTP_AUTHORIZATION"] = "Bearer a token for tests"
        answers = [pages.post(f"/api/v1/runs/{failed.id}/again", json={"reason": "fixed"}) for _ in range(2)]
        assert len({each.json["run_id"] for each in answers}) == 1
    else:
        env = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
        which = "digest" if way == "command" else "--confirm=1"
        answer = CliRunner().invoke(main, ["runs", "again", which], env=env)
        assert answer.exit_code == 0, answer.output
    eventually(lambda: processes.verdicts() == ["failed", "ran"])
    assert (processes.settle(), status(client).attention) == ([ERROR, EXECUTED], [])


@pytest.mark.slow
def test_only_a_process_that_would_start_the_same_call_continues_it(
    processes: Processes, gate: Event, caplog: pytest.LogCaptureFixture
) -> None:
    def catches_everything(_tenant: str) -> None:
        with suppress(BaseException):
            held(gate)
            jobguard.current().checkpoint(jobguard.current().last_checkpoint)

    def runs_found(tenant: str, *, paused: bool = False, **how: Any) -> int:
        scheduler = processes.new()
        scheduler.add_job(work, args=[tenant], id="digest", **YEARLY, **how)
        with patch.object(OnceExecutor, "_attend"):
            scheduler.start(paused=paused)
        return len(list(Attendance(processes.client, processes.executors[-1]._jobs).look(())))

    processes.with_job(catches_everything, args=["north"], id="digest", next_run_time=now(), **YEARLY)
    eventually(lambda: DONE)
    processes.schedulers[0].shutdown(wait=False)
    gate.set()
    assert (processes.settle(), processes.verdicts()) == ([], ["waiting"])
    assert [each.levelname for each in caplog.records if "at a checkpoint" in each.message] == ["WARNING"]
    # Release 0.7.0 reports an abandoned run only if it has had a holder.
    assert b'"holder":' in processes.client.get(Keys(processes.client.namespace).once("digest")).value
    assert (
        runs_found("south")
        == runs_found("north", paused=True)
        == runs_found("north", next_run_time=None)
        == 0
    )
    assert runs_found("north") == 1
    assert status(processes.client).attention == []
    with patch.object(Client, "store_time", return_value=now() + 200 * SECOND):
        assert [each.kind for each in status(processes.client).attention] == ["abandoned"]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_looks")
def test_a_standby_that_shuts_down_as_it_takes_over_loses_no_attempt(
    processes: Processes, gate: Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resumable() -> None:
        held(gate)
        jobguard.current().checkpoint(jobguard.current().last_checkpoint)

    def shut_down_and_take(*arguments: Any) -> Any:
        standby.shutdown(wait=False)
        return take_first_run(*arguments)

    processes.with_job(resumable, id="digest", next_run_time=now().replace(microsecond=0), **YEARLY)
    eventually(lambda: DONE)
    processes.with_job(resumable, id="digest", next_run_time=DONE[0].nominal_time, **YEARLY)
    eventually(lambda: processes.standing_by("digest"))
    holder, standby = processes.schedulers
    with monkeypatch.context() as patched:
        patched.setattr(steps, "take_first_run", shut_down_and_take)
        holder.shutdown(wait=False)
        gate.set()
        assert (processes.settle(), standby.running, len(DONE)) == ([], False, 1)

    processes.with_job(resumable, id="digest", **YEARLY)
    eventually(lambda: processes.verdicts() == ["ran"])
    assert [(run.attempts, run.lost) for run in runs(processes.client).items] == [(1, 0)]


def test_processes_with_other_times_do_not_take_turns(processes: Processes) -> None:
    client = processes.client
    with patch.object(OnceExecutor, "_attend"):
        processes.with_job(id="digest", next_run_time=now(), **YEARLY)
        processes.with_job(id="digest", trigger="cron", month=7)
    processes.settle()
    old, new = (Attendance(client, each._jobs) for each in processes.executors)
    assert [*old.look(()), *new.look(())] == []
    with patch.object(client, "txn", wraps=client.txn) as requests:
        assert [*old.look(()), *new.look(()), *old.look(())] == []
    assert requests.call_count == 3
    assert b"month='7'" in client.get(Keys(client.namespace).once("digest")).value
