"""Check some time after the trouble that nothing piles up: keys, files, threads, queues and messages."""

import pickle
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from jobguard.celery.task.pool import shared_files
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.records import KEYS, STAGING, kind_of

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

_OF_A_RUN = ("running", "active")  # these go with its verdict
_OF_A_LEASE = (
    *("active", "children", "consumers", "workers", "refusals"),
    *("other-beats", "arrivals", "locks", "completed"),
)
_STAGING = Keys(STAGING).prefix()
THREADS_MAX = 16  # of a leading beat, with its four watches
_ASKING = Counter(("jobguard-namespace-owner", "jobguard-workers"))  # one more of each, until workers answer
_WRITERS = Counter(("jobguard-log", "jobguard-disk"))  # one of each, for writes that may block
FILES_MAX = 4
MESSAGES_MAX = 12
_FILES = ("lease", "child", "guards", "postponed")  # a live worker has these; all others last for moments


def check_leftovers(world: World) -> None:
    for text in (*_keys(world), *_files(world), *_threads(world), *_queues(world)):
        raise Broken(f"something is left: {text}")


def _keys(world: World) -> Iterator[str]:
    keys = world.store.machine.keys
    for record in keys:
        kind = kind_of(record.key)
        if kind in _OF_A_RUN and not keys.get(KEYS.open(KEYS.occurrence(record.key))):
            yield f"{record.key.decode()}, and its run is not open"
        done = keys.get(KEYS.done(KEYS.occurrence(record.key))) if kind == "checkpoints" else None
        if done and decode(done.value, Done).token and decode(done.value, Done).verdict is Verdict.RAN:
            yield f"{record.key.decode()}, and its run has succeeded"
        # Only a beat deletes the record of a completed call without a lease, and "staging" has no beat here.
        left = kind == "completed" and record.key.startswith(_STAGING)
        if kind in _OF_A_LEASE and not record.lease and not left:
            yield f"{record.key.decode()}, for ever"


def _threads(world: World) -> Iterator[str]:
    for process in world.system.processes.values():
        names = Counter(each.name for each in process.strands if not each.greenlet.dead)
        if process.alive and (names - _ASKING - _WRITERS).total() > THREADS_MAX:
            yield f"{process.name} has {names.total()} threads: {names}"


def _files(world: World) -> Iterator[str]:
    for directory in shared_files._opened.values():
        worker, files = world.system.processes[directory.main_pid], directory.files
        names = sorted(each for each in files.names() if not world.subtasks.is_recent_counter(each, files))
        living = [
            str(each.pid) for each in world.system.processes.values() if each.parent is worker and each.alive
        ]
        left = [
            name
            for kind, _, name in (each.partition("-") for each in names)
            if kind not in _FILES or (name and name.partition("-")[0] not in living)
        ]
        if worker.alive and len(left) > FILES_MAX:
            yield f"files of {worker.name}: {names}"


def _copies(queue: Iterable[bytes]) -> int:
    """Count the messages that repeat another one. The others may wait for long, if all workers are busy."""
    calls = [pickle.loads(message)["headers"].get("id") for message in queue]  # None in answers of workers
    return len(calls) - len(set(calls))


def _queues(world: World) -> Iterator[str]:
    broker, processes = world.broker, world.system.processes
    replies = [name for name in broker.queues if ".reply." in name]
    if len(replies) > len(processes):  # one that dies while it waits for an answer leaves its queue
        yield f"{len(replies)} queues for replies"
    allowed = MESSAGES_MAX + broker.answers_lost  # Celery then publishes a second copy
    # A real broker deletes the queue of a stopping worker's remote control with its consumer.
    copies = {name: _copies(queue) for name, queue in broker.queues.items() if ".stopping." not in name}
    if any(count > allowed for count in copies.values()):
        yield f"copies of messages, by queue: {copies}"
    # Redis keeps what a worker had before it lost its connection, until the visibility timeout is over. After
    # a restore, a worker sends old messages on for a day, at ever longer intervals.
    held = Counter(
        each.owner.name
        for each in broker.held.values()
        if each.owner.alive and not each.channel.closed and not each.payload["headers"].get("eta")
    )
    if held.total() > allowed:
        yield f"messages that are not acknowledged: {held}"
