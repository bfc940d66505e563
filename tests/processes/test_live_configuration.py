"""Ten processes follow a thousand changes of a database's address, although the store's leader is killed."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import msgspec
import pytest

from jobguard.client import Client
from tests.harness.stores import leader_of, nodes

ROOT = Path(__file__).resolve().parents[2]
READERS, CHANGES = 10, 1000

READER = """
import sys, threading, time
import msgspec
import jobguard

class Database(msgspec.Struct, frozen=True):
    host: str
    port: int

ended = threading.Event()
database = jobguard.Client(sys.argv[2:], timeout=30).config("db", Database)

@database.on_change
def changed(now):
    assert now.host == f"db{now.port}"
    print(now.port, time.monotonic(), flush=True)  # the same clock for all processes of a host
    if now.port == int(sys.argv[1]):
        ended.set()

print("ready", database.value.port, flush=True)
ended.wait()
"""


class Database(msgspec.Struct, frozen=True):
    host: str
    port: int


@contextmanager
def readers(urls: list[str], last: int) -> Iterator[list[subprocess.Popen[str]]]:
    with ExitStack() as stack:
        started = []
        for _ in range(READERS):
            command = [sys.executable, "-c", READER, str(last), *urls]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT)
            stack.enter_context(process)
            stack.callback(process.kill)
            started.append(process)
        for process in started:
            assert process.stdout
            assert process.stdout.readline() == "ready 0\n"
        yield started


@pytest.mark.release
def test_no_process_misses_the_last_change_although_the_leader_is_killed() -> None:
    with nodes(3) as cluster, Client([node.url for node in cluster], timeout=30) as client:
        database = client.config("db", Database)
        database.update(host="db0", port=0)
        written: dict[int, float] = {}
        with readers(list(client.urls), CHANGES) as processes:
            for number in range(1, CHANGES + 1):
                if number == CHANGES // 2:
                    leader_of(cluster).kill()
                written[number] = time.monotonic()
                database.update(host=f"db{number}", port=number)
            seen = [process.communicate(timeout=100)[0].splitlines() for process in processes]
    for lines in seen:
        numbers = [int(line.split()[0]) for line in lines]
        assert numbers == sorted(set(numbers))
        assert numbers[-1] == CHANGES
    delays = [float(at) - written[int(number)] for lines in seen for number, at in map(str.split, lines)]
    print(f"median {1000 * median(delays):.1f} ms, longest {max(delays):.2f} s, {len(delays)} changes seen")
