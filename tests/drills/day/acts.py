"""What a team does on an ordinary day. Each act waits for its effect, so that no day passes without it."""

import signal
import time
from collections.abc import Callable

from tests.drills import faults
from tests.drills.day.judge import PATIENT_JOB
from tests.drills.record import BY_HAND, PERIOD_S, Entry
from tests.drills.servers import BrokerKind, node_program
from tests.drills.site import Site
from tests.harness import postgres, releases
from tests.harness.patience import PATIENCE_S
from tests.harness.stores import eventually

LATEST_RELEASE = releases.LATEST

_GREYLISTS_S = 300
_BETWEEN_HOSTS_S = 10
_DOWN_S = 3
# This is longer than a worker may be silent before it counts as stuck, and its queue as unserved.
_BUSY_S = 190
# Three of these gaps are the job's own period.
_BETWEEN_CALLS_S = (6, 1, PERIOD_S, PERIOD_S, 3, 11, PERIOD_S, 2, 7, 0)


def greylisted_alarm(site: Site) -> None:
    """Let a job fail, which people need to know. The mail keeps waiting during the next acts."""
    site.mail.greylists_s = _GREYLISTS_S
    with faults.one_job_fails(site):
        eventually(lambda: site.mail.deferred_at, PATIENCE_S, "a deferred mail")


# --- deploys --------------------------------------------------------------------------------------


def deploy(site: Site) -> None:
    _deploy_code(site, "green")


def roll_back(site: Site) -> None:
    _deploy_code(site, "blue")


def _deploy_code(site: Site, code: str) -> None:
    _roll_out(site, {"DRILL_CODE": code})
    _wait_for_run(site, lambda run: run.argument == code, "a run with the new argument")
    _wait_for_run(site, lambda run: run.job == f"only-{code}", "a run of the new job")


def upgrade_jobguard(site: Site) -> None:
    back_up(site)
    _install(site, None)


def roll_jobguard_back(site: Site) -> None:
    _install(site, LATEST_RELEASE)


def _install(site: Site, release: str | None) -> None:
    site.switch_build(release)
    _roll_out(site, {})
    if site.store.kind == "jobguard":
        for node in site.store.nodes:
            flags = node.command[node.command.index("--name") :]
            node.command = [*node_program(release), *flags]
        restart_store(site)
    build = str(releases.build(release) if release else releases.ROOT)
    _wait_for_run(site, lambda run: run.build == build, f"a run by {build}")


def _roll_out(site: Site, variables: dict[str, str]) -> None:
    for actor in (*site.workers, *site.beats, site.web):
        actor.environment |= variables
    for worker in site.workers:
        worker.restart_until(" ready.")
    for beat in site.beats:
        beat.restart_until("beat: Starting")
        time.sleep(_BETWEEN_HOSTS_S)
    site.web.restart()


# --- maintenance ----------------------------------------------------------------------------------


def restart_store(site: Site) -> None:
    for node in site.store.nodes:
        # After SIGTERM, PostgreSQL would wait for all its clients to leave.
        node.kill(signal.SIGINT if site.store.kind == "postgres" else signal.SIGTERM)
        time.sleep(_DOWN_S)
        node.start()
        node.wait_until_ready()
        time.sleep(_BETWEEN_HOSTS_S)


def restart_broker(site: Site) -> None:
    servers = site.servers
    if site.layout.broker is BrokerKind.RABBITMQ:
        servers.rabbitmq.control("stop_app")
        time.sleep(_DOWN_S)
        servers.rabbitmq.control("start_app")
        return
    with servers.redis.connect() as connection:
        # With any such rule, Redis saves its messages when it shuts down.
        connection.config_set("save", "3600 1")
    servers.redis.kill(signal.SIGTERM)
    time.sleep(_DOWN_S)
    servers.redis.start()


def back_up(site: Site) -> None:
    if site.store.kind == "postgres":
        postgres.tool("pg_dump", *site.servers.store_urls()).check_returncode()
    else:
        site.command("store", "backup", str(site.folder / "backup.jobguard"))


# --- other calls ----------------------------------------------------------------------------------


def busy_queue(site: Site) -> None:
    """Keep all pool processes busy, with more tasks than the workers prefetch."""
    until = time.time() + _BUSY_S
    with site.app() as app:
        for _ in range(100):
            app.send_task("busy", [until])
    time.sleep(_BUSY_S / 2)
    _wait_for_run(
        site, lambda run: run.job == PATIENT_JOB and run.at - run.planned > _BUSY_S / 2, "a delayed run"
    )


def calls_by_hand(site: Site) -> None:
    """Send a job's task and arguments from one process, as a button on the team's site does."""
    with site.app() as app:
        for pause_s in _BETWEEN_CALLS_S:
            app.send_task("work")
            time.sleep(pause_s)
    site.command("trigger", "sync")

    def have_all_run() -> bool:
        return sum(run.job == BY_HAND for run in site.ledger("successes")) == len(_BETWEEN_CALLS_S)

    eventually(have_all_run, PATIENCE_S, "one run of each call")


def _wait_for_run(site: Site, fits: Callable[[Entry], bool], what: str) -> None:
    known = len(site.ledger("successes"))
    eventually(lambda: any(map(fits, site.ledger("successes")[known:])), PATIENCE_S, what)
