"""Files in memory, which processes share although any of them may be frozen or killed."""

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from jobguard.system.memory_files import MemoryFiles, new_file

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.fixture
def files() -> MemoryFiles:
    return MemoryFiles(new_file("test", for_spawned=False)[0])


@pytest.fixture
def fork() -> Iterator[Callable[[Callable[[], object]], int]]:
    started: list[int] = []

    def start(work: Callable[[], object]) -> int:
        if pid := os.fork():
            started.append(pid)
            return pid
        try:
            work()
            os._exit(0)
        finally:
            os._exit(1)

    yield start
    for pid in started:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def status_of(pid: int, event: int = os.WEXITED) -> int:
    ended = os.waitid(os.P_PID, pid, event | os.WNOWAIT)
    assert ended
    return ended.si_status


def test_files_are_written_listed_and_removed(files: MemoryFiles) -> None:
    assert (files.names(), files.read("a"), files.has("a")) == ([], None, False)
    contents = {"child-1": b"", "child-12": b"/child-1 \0", "large": os.urandom(900_000)}
    for name, content in contents.items():
        files.write(name, b"a longer one before")
        files.write(name, content)
    assert {name: files.read(name) for name in files.names()} == contents
    files.remove("child-1")
    files.write("next")
    assert (files.names(), files.names("child-")) == (["next", "child-12", "large"], ["12"])
    with pytest.raises(OSError, match="no room"):
        files.write("large", bytes(1 << 20))
    assert files.read("large") == contents["large"]


class Killed(BaseException):
    pass


@pytest.mark.parametrize("before", [None, b"as it was"])
def test_a_writer_that_stops_at_any_byte_leaves_the_old_or_the_new(
    before: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pool processes would stop their bodies if they read half of the worker's lease."""
    pwrite, after, seen = os.pwrite, b"what it is to become", set()
    for whole_writes, length in product(range(2), range(65)):
        files, left = MemoryFiles(new_file("test", for_spawned=False)[0]), [True] * whole_writes

        def stops(file: int, content: bytes, at: int, left: list[bool] = left, length: int = length) -> None:
            pwrite(file, content if left else content[:length], at)
            if not (left and left.pop()):
                raise Killed

        if before:
            files.write("lease", before)
        with monkeypatch.context() as patched:
            patched.setattr(os, "pwrite", stops)
            with pytest.raises(Killed):
                files.write("lease", after)
        seen.add(files.read("lease"))
    assert seen == {before, after}


@pytest.mark.slow
def test_processes_and_threads_lose_no_file_and_no_count(
    files: MemoryFiles, fork: Callable[..., int]
) -> None:
    def work(thread: int) -> None:
        for number in range(100):
            with files.locked("count"):
                files.write("count", b"%d" % (int(files.read("count") or 0) + 1))
            name = f"own-{os.getpid()}-{thread}-{number}"
            files.write(name, name.encode())
            assert files.read(name) == name.encode()
            assert files.read("count")
            if number % 2:
                files.remove(name)

    def in_threads() -> None:
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(work, range(3)))

    pids = [fork(in_threads) for _ in range(3)]
    assert list(map(status_of, pids)) == [0] * 3
    assert (files.read("count"), len(files.names("own-"))) == (b"900", 450)
    assert all(files.read(f"own-{each}") == f"own-{each}".encode() for each in files.names("own-"))


@pytest.mark.slow
def test_a_frozen_process_holds_up_only_its_own_name_and_a_dead_one_nothing(
    files: MemoryFiles, fork: Callable[..., int]
) -> None:
    def freezes_while_it_creates() -> None:
        os.pwrite = lambda *_: os.kill(os.getpid(), signal.SIGSTOP)  # type: ignore[assignment]
        with files.locked("count"):
            files.write("count", b"1")

    status_of(pid := fork(freezes_while_it_creates), os.WSTOPPED)
    with files.locked("other", wait=False):
        files.write("other", b"2")
    assert (files.names(), files.read("other")) == (["other"], b"2")
    with pytest.raises(BlockingIOError), files.locked("count", wait=False):
        pass
    os.kill(pid, signal.SIGKILL)
    status_of(pid)
    with files.locked("count", wait=False):
        assert files.read("count") is None


def test_a_writer_writes_its_own_file_even_after_another_took_its_place(files: MemoryFiles) -> None:
    write = files.writer("mine")
    write(b"1")
    assert files.read("mine") == b"1"
    files.remove("mine")
    assert files.names() == []
    files.write("other", b"theirs")
    write(b"2")
    assert (files.read("mine"), files.read("other")) == (b"2", b"theirs")
