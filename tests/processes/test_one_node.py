"""What docs/production.md promises for one node: in an outage, after a lost disk, and as it grows."""

import os
import shutil
import signal
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from jobguard import observe
from jobguard.inputs import config_dir
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually
from tests.manual.production_site import HOSTS, Site, site  # noqa: F401

pytestmark = pytest.mark.release

NODE = HOSTS[0]
SESSION_TTL_S = 15
PROJECT = """
import os, time
from pathlib import Path
from celery import Celery
from celery.schedules import crontab
import jobguard

app = Celery("proj", broker=os.environ["BROKER"])
app.conf.beat_schedule = {
    "tick": {"task": "proj.tick", "schedule": 2.0},
    "long": {"task": "proj.long", "schedule": crontab(0, 0, "*", 29, 2)},
}


@app.task
def tick():
    with open("ticks", "a") as file:
        print(jobguard.current().nominal_time.isoformat(), file=file)


@app.task
def long():
    Path("began").touch()
    while not Path("may-end").exists():
        time.sleep(0.1)
    Path("ended").touch()


@app.task
def touch(name="touched"):
    Path(name).touch()
"""


@pytest.fixture
def one(site: Site) -> Iterator[Site]:  # noqa: F811
    """One node, a beat and a worker. As on Heroku, these two log in with variables, not a config folder."""
    site.succeeds("cluster", "init", f"{NODE}:{site.port}", "--out", site.out)
    (site.folder / "proj.py").write_text(PROJECT)
    (site.folder / "ticks").touch()
    start_node(site, NODE)
    with redis(site.folder / "redis") as broker:
        site.env |= {
            "BROKER": broker.url,
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_ENDPOINTS": f"https://{NODE}:{site.port}",
            "JOBGUARD_CACERT": "cluster/app/ca.pem",
            "JOBGUARD_USERNAME": "app",
            "JOBGUARD_PASSWORD": (site.out / "app" / "password").read_text(),
        }
        site.start("worker", "celery -A proj worker --concurrency 2")
        site.start("beat", "celery -A proj beat")
        keeps_ticking(site)
        yield site


def start_node(one: Site, host: str) -> None:
    one.start_node(host)
    one.logs(host, "ready:")


def crash(one: Site) -> None:
    node = one.running.pop(NODE)
    node.kill()
    node.wait()


def ticks(one: Site) -> list[datetime]:
    """Return the planned times of the runs whose task has been called."""
    return [datetime.fromisoformat(line) for line in (one.folder / "ticks").read_text().split()]


def keeps_ticking(one: Site) -> None:
    before = len(ticks(one))
    eventually(lambda: len(ticks(one)) > before + 2, 120, "the job runs")
    assert len(ticks(one)) == len(set(ticks(one))), "a run has started twice"


def appears(file: Path) -> None:
    eventually(file.exists, 90, f"a task writes {file.name}")


def runs(one: Site, job: str, verdict: str) -> list[observe.Run]:
    with one.client("app") as client:
        return list(observe.runs(client, job=job, verdict=verdict, limit=500).items)


def test_an_outage_delays_only_the_runs_that_are_due(one: Site) -> None:
    one.succeeds("trigger", "long")
    appears(one.folder / "began")
    due = datetime.now(UTC) + timedelta(seconds=SESSION_TTL_S - 1)
    one.succeeds("schedules", "add", "due", "--task", "proj.touch", "--at", due.isoformat(timespec="seconds"))
    crash(one)
    leases_lapsed = time.monotonic() + SESSION_TTL_S
    one.start("call", 'celery -A proj call proj.touch --args ["ordinary"]')
    appears(one.folder / "ordinary")
    before = ticks(one)
    eventually(lambda: time.monotonic() > leases_lapsed, 60, "the outage outlasts the worker's lease")
    (one.folder / "may-end").touch()
    appears(one.folder / "ended")
    assert ticks(one) == before
    assert not (one.folder / "touched").exists()

    start_node(one, NODE)
    appears(one.folder / "touched")  # caught up
    keeps_ticking(one)
    eventually(lambda: runs(one, "long", "ran"), 90, "the outcome is recorded")
    missed = runs(one, "tick", "missed")
    assert missed
    assert all(run.nominal_time not in ticks(one) for run in missed)


def test_a_lost_disk_costs_what_was_stored_since_the_backup(one: Site) -> None:
    backup, data = one.folder / "copied.jobguard", one.folder / "data" / NODE
    recorded = {run.nominal_time for run in runs(one, "tick", "ran")}
    assert recorded
    one.succeeds("schedules", "add", "earlier", "--task", "proj.touch", "--cron", "0 0 29 2 *")
    one.succeeds("store", "backup", backup, user="admin")
    one.succeeds("schedules", "add", "later", "--task", "proj.touch", "--cron", "0 0 29 2 *")
    keeps_ticking(one)
    crash(one)
    forgotten = ticks(one)[-1]
    shutil.rmtree(data)

    start_node(one, NODE)  # empty, as a container is restarted before the operator has done anything
    keeps_ticking(one)
    assert "earlier" not in one.succeeds("schedules", "list")
    assert not recorded & {run.nominal_time for run in runs(one, "tick", "ran")}
    assert one.stop(NODE) == 0
    shutil.rmtree(data)

    one.succeeds("store", "restore", backup, "--config-dir", one.out / NODE, "--data-dir", data)
    start_node(one, NODE)
    keeps_ticking(one)
    schedules = one.succeeds("schedules", "list")
    assert ("earlier" in schedules, "later" in schedules) == (True, False)
    ran = {run.nominal_time for run in runs(one, "tick", "ran")}
    assert recorded <= ran
    assert forgotten not in ran
    assert runs(one, "tick", "missed")


def test_one_node_grows_to_three_while_jobs_run(one: Site) -> None:
    for count, host in enumerate(HOSTS[1:], 2):
        one.succeeds("cluster", "add-host", f"{host}:{one.port}", "--out", one.out)
        start_node(one, host)
        with one.client("app") as app:
            eventually(lambda n=count: sum(not each.isLearner for each in app.members()) == n, 60, "it votes")
    keeps_ticking(one)
    crash(one)
    one.succeeds("config", "set", "without", '"the first node"')
    # After the loss of its disk, the first node must not found a second store.
    flags = config_dir.read(str(one.out / NODE), config_dir.NODE_FILE)
    assert flags["initial_cluster_state"] == "existing"


def test_sigterm_for_all_of_a_workers_processes_interrupts_its_run(one: Site) -> None:
    """Heroku stops a dyno like that."""
    one.succeeds("trigger", "long")
    appears(one.folder / "began")
    (run,) = runs(one, "long", "running")
    os.killpg(one.running["worker"].pid, signal.SIGTERM)
    os.kill(run.pid, signal.SIGTERM)  # the busy pool process has a group of its own
    eventually(lambda: runs(one, "long", "lost"), 90, "the run is lost")
