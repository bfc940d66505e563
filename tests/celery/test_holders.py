"""Each kind of holder, crossed with what can happen to it. Exactly the right holder learns of it.

Leases last ten minutes, so none ends by chance. They are renewed many times a second instead, and a test ends
one by moving its deadline.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context

import jobguard
from jobguard import observe
from jobguard.celery.task.options import call_limits
from jobguard.celery.task.options.call_limit_option import read_option
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.celery.worker.main_process import MainProcess
from jobguard.celery.worker.shared import Shared
from jobguard.celery.worker.worker_entry import advertisement
from jobguard.client import Client
from jobguard.errors import LeaseNotFound, LockLost, NotHolder
from jobguard.lock import holders
from jobguard.operate.audited import Actor
from jobguard.operate.release_holders import release
from jobguard.session import Session, State
from jobguard.settings import Settings
from jobguard.system.threads import native_thread
from tests.harness.child_process import in_child
from tests.harness.proxy import Proxy, proxied
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow

TTL, PATIENCE_S = 600, 60
BLOCKS: dict[str, Callable[[Client, str], Any]] = {
    "lock": lambda client, name: client.lock(name, TTL),
    "semaphore": lambda client, name: client.semaphore(name, 2, TTL),
    "election": lambda client, name: client.election(name, TTL),
    "once": lambda client, name: client.once(name, every="1d", zone="UTC", ttl=TTL),
}
HOLDERS = [*BLOCKS, *(f"{each} in asyncio" for each in BLOCKS), "task option"]

Check = Callable[[], None]
Body = Callable[[Check], None]


class Holder:
    """A thread inside its block, which runs there whatever the test asks."""

    def __init__(self, hold: Callable[[Body], object]) -> None:
        self._asked = SimpleQueue[tuple[Body, Future[Any]] | None]()
        self._ended = Future[Any]()
        threading.Thread(target=_settle, args=(self._ended, partial(hold, self._serve)), daemon=True).start()
        assert self.ask(lambda check: check()) is None

    def _serve(self, check: Check) -> None:
        while asked := self._asked.get():
            _settle(asked[1], partial(asked[0], check))

    def ask(self, body: Body) -> BaseException | None:
        self._asked.put((body, answer := Future[Any]()))
        return answer.exception(PATIENCE_S)

    def knows_of_loss(self) -> bool:
        error = self.ask(lambda check: check())
        assert error is None or isinstance(error, NotHolder), error
        return error is not None

    def leave(self) -> BaseException | None:
        """End the block, and return what that has raised."""
        self._asked.put(None)
        return self._ended.exception(PATIENCE_S)


def _settle(future: Future[Any], work: Callable[[], object]) -> None:
    try:
        future.set_result(work())
    except BaseException as error:  # noqa: BLE001 - the test gets it
        future.set_exception(error)


class Host:
    """A process with one kind of holder. It reaches the store by `wire`, and is frozen unless it `runs`."""

    def __init__(self, kind: str, wire: Proxy, namespace: str, stack: ExitStack) -> None:
        self.kind, self.wire, self._stack = kind, wire, stack
        self.client = stack.enter_context(Client([wire.url], namespace=namespace, timeout=30))
        self.sessions: list[Session] = []
        self.runs = threading.Event()
        self.runs.set()
        self._worker: tuple[MainProcess, PoolProcess] | None = None

    def hold(self, name: str) -> Holder:
        holder = Holder(partial(self._in_task if self.kind == "task option" else self._in_block, name))
        self._stack.callback(holder.leave)
        return holder

    def _in_block(self, name: str, body: Body) -> None:
        block = BLOCKS[self.kind.split()[0]](self.client, name)

        async def in_asyncio() -> None:
            async with block as held:
                body(held.check)

        if self.kind.endswith("asyncio"):
            asyncio.run(in_asyncio())
        else:
            with block as held:
                body(held.check)

    def start_worker(self) -> None:
        directory = WorkerDirectory.make()
        settings = Settings(
            endpoints=self.client.urls, namespace=self.client.namespace, session_ttl=TTL, timeout=30
        )
        shared = Shared(
            settings, directory, "w@test", lambda: self._worker[1].reports() if self._worker else []
        )
        main = MainProcess(shared, advertisement("w@test", "threads", 2))
        main.start()
        self._stack.callback(main.stop)
        eventually(lambda: main.shared.lease.spared_until, PATIENCE_S)
        self._worker = main, PoolProcess(settings, directory)

    def _in_task(self, name: str, body: Body) -> None:
        assert self._worker
        app = Celery(set_as_current=False)

        @app.task(name="work", shared=False, jobguard={"lock": []})
        def work() -> None:
            body(jobguard.held().check)

        option = read_option(work)
        assert option
        call_limits.run(self._worker[1], option, work, Context({"id": name}), name, work.run)

    def pass_a_third_of_the_ttl(self) -> None:
        if self._worker:
            self._worker[0]._audit()
        # The second renewal from now follows a whole look for the key.
        for session in self.living() * 2:
            before = session.deadline
            eventually(lambda it=session, was=before: it.deadline != was or not it.deadline, PATIENCE_S)

    def pass_the_ttl(self) -> None:
        """Let the deadlines pass. A renewal that was on its way may set one again."""
        for session in self.living():

            def has_passed(session: Session = session) -> bool:
                session._deadline -= 10 * TTL
                return session.state is State.LOST

            eventually(has_passed, PATIENCE_S)

    def living(self) -> list[Session]:
        return [each for each in self.sessions if each.state is not State.LOST]


@pytest.fixture
def operator(client: Client, request: pytest.FixtureRequest) -> Iterator[Client]:
    with Client(client.urls, namespace=request.node.nodeid, timeout=30) as found:
        yield found


@pytest.fixture(params=HOLDERS)
def hosts(
    request: pytest.FixtureRequest, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Host, Host]]:
    by_url: dict[str, Host] = {}

    def renewing_often(keep_alive: Any, *more: Any) -> Any:
        session = keep_alive.__self__
        host, wait = by_url[session.client.urls[0]], session._wake.wait
        host.sessions.append(session)
        session._wake.wait = lambda _: (wait(0.02), host.runs.wait())
        return native_thread(keep_alive, *more)

    monkeypatch.setattr("jobguard.session.native_thread", renewing_often)
    with ExitStack() as stack:
        for _ in range(2):
            host = Host(
                request.param, stack.enter_context(proxied(operator.urls[0])), operator.namespace, stack
            )
            by_url[host.client.urls[0]] = host
            if host.kind == "task option":
                host.start_worker()
        here, there = by_url.values()
        yield here, there
        here.runs.set()
        here.wire.thaw()


def release_by_hand(operator: Client, name: str) -> None:
    """No command releases a leadership, so its key is deleted as etcdctl would."""
    for queue in holders(operator, name, kind="election"):
        operator.delete(queue.holder.key)
    for lock in observe.locks(operator, name=name).items:
        release(operator, lock.id, revision=lock.revision, actor=Actor(by="ann", via="test", reason="stuck"))


def assert_ends_as_lost(host: Host, holder: Holder) -> None:
    error = holder.leave()
    # Programs loop around an election's block, so that does not raise.
    assert error is None if host.kind.startswith("election") else isinstance(error, LockLost), error


def test_released(hosts: tuple[Host, Host], operator: Client) -> None:
    here, _ = hosts
    stuck, healthy = here.hold("stuck"), here.hold("healthy")
    release_by_hand(operator, "stuck")
    here.pass_a_third_of_the_ttl()
    assert (stuck.knows_of_loss(), healthy.knows_of_loss()) == (True, False)
    assert_ends_as_lost(here, stuck)
    assert healthy.leave() is None


def test_frozen(hosts: tuple[Host, Host], operator: Client) -> None:
    here, there = hosts
    frozen = here.hold("work")
    here.runs.clear()
    leases = [each.lease_id for each in here.living()]
    here.pass_the_ttl()
    for lease in leases:
        with suppress(LeaseNotFound):
            operator.revoke(lease)
    successor = there.hold("work")
    eventually(frozen.knows_of_loss, PATIENCE_S)
    here.runs.set()
    assert_ends_as_lost(here, frozen)
    there.pass_a_third_of_the_ttl()
    assert not successor.knows_of_loss()
    assert successor.leave() is None


def test_forked(hosts: tuple[Host, Host]) -> None:
    here, _ = hosts
    holder, parent = here.hold("work"), os.getpid()

    def in_the_child(check: Check) -> None:
        assert os.getpid() != parent
        if here.kind == "task option":
            # The key is on the worker's lease, so it also covers the processes that the task starts.
            check()
        else:
            with pytest.raises(NotHolder):
                check()

    assert holder.ask(lambda check: in_child(partial(in_the_child, check))) is None
    here.pass_a_third_of_the_ttl()
    assert not holder.knows_of_loss()
    assert holder.leave() is None


def test_cut_off_from_the_store(hosts: tuple[Host, Host], operator: Client) -> None:
    here, there = hosts
    cut_off, healthy = here.hold("ours"), there.hold("theirs")
    here.wire.freeze()
    assert not cut_off.knows_of_loss()
    leases = [each.lease_id for each in here.living()]
    here.pass_the_ttl()
    eventually(cut_off.knows_of_loss, PATIENCE_S)
    # The holder knows it before the store could let another one in.
    assert all(operator.time_to_live(each).TTL > 0 for each in leases)
    there.pass_a_third_of_the_ttl()
    assert not healthy.knows_of_loss()
    assert healthy.leave() is None
