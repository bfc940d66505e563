"""A store from `cluster init` grows, is restored and moves, as docs/operations.md says."""

import re
import shutil
from datetime import datetime
from itertools import pairwise

import pytest

from tests.harness.patience import PATIENCE_S
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually
from tests.manual.production_site import HOSTS, Site, site

__all__ = ["site"]

pytestmark = pytest.mark.slow

PROJECT = """
import os
import jobguard
from celery import Celery

app = Celery("proj", broker=os.environ["BROKER"])
app.conf.beat_schedule = {"note": {"task": "proj.note", "schedule": 1.0}}
# A busy host must not make a run late, missed or skipped.
app.conf.jobguard_jobs = {"note": {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": 3600}}
app.conf.jobguard_session_ttl = 60


@app.task
def note():
    with open("ledger", "a") as ledger:
        print(jobguard.current().nominal_time.isoformat(), file=ledger)
"""
FIRST, SECOND, THIRD = HOSTS


def found(site: Site) -> None:
    site.succeeds("cluster", "init", f"{FIRST}:{site.port}", "--out", site.out)
    start(site, FIRST)


def start(site: Site, host: str) -> None:
    site.start_node(host)
    site.logs(host, "ready:")
    with site.client("app") as app:
        eventually(lambda: not any(each.isLearner for each in app.members()), PATIENCE_S, f"{host} votes")


def add_host(site: Site, host: str) -> None:
    words = "cluster", "add-host", f"{host}:{site.port}", "--out", site.out
    eventually(lambda: site.jobguard(*words).exit_code == 0, PATIENCE_S, f"{host} is added")


def grow(site: Site, *hosts: str) -> None:
    for host in hosts:
        add_host(site, host)
        start(site, host)


def test_running_jobs_lose_no_run_when_the_first_node_dies(site: Site) -> None:
    (site.folder / "proj.py").write_text(PROJECT)
    (ledger := site.folder / "ledger").touch()

    def times() -> list[float]:
        return sorted(datetime.fromisoformat(line).timestamp() for line in ledger.read_text().split())

    def wait_for_runs(more: int) -> None:
        enough = len(times()) + more
        eventually(lambda: len(times()) >= enough, PATIENCE_S, f"{more} more runs")

    found(site)
    # This copy never learns of the other nodes.
    shutil.copytree(site.out / "app", site.folder / "app")
    with redis(site.folder / "redis") as broker:
        site.env |= {"BROKER": broker.url, "JOBGUARD_ENABLED": "1", "JOBGUARD_CONFIG_DIR": "app"}
        site.start("worker", "celery -A proj worker --concurrency 2 --max-tasks-per-child 3")
        site.start("beat", "celery -A proj beat")
        del site.env["JOBGUARD_CONFIG_DIR"]
        wait_for_runs(1)
        grow(site, SECOND, THIRD)
        wait_for_runs(2)
        site.running[FIRST].kill()
        wait_for_runs(10)
        eventually(lambda: {round(b - a) for a, b in pairwise(times())} == {1}, PATIENCE_S, "each ran once")
        assert not {"lost", "missed", "failed"} & {*site.succeeds("runs", "list").split()}


def test_a_node_does_not_bring_back_the_store_from_before_a_restore(site: Site) -> None:
    found(site)
    app = (site.out / "app").rename(site.folder / "app")
    advice = site.succeeds("cluster", "add-host", f"{SECOND}:{site.port}", "--out", site.out, user="admin")
    assert f"Add https://{SECOND}:{site.port} to endpoints in each settings.toml" in advice
    assert str(site.out / "app") not in advice
    app.rename(site.out / "app")
    grow(site, SECOND)
    backup, data = site.folder / "good.jobguard", site.folder / "data"
    site.succeeds("config", "set", "limit", "42")
    site.succeeds("store", "backup", backup, user="admin")
    site.stop(SECOND)
    assert "--stale cannot help" in site.jobguard("config", "get", "limit", "--stale", timeout_s=1).stderr
    site.stop(FIRST)
    site.succeeds(
        "store", "restore", backup, "--config-dir", site.out / FIRST, "--data-dir", data / FIRST, "--replace"
    )
    start(site, FIRST)
    add_host(site, SECOND)
    # A founder of the former store has the state "new".
    for state in ("new", "existing"):
        flags = site.out / SECOND / "store.toml"
        flags.write_text(re.sub(r'state = "\w+"', f'state = "{state}"', flags.read_text()))
        site.start_node(SECOND)
        assert site.running[SECOND].wait(PATIENCE_S) == 1
    site.logs(SECOND, "move that folder away")
    (data / SECOND).rename(data / "before")
    start(site, SECOND)
    assert "42" in site.succeeds("config", "get", "limit")


def test_a_restored_copy_does_not_take_over_during_a_deploy_of_the_former_store(site: Site) -> None:
    (site.folder / "proj.py").write_text(PROJECT)
    found(site)
    backup, old = site.folder / "good.jobguard", site.folder / "old"
    shutil.copytree(site.out, old)

    def start_services(folder: str) -> None:
        site.env["JOBGUARD_CONFIG_DIR"] = f"{folder}/app"
        site.start(f"{folder}-worker", f"celery -A proj worker --concurrency 1 --hostname {folder}@host")
        site.start(f"{folder}-beat", f"celery -A proj beat --schedule {folder}-beat")
        del site.env["JOBGUARD_CONFIG_DIR"]

    with redis(site.folder / "redis") as broker:
        site.env |= {"BROKER": broker.url, "JOBGUARD_ENABLED": "1"}
        start_services("old")
        eventually(lambda: "Ran on old@" in site.succeeds("runs", "list"), PATIENCE_S, "the job runs")
        site.succeeds("store", "backup", backup, user="admin")
        site.succeeds("cluster", "init", f"{SECOND}:{site.port}", "--out", site.folder / "new")
        site.out = site.folder / "new"
        shutil.copy(old / "app" / "password", site.out / "app")
        data = site.folder / "data" / SECOND
        site.succeeds("store", "restore", backup, "--config-dir", site.out / SECOND, "--data-dir", data)
        site.start(SECOND, f"jobguard store --config-dir new/{SECOND} --data-dir {data}")
        site.logs(SECOND, "ready:")
        with site.client("app") as app:
            for beat_in_backup in app.prefix(app.key("elections", "beat")).kvs:
                app.revoke(beat_in_backup.lease)
        site.stop("old-beat")
        start_services("new")
        site.logs("new-beat", "refuses to lead: worker old@host")
        site.stop("old-worker")
        eventually(lambda: "Ran on new@" in site.succeeds("runs", "list"), PATIENCE_S, "it runs in the copy")
