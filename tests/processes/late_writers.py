"""Suspend holders for longer than their leases, and let them write after their successors.

A guarded database has to refuse each of these late writes. `make late-writers` tries it 200 times for each
way to become a holder.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from threading import Thread

from sqlalchemy import create_engine

import jobguard
from jobguard.errors import Fenced
from jobguard.fencing import Holder
from jobguard.fencing.sqlalchemy import advance, create_guards
from jobguard.once import Turn
from tests.harness.hosts import hosts
from tests.harness.stores import eventually, running

TTL_S = 6
TIMES = {"cron": "0 2 * * *", "zone": "UTC"}
AT_ONCE = 20  # tries that share a suspension

OPTIONS = {
    "jobguard run --lock": ("--wait", "--lock"),
    "jobguard run --once": ("--cron", TIMES["cron"], "--zone", TIMES["zone"], "--once"),
}
"""For each way to hold something in a command: the options before its name."""

KINDS = (*OPTIONS, "client.lock", "client.once")

WRITE = """
while :; do
  echo "{name} $JOBGUARD_TOKEN $JOBGUARD_CLUSTER_ID $$" >>{pipe}
  sleep 1
done
"""

_END = "end\n"

Pids = Callable[[], Iterable[int]]


class Database:
    """Takes writes from a named pipe, and refuses those of a former holder."""

    def __init__(self, folder: Path) -> None:
        self.pipe = folder / "database"
        os.mkfifo(self.pipe)
        self._engine = create_engine(f"sqlite:///{folder}/guards.db")
        create_guards(self._engine)
        self.accepted: dict[str, list[int]] = defaultdict(list)  # the tokens for each resource, as they came
        self.refused: dict[str, set[int]] = defaultdict(set)
        self.writers: dict[tuple[str, int], int] = {}  # the process that has written with a token
        self._thread = Thread(target=self._take_writes, daemon=True)
        self._thread.start()

    def close(self) -> None:
        with open(os.open(self.pipe, os.O_RDWR), "w") as lines:  # which needs no reader
            lines.write(_END)
        self._thread.join()
        self._engine.dispose()

    def _take_writes(self) -> None:
        with open(os.open(self.pipe, os.O_RDWR)) as lines:  # which also writes, so it has no end
            for line in iter(lines.readline, _END):
                resource, *numbers = line.split()
                token, cluster_id, pid = map(int, numbers)
                self.writers[resource, token] = pid
                try:
                    with self._engine.begin() as transaction:
                        advance(transaction, resource, token, cluster_id)
                except Fenced:
                    self.refused[resource].add(token)
                else:
                    self.accepted[resource].append(token)


@contextmanager
def holding(kind: str, names: Sequence[str], endpoints: Sequence[str], pipe: Path) -> Iterator[Pids]:
    """Start holders that go on writing. The result returns their processes."""
    log = pipe.with_name("log")
    if kind in OPTIONS:
        with hosts(endpoints, [0], log) as (host,):
            for name in names:
                write = WRITE.format(name=name, pipe=pipe)
                host.start("--ttl", str(TTL_S), *OPTIONS[kind], name, "--", "sh", "-c", write)
            yield host.started
        return
    env = {**os.environ, "JOBGUARD_ENDPOINTS": ",".join(endpoints)}
    program = [sys.executable, "-m", "tests.processes.late_writers", kind, str(pipe), *names]
    with log.open("ab") as output:
        process = subprocess.Popen(program, env=env, stdout=output, stderr=output, process_group=0)
    try:
        yield lambda: [process.pid]
    finally:
        process.kill()
        process.wait(60)


def late_writes(kind: str, tries: int, endpoints: Sequence[str], folder: Path) -> int:
    """Return how many late writes were refused. Raises AssertionError if one was accepted."""
    names = [f"{kind.replace(' ', '')}-{number}" for number in range(tries)]
    with closing(Database(folder)) as database:
        for begin in range(0, tries, AT_ONCE):
            _try_together(kind, names[begin : begin + AT_ONCE], endpoints, database)
    for name in names:
        assert database.accepted[name] == sorted(database.accepted[name]), name
    return sum(len(database.refused[name]) for name in names)


def _try_together(kind: str, names: Sequence[str], endpoints: Sequence[str], database: Database) -> None:
    accepted, refused = database.accepted, database.refused
    with holding(kind, names, endpoints, database.pipe) as former:
        eventually(lambda: all(accepted[name] for name in names), 60, "the first writes")
        for pid in former():
            os.kill(pid, signal.SIGSTOP)
        token = {name: accepted[name][-1] for name in names}
        with holding(kind, names, endpoints, database.pipe):
            eventually(
                lambda: all(accepted[name][-1] > token[name] for name in names), 60, "the next holders"
            )
            for name in names:  # the writer wakes before all that would stop it
                os.killpg(database.writers[name, token[name]], signal.SIGCONT)
            eventually(lambda: all(token[name] in refused[name] for name in names), 60, "the late writes")


def _hold(kind: str, pipe: str, names: Sequence[str]) -> None:
    """Hold each name in a thread of its own, and write for ever."""

    def write(name: str) -> None:
        holder: Holder
        if kind == "client.lock":
            holder = client.lock(name, TTL_S)
            holder.acquire()
        else:
            turn = client.once(name, ttl=TTL_S, **TIMES).take()
            assert isinstance(turn, Turn)
            holder = turn
        while True:
            with open(pipe, "a") as database:
                print(name, holder.fencing_token, holder.cluster_id, os.getpid(), file=database)
            time.sleep(1)

    client = jobguard.client()
    threads = [Thread(target=write, args=(name,)) for name in names]
    for thread in threads:
        thread.start()


def main() -> None:
    if len(sys.argv) > 2:
        _hold(sys.argv[1], sys.argv[2], sys.argv[3:])
        return
    tries = int(sys.argv[1]) if len(sys.argv) == 2 else 200
    for kind in KINDS:
        with (
            tempfile.TemporaryDirectory(prefix="jobguard-late-") as folder,
            running("jobguard", Path(folder, "store")) as store,
        ):
            print(
                f"{kind}: {late_writes(kind, tries, store.endpoints, Path(folder))} of {tries} refused",
                flush=True,
            )


if __name__ == "__main__":
    main()
