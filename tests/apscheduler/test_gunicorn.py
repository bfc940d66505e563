"""Real workers of gunicorn, each with its own scheduler."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from jobguard.client import Client
from jobguard.observe.facts.runs import runs
from jobguard.observe.views.overview import status
from tests.harness.ports import free_ports
from tests.harness.stores import Cluster, Kind, eventually

pytestmark = pytest.mark.slow


def test_each_planned_time_completes_once_if_a_worker_is_killed(
    stores: Callable[[Kind], Cluster], tmp_path: Path
) -> None:
    endpoints, notes = stores("jobguard").endpoints, tmp_path / "notes"
    notes.touch()

    def noted(what: str) -> list[tuple[int, int]]:
        lines = [line.split() for line in notes.read_text().splitlines()]
        return [(int(planned), int(pid)) for word, planned, pid in lines if word == what]

    env = {**os.environ, "NOTES": str(notes), "HOME": str(tmp_path), "JOBGUARD_SESSION_TTL": "5"}
    env |= {"JOBGUARD_ENDPOINTS": ",".join(endpoints), "JOBGUARD_NAMESPACE": "gunicorn"}
    options = ["--workers=3", f"--bind=127.0.0.1:{free_ports(1)[0]}", "--timeout=0", "--no-control-socket"]
    command = [sys.executable, "-m", "gunicorn", *options, "tests.apscheduler.web_app:app"]
    with (tmp_path / "gunicorn.log").open("wb") as log:
        server = subprocess.Popen(
            command, cwd=Path(__file__).parents[2], env=env, stderr=log, process_group=0
        )
    try:
        eventually(lambda: len(noted("starts")) == 3, 120)
        all_up = len(noted("ends"))
        eventually(lambda: len(noted("ends")) >= all_up + 2, 60)
        (tmp_path / "hang").touch()
        ((hung, victim),) = eventually(lambda: noted("hangs"), 60)
        os.kill(victim, signal.SIGKILL)
        wanted = set(range(noted("ends")[0][0], hung + 8))
        eventually(lambda: wanted <= {planned for planned, _ in noted("ends")}, 120)
        server.terminate()
        assert server.wait(120) == 0
    finally:
        if server.poll() is None:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()

    ended = sorted(planned for planned, _ in noted("ends"))
    assert len(set(ended)) == len(ended)
    assert sorted(planned for planned, _ in noted("begins")) == sorted([*ended, hung])
    with Client(endpoints, namespace="gunicorn", timeout=30) as client:
        ran = [run for run in runs(client, limit=500).items if run.verdict == "ran"]
    assert sorted(run.nominal_time.timestamp() for run in ran) == ended


@pytest.mark.release
def test_a_run_with_checkpoints_survives_three_deploys(
    stores: Callable[[Kind], Cluster], tmp_path: Path
) -> None:
    endpoints, mails = stores("jobguard").endpoints, tmp_path / "mails"
    mails.touch()
    env = {**os.environ, "MAILS": str(mails), "HOME": str(tmp_path), "DUE": f"{datetime.now(UTC):%FT%TZ}"}
    env |= {"JOBGUARD_ENDPOINTS": ",".join(endpoints), "JOBGUARD_NAMESPACE": "deploys"}
    options = ["--workers=4", f"--bind=127.0.0.1:{free_ports(1)[0]}", "--timeout=0", "--no-control-socket"]
    options += ["--preload", "--worker-class=uvicorn.workers.UvicornWorker", "tests.apscheduler.asgi_app:app"]
    command = [sys.executable, "-m", "gunicorn", *options]
    start = partial(subprocess.Popen, command, cwd=Path(__file__).parents[2], env=env, process_group=0)
    problems: list[str] = []
    old: set[str] = set()

    def workers() -> set[str]:
        return {each.name.removeprefix("up-") for each in tmp_path.glob("up-*")}

    def new_workers_send() -> bool:
        problems.extend(each.text for each in status(client).attention if each.jobs)
        return len(workers() - old) == 4 and bool(set(mails.read_text().split()[1::2]) - old)

    with Client(endpoints, namespace="deploys", timeout=30) as client:
        server = start()
        try:
            eventually(new_workers_send, 120)
            for deploy in (signal.SIGHUP, signal.SIGTERM, signal.SIGHUP):
                old = workers()
                server.send_signal(deploy)
                if deploy == signal.SIGTERM:
                    assert server.wait(120) == 0
                    server = start()
                eventually(new_workers_send, 120)
            (tmp_path / "end").touch()
            eventually(lambda: any(run.verdict == "ran" for run in runs(client).items), 60)
            assert [(run.verdict, run.lost) for run in runs(client).items] == [("ran", 0)]
            new_workers_send()
        finally:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()
    users = [int(each) for each in mails.read_text().split()[::2]]
    assert (users, problems) == (list(range(1, len(users) + 1)), [])
