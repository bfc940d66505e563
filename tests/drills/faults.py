"""The faults of the drills. Each is a context manager, whose end is the repair."""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

import redis

from tests.drills.record import Switch
from tests.drills.site import Site
from tests.harness.actors import Actor
from tests.harness.patience import PATIENCE_S
from tests.harness.postgres import Postgres
from tests.harness.stores import Node, leader_of
from tests.harness.strace import SYNCS, trace_calls

Lasting = AbstractContextManager[None]
Fault = Callable[[Site], Lasting]
NodeFault = Callable[[Node], Lasting]

# --- the store ------------------------------------------------------------------------------------


def of_all(fault: NodeFault) -> Fault:
    return lambda site: _together(fault, site.store.nodes)


def of_leader(fault: NodeFault) -> Fault:
    return lambda site: fault(leader_of(site.store.nodes))


def of_followers(fault: NodeFault) -> Fault:
    """Spare the leader, because a store that still answers reads is the hardest to notice."""
    return lambda site: _together(fault, [node for node in site.store.nodes if not node.leads()])


@contextmanager
def _together(fault: NodeFault, nodes: list[Node]) -> Iterator[None]:
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(fault(node))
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


@contextmanager
def tenth_of_a_core(node: Node) -> Iterator[None]:
    """Let the node run for 10 ms in each 100, as the CPU limit of a busy container does."""
    repaired = threading.Event()

    def throttle() -> None:
        while not repaired.wait(0.01):
            with node_frozen(node):
                time.sleep(0.09)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        repaired.set()
        thread.join()


def disk_hangs(node: Node) -> Lasting:
    return _injected(node, SYNCS, "delay_enter=1000s")


def disk_slow(node: Node) -> Lasting:
    return _injected(node, SYNCS, "delay_enter=300ms")


def disk_full(node: Node) -> Lasting:
    return _injected(node, "pwrite64", "error=ENOSPC")


@contextmanager
def _injected(node: Node, calls: str, effect: str) -> Iterator[None]:
    tracer = trace_calls(
        node, calls, f"--inject={calls}:{effect}", f"--output={os.devnull}", "--quiet=attach"
    )
    try:
        yield
        assert tracer.poll() is None, f"strace has ended early: {tracer.communicate()[1]!r}"
    finally:
        tracer.send_signal(signal.SIGINT)
        tracer.communicate(timeout=PATIENCE_S)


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
    site.redis.kill()
    yield
    site.redis_pid = site.redis.start()


@contextmanager
def redis_frozen(site: Site) -> Iterator[None]:
    os.kill(site.redis_pid, signal.SIGSTOP)
    yield
    os.kill(site.redis_pid, signal.SIGCONT)


@contextmanager
def redis_out_of_memory(site: Site) -> Iterator[None]:
    with redis.Redis.from_url(site.redis_url) as connection:
        connection.config_set("maxmemory", 1)
        yield
        connection.config_set("maxmemory", 0)


@contextmanager
def rabbitmq_out_of_memory(site: Site) -> Iterator[None]:
    site.rabbitmq.control("set_vm_memory_high_watermark", "0")
    yield
    site.rabbitmq.control("set_vm_memory_high_watermark", "0.4")


# --- the application ------------------------------------------------------------------------------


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


def tasks_hang(site: Site) -> Lasting:
    return _switched(site, Switch.TASKS_HANG)


def one_job_fails(site: Site) -> Lasting:
    return _switched(site, Switch.ONE_JOB_FAILS)


@contextmanager
def schedule_emptied(site: Site) -> Iterator[None]:
    with _switched(site, Switch.EMPTY_SCHEDULE):
        site.beat.restart()
        yield
    site.beat.restart()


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
