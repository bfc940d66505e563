"""Leave a real node so far behind that it needs a snapshot."""

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.harness.api_requests import PUT, put
from tests.harness.stores import Cluster, Node, eventually


@contextmanager
def writing(nodes: list[Node]) -> Iterator[list[int]]:
    """Writes that never stop; the revisions of those acknowledged."""
    revisions: list[int] = []
    enough = threading.Event()

    def write(number: int) -> None:
        node = nodes[number % len(nodes)]
        with node.gateway() as gateway:
            while not enough.is_set():
                answer = gateway.post(PUT, put(f"w/{number}", str(len(revisions))))
                if answer.status == 200:
                    revisions.append(int(answer.json["header"]["revision"]))
                else:  # a busy host may cost an election; what was done then shows in the events all the same
                    assert answer.status in (503, 504), answer

    threads = [threading.Thread(target=write, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    try:
        yield revisions
    finally:
        enough.set()
        for thread in threads:
            thread.join(20)


def applied(node: Node) -> int:
    return int(node.status()["raftAppliedIndex"])


def leader_last(cluster: Cluster) -> list[Node]:
    """The nodes, so that one is taken away whose loss costs no election."""
    return sorted(cluster.nodes, key=Node.leads)


def trimmed_beyond(index: int, data: Path) -> bool:
    with closing(sqlite3.connect(f"file:{data / 'node.sqlite'}?mode=ro", uri=True)) as file:
        (base,) = file.execute("SELECT base_index FROM meta").fetchone()
    return bool(base > index)


def leave_behind(index: int, others: list[Node], directory: Path) -> None:
    """Wait until all of them, whichever leads, have forgotten what comes after entry `index`."""
    for node in others:
        eventually(lambda: trimmed_beyond(index, directory / node.name), 240, "the log to be trimmed")  # noqa: B023
