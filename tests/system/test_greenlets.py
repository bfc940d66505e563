"""Threads of the operating system run beside greenlets in a process that gevent has patched."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from jobguard.client import Client
from tests.harness.certificates import Authority
from tests.harness.stores import Cluster

pytestmark = pytest.mark.slow


def test_a_thread_that_logs_waits_for_no_greenlet() -> None:
    """A greenlet held the lock of a log handler during a slow write, which stopped the renewals of leases."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import io, logging
        import gevent
        from jobguard.system.threads import native_thread, write_log

        written, went_on = io.StringIO(), []
        handler = logging.StreamHandler(written)
        log = logging.getLogger("beside")
        log.addHandler(handler)

        def target():
            write_log(log.error, "from a %s", "thread", exc_info=ValueError("why"))
            went_on.append(True)

        with gevent.Timeout(30):
            handler.acquire()
            native_thread(target, "a thread", lambda: None).start()
            while not went_on:
                gevent.sleep(0.01)
            assert written.getvalue() == ""
            handler.release()
            while "ValueError: why" not in written.getvalue():
                gevent.sleep(0.01)
        assert written.getvalue().startswith("from a thread")
        write_log(log.warning, "from a greenlet")
        assert written.getvalue().endswith("from a greenlet\\n")
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=100)


def test_each_greenlet_has_with_blocks_of_its_own() -> None:
    """Another greenlet may wait for the lock of a `with` block. The greenlet in it would wait for itself."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import sys
        from types import SimpleNamespace
        import gevent
        from jobguard.client import Client
        from jobguard.locking.held_places import HeldPlace, refuse_endless_wait
        from jobguard.locking.lock_queue import Place, root

        client = Client()
        line = root(client, "lock", "l")
        place = Place(client, SimpleNamespace(state="held"), line, f"{line}/1/a")
        HeldPlace(place, sys._getframe()).give_to_caller()
        gevent.spawn(refuse_endless_wait, client, "lock", "l").get()
        try:
            refuse_endless_wait(client, "lock", "l")
        except RuntimeError:
            raise SystemExit(0)
        raise SystemExit("not refused")
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=100)


def test_greenlets_share_a_lock_although_threads_are_not_patched(store: Cluster) -> None:
    """The threads that renew their leases must not use the greenlets' sockets."""
    program = """
        from gevent import monkey
        monkey.patch_all(thread=False)
        import sys
        import gevent
        import jobguard

        client = jobguard.Client(sys.argv[1], namespace="real threads", timeout=30)
        lock, inside = client.lock("l", 600), []

        def work(number):
            with lock as held:
                inside.append(number)
                session = held._holds[0].place.session
                deadline = session.deadline
                session._wake.set()
                while session.deadline == deadline:
                    gevent.sleep(0.01)
                session._wake.clear()
                assert inside.pop() == number

        gevent.joinall([gevent.spawn(work, number) for number in range(3)], raise_error=True)
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program), *store.endpoints], check=True, timeout=60)


def test_a_thread_that_reads_a_renewed_certificate_waits_for_no_greenlet(tmp_path: Path) -> None:
    """The thread renews a lease. It logs what it read, or could not read, without waiting for a lock."""
    pair = Authority(tmp_path).issue("client")
    program = """
        from gevent import monkey
        monkey.patch_all()
        import io, logging, sys
        from pathlib import Path
        import gevent
        from jobguard.system.threads import native_thread
        from jobguard.etcd.tls import Certificates

        written = io.StringIO()
        handler = logging.StreamHandler(written)
        log = logging.getLogger("jobguard.tls")
        log.addHandler(handler)
        log.setLevel(logging.INFO)
        cert, key = map(Path, sys.argv[1:])
        certificates = Certificates(cert=cert, key=key)

        def look():
            thread = native_thread(certificates.context, "a thread", lambda: None)
            thread.start()
            thread.join()

        with gevent.Timeout(30):
            handler.acquire()
            there = key.read_bytes()
            for now in b"no key", there:
                key.write_bytes(now)
                look()
            key.unlink()
            look()
            handler.release()
            while written.getvalue().count("\\n") < 3:
                gevent.sleep(0.01)
        for each in "holds no private key", "read again", "cannot be read":
            assert each in written.getvalue()
    """
    command = [sys.executable, "-c", textwrap.dedent(program), str(pair.cert), str(pair.key)]
    subprocess.run(command, check=True, timeout=100)


def test_a_thread_that_ended_leaves_no_descriptors() -> None:
    """Each lease has a thread. After some hundred locks a process had no descriptors left."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import os
        import gevent
        from jobguard.system.threads import native_thread

        def descriptors():
            return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))

        def one():
            thread = native_thread(lambda: None, "a thread", lambda: None)
            thread.start()
            thread.join()

        with gevent.Timeout(60):
            one()
            before = None
            while (now := descriptors()) != before:  # gevent's own are being made
                before = now
                gevent.sleep(0.1)
            for _ in range(20):
                one()
            while descriptors() > before:
                gevent.sleep(0.01)
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=100)


def test_a_thread_whose_starter_is_gone_logs_all_the_same_and_goes_on() -> None:
    """A session may be made in a thread of gevent's pool that ends earlier. Its renewals must go on."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import io, logging, os, time
        import gevent
        from gevent import threadpool
        from jobguard.system.threads import native_thread, write_log

        written, hubs, went_on = io.StringIO(), [], []
        log = logging.getLogger("beside")
        log.addHandler(logging.StreamHandler(written))
        original_sleep = monkey.get_original("time", "sleep")

        def target():
            while not hubs[0].dead:
                original_sleep(0.01)
            write_log(log.error, "from a thread")
            went_on.append(True)

        def start():
            hubs.append(gevent.get_hub())
            native_thread(target, "a thread", lambda: None).start()

        with gevent.Timeout(30):
            pool = threadpool.ThreadPool(1)
            pool.apply(start)
            pool.kill()
            while not went_on or "from a thread" not in written.getvalue():
                gevent.sleep(0.01)
        os._exit(0)  # gevent tells stderr of its dead hub meanwhile, which Python would abort for
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=100)


def test_all_threads_have_ended_when_the_interpreter_ends() -> None:
    """One that woke up later was ended in greenlet's own code, and one program in twenty ended by SIGSEGV."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import atexit, os, sys
        from threading import Event

        # Registered first, so called last.
        atexit.register(lambda: os._exit(len(sys._current_frames()) - 1))

        from jobguard.system import threads
        from jobguard.system.threads import native_thread

        threads._WAIT_AT_EXIT_S = 60
        begun, stopping = Event(), Event()

        def target():
            begun.set()
            stopping.wait(60)

        native_thread(target, "a thread", stopping.set).start()
        begun.wait(60)
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=100)


def test_a_forked_child_waits_for_no_thread_of_its_parent() -> None:
    program = """
        from gevent import monkey
        monkey.patch_all()
        import os
        from threading import Event
        from jobguard.system import threads

        threads._WAIT_AT_EXIT_S = 1000
        begun, stopping = Event(), Event()

        def target():
            begun.set()
            stopping.wait(60)

        threads.native_thread(target, "a thread", stopping.set).start()
        begun.wait(60)
        if child := os.fork():
            raise SystemExit(os.waitpid(child, 0)[1])
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=100)


def test_a_program_that_ends_with_a_lock_says_nothing(client: Client) -> None:
    """The connection that had renewed the lock's lease belonged to a thread that was gone."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import sys
        import gevent
        from jobguard.client import Client

        client = Client(sys.argv[2:], namespace=sys.argv[1], timeout=30)
        lock = client.lock("l", ttl=9)
        lock.acquire()
        began = lock.seconds_left()
        with gevent.Timeout(60):
            while lock.seconds_left() <= began:
                began = lock.seconds_left()
                gevent.sleep(0.01)
    """
    command = [sys.executable, "-c", textwrap.dedent(program), client.namespace, *client.urls]
    ended = subprocess.run(command, check=True, timeout=100, capture_output=True, text=True)
    assert ended.stderr == ""


def test_greenlets_share_locks_semaphores_runs_and_configuration(client: Client) -> None:
    program = """
        from gevent import monkey
        monkey.patch_all()
        import sys
        import gevent
        import msgspec
        from jobguard.client import Client

        class Database(msgspec.Struct, frozen=True):
            host: str

        client = Client(sys.argv[2:], namespace=sys.argv[1], timeout=30)
        blocks = client.lock("l"), client.semaphore("s", 2), client.election("e")
        database, inside, seen = client.config("db", Database), [0, 0, 0], []
        nightly = client.once("o", cron="0 2 * * *", zone="UTC")(lambda: gevent.sleep(0.01) or "done")
        results = []
        database.on_change(seen.append)

        def work(number):
            for place, block in enumerate(blocks[: 2 if number else 3]):
                with block:
                    inside[place] += 1
                    assert inside[place] <= 2 - (place != 1)
                    gevent.sleep(0.001)
                    inside[place] -= 1
            database.update(host=f"db{number}")
            assert database.value.host.startswith("db")
            results.append(nightly())

        with gevent.Timeout(90):
            gevent.joinall([gevent.spawn(work, number) for number in range(6)], raise_error=True)
            while not seen:
                gevent.sleep(0.01)
        assert sorted(results, key=str) == [*[None] * 5, "done"]
        client.close()
    """
    command = [sys.executable, "-c", textwrap.dedent(program), client.namespace, *client.urls]
    subprocess.run(command, check=True, timeout=100)


@pytest.mark.one_store
def test_a_greenlet_that_leaves_the_gate_wakes_the_task_behind_it(client: Client) -> None:
    """All greenlets see the running loop as their own, so asyncio itself would not wake it."""
    program = """
        from gevent import monkey
        monkey.patch_all()
        import asyncio, sys
        import gevent
        from jobguard.client import Client

        client = Client(sys.argv[2:], namespace=sys.argv[1], timeout=30)
        lock = client.lock("l")

        def plain():
            with lock:
                pass

        async def awaited():
            async with lock:
                pass

        with gevent.Timeout(30):
            with client.lock("l"):
                first = gevent.spawn(plain)
                gevent.sleep(0.2)
                second = gevent.spawn(asyncio.run, awaited())
                gevent.sleep(0.2)
            gevent.joinall([first, second], raise_error=True)
    """
    command = [sys.executable, "-c", textwrap.dedent(program), client.namespace, *client.urls]
    subprocess.run(command, check=True, timeout=100)
