"""The faults of the drills. Each is a context manager, whose end is the repair."""

import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from tests.drills.record import LONG, Switch
from tests.drills.servers import BROKER_ROUND_TRIP_S, Redis
from tests.drills.site import Site
from tests.harness.actors import Actor
from tests.harness.distance import distant
from tests.harness.patience import PATIENCE_S
from tests.harness.postgres import Postgres
from tests.harness.stores import Node, eventually, leader_of
from tests.harness.strace import SYNCS, trace_calls

Lasting = AbstractContextManager[None]
Fault = Callable[[Site], Lasting]
NodeFault = Callable[[Node], Lasting]

_TWO_HOURS_S = 7200
_RERUNS = 3
_CLAIM_ARRIVES_S = 0.3

# --- the store ------------------------------------------------------------------------------------


def of_all(fault: NodeFault) -> Fault:
    return lambda site: _together(fault, site.store.nodes)


def of_leader(fault: NodeFault) -> Fault:
    return lambda site: fault(leader_of(site.store.nodes))


def of_followers(fault: NodeFault) -> Fault:
    """Spare the leader, because a store that still answers reads is the hardest to notice."""
    return lambda site: _together(fault, [node for node in site.store.nodes if not node.leads()])


@contextmanager
def _together[Part](fault: Callable[[Part], Lasting], parts: Iterable[Part]) -> Iterator[None]:
    with ExitStack() as stack:
        for part in parts:
            stack.enter_context(fault(part))
        yield


@contextmanager
def node_killed(node: Node) -> Iterator[None]:
    node.kill()
    yield
    node.start()


@contextmanager
def node_frozen(node: Node) -> Iterator[None]:
    node.pause()
    yield
    node.resume()


def tenth_of_a_core(node: Node) -> Lasting:
    """Let the node run for 10 ms in each 100, as the CPU limit of a busy container does."""

    def throttle() -> None:
        with node_frozen(node):
            time.sleep(0.09)

    return _repeatedly(throttle, every_s=0.01)


def disk_hangs(node: Node) -> Lasting:
    return _injected(node, SYNCS, "delay_enter=1000s")


def disk_slow(node: Node) -> Lasting:
    """The event loop never syncs, as tests/processes/test_fsync.py shows."""
    return _injected(node, SYNCS, "delay_enter=300ms", spares_loop=True)


def disk_full(node: Node) -> Lasting:
    return _injected(node, "pwrite64", "error=ENOSPC")


@contextmanager
def _injected(node: Node, calls: str, effect: str, *, spares_loop: bool = False) -> Iterator[None]:
    options = (f"--inject={calls}:{effect}", f"--output={os.devnull}", "--quiet=attach")
    tracer = trace_calls(node, calls, *options, spares_loop=spares_loop)
    try:
        yield
        assert tracer.poll() is None, f"strace has ended early: {tracer.communicate()[1]!r}"
    finally:
        tracer.send_signal(signal.SIGINT)
        tracer.communicate(timeout=PATIENCE_S)


@contextmanager
def certificate_expired(site: Site) -> Iterator[None]:
    """The node reads its renewed certificate without a restart."""
    assert site.tls
    site.tls.node.replace_by(site.tls.authority.issue("old", "127.0.0.1", expired=True))
    with _repeatedly(lambda: _cut_store_connections(site), every_s=5.0):
        yield
    site.tls.node.replace_by(site.tls.authority.issue("renewed", "127.0.0.1"))


def _cut_store_connections(site: Site) -> None:
    for distance in site.servers.of_beats.store:
        distance.cut()


@contextmanager
def _repeatedly(work: Callable[[], None], every_s: float) -> Iterator[None]:
    is_over = threading.Event()

    def repeat() -> None:
        work()
        while not is_over.wait(every_s):
            work()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@contextmanager
def tables_locked(site: Site) -> Iterator[None]:
    with _database(site).admin(site.servers.database) as admin, admin.transaction():
        tables = admin.execute("SELECT 'jobguard.' || tablename FROM pg_tables WHERE schemaname = 'jobguard'")
        admin.execute(f"LOCK TABLE {', '.join(table for (table,) in tables)}")
        yield


@contextmanager
def connections_exhausted(site: Site) -> Iterator[None]:
    _alter_role(site, "CONNECTION LIMIT 0")
    _cut_store_connections(site)
    yield
    _alter_role(site, "CONNECTION LIMIT -1")


@contextmanager
def database_password_changed(site: Site) -> Iterator[None]:
    _alter_role(site, "PASSWORD 'rotated'")
    _cut_store_connections(site)
    yield
    site.servers.database_password = "rotated"
    site.restart_with_new_passwords()


def _alter_role(site: Site, change: str) -> None:
    with _database(site).admin() as admin:
        admin.execute(f"ALTER ROLE guarded {change}")


def _database(site: Site) -> Postgres:
    (server,) = site.store.nodes
    assert isinstance(server, Postgres)
    return server


def read_only(server: Node) -> Lasting:
    return _configured(server, "default_transaction_read_only", "on")


def commits_hang(server: Node) -> Lasting:
    return _configured(server, "synchronous_standby_names", "absent")


@contextmanager
def _configured(server: Node, setting: str, value: str) -> Iterator[None]:
    assert isinstance(server, Postgres)
    with server.admin() as admin:
        admin.execute(f"ALTER SYSTEM SET {setting} = '{value}'")
        admin.execute("SELECT pg_reload_conf()")
        yield
        admin.execute(f"ALTER SYSTEM RESET {setting}")
        admin.execute("SELECT pg_reload_conf()")


# --- the broker -----------------------------------------------------------------------------------


@contextmanager
def redis_killed(site: Site) -> Iterator[None]:
    site.servers.redis.kill()
    yield
    site.servers.redis.start()


def redis_frozen(site: Site) -> Lasting:
    return _stopped(site.servers.redis.pid)


def backend_frozen(site: Site) -> Lasting:
    """Each unscheduled task then blocks a pool process, so send enough of them."""
    with site.app() as app:
        for _ in range(6):
            app.send_task("thumbnail")
    return _stopped(site.servers.backend.pid)


@contextmanager
def first_sentinel_and_store_frozen(site: Site) -> Iterator[None]:
    """Both run on one host."""
    with _stopped(next(iter(site.servers.sentinels.values()))), of_all(node_frozen)(site):
        yield


@contextmanager
def _stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    yield
    os.kill(pid, signal.SIGCONT)


@contextmanager
def redis_out_of_memory(site: Site) -> Iterator[None]:
    """The worker is idle, because Celery exits if it cannot record a message that it has just fetched."""
    with site.servers.redis.connect() as connection:
        with site.between_unscheduled_tasks():
            connection.config_set("maxmemory", 1)
        yield
        connection.config_set("maxmemory", 0)


@contextmanager
def redis_password_changed(site: Site) -> Iterator[None]:
    with site.servers.redis.connect() as connection:
        connection.config_set("requirepass", "rotated")
        connection.client_kill_filter(skipme=True)
    site.servers.redis.password = "rotated"
    yield
    site.restart_with_new_passwords()


@contextmanager
def rabbitmq_out_of_memory(site: Site) -> Iterator[None]:
    site.servers.rabbitmq.control("set_vm_memory_high_watermark", "0")
    yield
    site.servers.rabbitmq.control("set_vm_memory_high_watermark", "0.4")


# --- the application ------------------------------------------------------------------------------


def of_beats(fault: Callable[[Actor], Lasting]) -> Fault:
    return lambda site: _together(fault, site.beats)


@contextmanager
def killed(actor: Actor) -> Iterator[None]:
    actor.kill()
    yield
    actor.ensure()


@contextmanager
def frozen(actor: Actor) -> Iterator[None]:
    actor.send(signal.SIGSTOP, children=True)
    yield
    actor.send(signal.SIGCONT, children=True)


def worker_paused(site: Site) -> Lasting:
    """Pause the whole worker for eight seconds, again and again, at moments all over its lease's cycle."""

    def pause() -> None:
        with frozen(site.worker):
            time.sleep(8)

    return _repeatedly(pause, every_s=18.0)


def tasks_hang(site: Site) -> Lasting:
    return _switched(site, Switch.TASKS_HANG)


def tasks_die(site: Site) -> Lasting:
    return _switched(site, Switch.TASKS_DIE)


def scheduler_hangs(site: Site) -> Lasting:
    return _switched(site, Switch.SCHEDULER_HANGS)


def one_job_fails(site: Site) -> Lasting:
    return _switched(site, Switch.ONE_JOB_FAILS)


@contextmanager
def schedule_emptied(site: Site) -> Iterator[None]:
    with _switched(site, Switch.EMPTY_SCHEDULE):
        _restart_beats(site)
        yield
    _restart_beats(site)


def _restart_beats(site: Site) -> None:
    """Restart one after the other, as a rolling deploy does."""
    for beat in site.beats:
        beat.restart_until("this beat")


@contextmanager
def clocks_of_beats_ahead(site: Site) -> Iterator[None]:
    site.set_clocks(_TWO_HOURS_S, "beats")
    yield
    site.set_clocks(0, "beats")


@contextmanager
def clocks_jump_and_return(site: Site) -> Iterator[None]:
    """All run on one host. The repair is the command that `status` advises."""
    site.set_clocks(_TWO_HOURS_S, "store", "beats", "others")
    time.sleep(30)
    site.set_clocks(0, "store", "beats", "others")
    yield
    site.follow_advice("schedules rewind")


@contextmanager
def staging_in_namespace(site: Site) -> Iterator[None]:
    """Staging has inherited production's store, and has its own broker and ledger. Production deploys."""
    folder = site.folder / "staging"
    with ExitStack() as stack:
        broker = Redis(folder, stack)
        distance = stack.enter_context(distant(broker.url, BROKER_ROUND_TRIP_S))
        own = {"DRILL_FOLDER": str(folder), "DRILL_BROKER": distance.url(broker.url)}
        worker = site.start_worker("staging-worker", own)
        eventually(lambda: " ready." in worker.said(), PATIENCE_S, "staging's worker")
        beat = site.start_beat("staging-beat", own | site.alarms)
        eventually(lambda: "this beat" in beat.said(), PATIENCE_S, "staging's beat")
        _restart_beats(site)
        yield
        beat.stop()
        worker.stop()


# --- the worker -----------------------------------------------------------------------------------


@contextmanager
def long_job_kills_worker(site: Site) -> Iterator[None]:
    """Each attempt takes all memory, and a supervisor restarts the worker."""
    ended = 0

    def kill_each_attempt() -> None:
        nonlocal ended
        if (started := sum(start.job == LONG for start in site.ledger("starts"))) > ended:
            with frozen(site.worker):
                time.sleep(_CLAIM_ARRIVES_S)
                # Another job's lost run would be a second incident, which ends before this one's repair.
                if site.claimed_jobs() - {LONG}:
                    return
                site.worker.send(signal.SIGKILL, children=True)
            ended = started
            site.worker.kill()
            site.worker.ensure()

    with _repeatedly(kill_each_attempt, every_s=1.0):
        yield
        eventually(lambda: ended > _RERUNS, PATIENCE_S, "the last rerun")
    (site.folder / Switch.LONG_JOB_ENDS).touch()
    # This operator knows that the worker is dead, and so does not wait for a late outcome.
    eventually(lambda: f"{LONG} was lost" in site.look().text, PATIENCE_S, "the report of the loss")
    site.command("runs", "again", LONG)


@contextmanager
def worker_cut_off_from_broker(site: Site) -> Iterator[None]:
    (distance,) = site.servers.of_workers.broker
    distance.admits_new = False
    distance.forget()
    yield
    distance.admits_new = True
    distance.cut()


@contextmanager
def queue_unconsumed(site: Site) -> Iterator[None]:
    with site.app() as app:
        assert app.control.cancel_consumer("celery", reply=True, limit=1, timeout=PATIENCE_S)
        # Redis may still be looking for the worker's last message.
        time.sleep(2)
        yield
        assert app.control.add_consumer("celery", reply=True, limit=1, timeout=PATIENCE_S)


@contextmanager
def descriptors_exhausted(site: Site) -> Iterator[None]:
    idle = _new_pool_processes(site)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    for pid in idle:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    yield
    for pid in {*idle} & {*site.worker.children()}:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


@contextmanager
def new_store_connections_blocked(site: Site) -> Iterator[None]:
    (distance,) = site.servers.of_workers.store
    distance.admits_new = False
    _new_pool_processes(site)
    yield
    distance.admits_new = True
    distance.cut(only_forgotten=True)


def _new_pool_processes(site: Site) -> list[int]:
    """Replace the idle pool processes, as `worker_max_tasks_per_child` does. They have no connection yet."""
    busy = next(start.pid for start in reversed(site.ledger("starts")) if start.job == LONG)
    before = {*site.worker.children()}
    for pid in before - {busy}:
        os.kill(pid, signal.SIGTERM)

    def new() -> list[int]:
        pids = [*{*site.worker.children()} - before]
        return pids if len(pids) == len(before) - 1 else []

    pids = eventually(new, PATIENCE_S, "new pool processes")
    # They need a moment to set themselves up.
    time.sleep(3)
    return pids


@contextmanager
def _switched(site: Site, switch: Switch) -> Iterator[None]:
    (site.folder / switch).touch()
    yield
    (site.folder / switch).unlink()


# --- the first of the two receivers ---------------------------------------------------------------


@contextmanager
def chat_refuses(site: Site) -> Iterator[None]:
    site.other_chat.status = 410
    yield
    site.other_chat.status = 200


@contextmanager
def chat_hangs(site: Site) -> Iterator[None]:
    answers = site.other_chat.free = threading.Semaphore(0)
    yield
    site.other_chat.free = None
    answers.release(len(site.other_chat.requests) + 1)
