"""From nothing to TLS, users, backups, two beats and the web UI, with the commands of docs/production.md."""

import os
import re
import shutil
import socket
from pathlib import Path

import pytest

from jobguard.errors import NotPermitted
from jobguard.runs.keys import Keys
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually
from tests.manual.production_site import HOSTS, Site, site

__all__ = ["site"]

pytestmark = pytest.mark.release

PROJECT = """
import os
import sys
from celery import Celery

# A busy node must not count as lost.
if "doctor" in sys.argv:
    from jobguard.doctor import store
    from jobguard.observe.facts import cluster

    store._TIMEOUT_S = cluster.MEMBER_ANSWER_S = 30.0

app = Celery("proj", broker=os.environ["BROKER"])
app.conf.beat_schedule = {"hello": {"task": "proj.hello", "schedule": 2.0}}
# A busy host must not make a run late, missed or skipped.
app.conf.jobguard_jobs = {"hello": {"overlap": "allow", "catch_up": {"all": 50}, "start_deadline": 3600}}


@app.task
def hello():
    pass
"""
ADDED = "127.0.0.5"


def test_a_secure_cluster_from_its_first_start_to_a_restore(site: Site) -> None:
    site.succeeds("cluster", "init", *(f"{host}:{site.port}" for host in HOSTS), "--out", site.out)
    the_nodes_never_serve_openly(site)
    with redis(site.folder / "redis") as broker:
        site.env |= {"BROKER": broker.url, "JOBGUARD_ENABLED": "1", "JOBGUARD_CONFIG_DIR": "cluster/app"}
        the_apps_folder_is_all_that_programs_need(site)
    certificates_are_renewed_and_a_host_is_added(site)
    a_lost_disk_is_replaced(site)
    a_backup_is_restored_with_its_users(site)


def the_nodes_never_serve_openly(site: Site) -> None:
    first = HOSTS[0]
    site.start_node(first)
    site.logs(first, "not serving clients until authentication is on")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((first, site.port)).close()
    assert site.stop(first) == 0
    for host in HOSTS:
        site.start_node(host)
    for host in HOSTS:
        site.logs(host, "ready:")
        site.rejects_strangers(host)
        site.logs(host, "backed up to")
    with site.client("app") as app, pytest.raises(NotPermitted):
        app.put("/other", "1")
    assert site.jobguard("cluster", "user", "list").exit_code != 0
    with site.client("app") as app:
        backups = app.status().backups
        assert backups is not None
        assert (backups.age_s is not None, backups.stopped) == (True, False)


def the_apps_folder_is_all_that_programs_need(site: Site) -> None:
    (site.folder / "proj.py").write_text(PROJECT)
    programs = {
        "worker": "celery -A proj worker --concurrency 1",
        "beat1": "celery -A proj beat --schedule beat1",
        "beat2": "celery -A proj beat --schedule beat2",
        "web": f"jobguard web --bind 127.0.0.1:{site.web_port}",
    }
    for name, command in programs.items():
        site.start(name, command)
    eventually(lambda: "Ran on celery@" in site.succeeds("runs", "list"), 90, "the job runs")
    site.logs("web", f"Sign in with the token in {site.out / 'app' / 'web-token'}")
    token = {"Authorization": f"Bearer {(site.out / 'app' / 'web-token').read_text().strip()}"}
    assert site.get("/api/v1/cluster", {}).status == 401
    eventually(lambda: b'"well"' in site.get("/api/v1/cluster", token).body, 60, "the UI sees the store")
    site.becomes_well()
    eventually(lambda: "1 on standby" in site.jobguard("doctor").stdout, 60, "both beats are up")
    site.start("doctor", "celery -A proj jobguard doctor")
    assert site.running["doctor"].wait(90) == 0
    findings = (site.folder / "doctor.log").read_text()
    if site.had_outage():
        findings = re.sub(r"warn +jobs +An outage of the store.*", "", findings)
    assert set(re.findall(r"^(?:warn|fail) +(\w+)", findings, re.MULTILINE)) == {"notify", "heartbeat"}, (
        findings
    )
    site.start("run", "jobguard run --lock nightly -- touch done")
    assert site.running["run"].wait(90) == 0
    assert (site.folder / "done").exists()
    for name in programs:
        assert site.stop(name) == 0


def certificates_are_renewed_and_a_host_is_added(site: Site) -> None:
    site.succeeds("cluster", "renew", "--out", site.out)
    for _ in range(2):  # as after an interruption
        site.succeeds("cluster", "add-host", f"{ADDED}:{site.port}", "--out", site.out)
    site.start_node(ADDED)
    site.logs(ADDED, "ready:")
    site.rejects_strangers(ADDED)
    with site.client("app") as app:
        assert len(app.urls) == 4
        eventually(lambda: [each.isLearner for each in app.members()] == [False] * 4, 60, "the fourth votes")
    assert "a member already" in site.succeeds(
        "cluster", "add-host", f"{ADDED}:{site.port}", "--out", site.out
    )
    taken = site.jobguard("cluster", "add-host", f"s5={ADDED}:{site.port}", "--out", site.out)
    assert ("has this name or this address" in taken.stderr, (site.out / "s5").exists()) == (True, False)


def a_lost_disk_is_replaced(site: Site) -> None:
    """In the order of a pod, which is restarted before the operator has done anything."""
    host = HOSTS[2]
    assert site.stop(host) == 0
    shutil.rmtree(site.folder / "data" / host)
    site.start_node(host)
    assert site.running[host].wait(90) == 1
    site.logs(host, "member replace")
    site.succeeds("cluster", "member", "replace", host, "--config-dir", site.out / "admin")
    site.start_node(host)
    site.logs(host, "ready:")
    site.rejects_strangers(host)
    site.logs(host, "backed up to")


def a_backup_is_restored_with_its_users(site: Site) -> None:
    site.succeeds("store", "backup", site.folder / "by-hand.jobguard", user="admin")
    site.succeeds("schedules", "add", "yearly", "--task", "proj.hello", "--cron", "0 0 1 1 *")
    site.succeeds("pause", "hello", "--reason", "for the move")
    site.succeeds("config", "set", "limit", "42")
    kept = what_operators_made(site)
    backup = next_scheduled_backup(site, HOSTS[0])
    for host in (ADDED, *HOSTS):
        assert site.stop(host) == 0
    backup = backup.rename(site.folder / backup.name)
    (site.folder / "data").rename(site.folder / "old")
    for host in HOSTS[:2]:
        data = site.folder / "data" / host
        site.succeeds("store", "restore", backup, "--config-dir", site.out / host, "--data-dir", data)
        site.start_node(host)
    site.logs(HOSTS[0], "ready:")
    site.rejects_strangers(HOSTS[0])
    assert what_operators_made(site) == kept
    assert "Ran on celery@" in site.succeeds("runs", "list")
    site.succeeds("config", "set", "restored", "true")


def what_operators_made(site: Site) -> dict[bytes, bytes]:
    with site.client("app") as app:
        parts = ("schedules", "controls", "config", "done", "audit")
        found = [app.prefix(Keys().prefix(part)).kvs for part in parts]
    assert all(found)
    return {kv.key: kv.value for kvs in found for kv in kvs}


def next_scheduled_backup(site: Site, host: str) -> Path:
    """Make the first backup, which is empty, two hours older. A node that starts sees that one is due."""
    (first,) = site.backups(host)
    os.utime(first, (first.stat().st_mtime - 7200,) * 2)
    assert site.stop(host) == 0
    site.start_node(host)
    site.logs(host, "backed up to")
    (second,) = {*site.backups(host)} - {first}
    return second
