"""Confirm the death of an earlier worker on this host, so that its runs get their verdicts at once.

A beat cannot tell a dead worker from one that is cut off, so it waits five minutes for a run's outcome. The
next worker on the host can tell. Each worker leaves a file beside those of left_outcomes.py, and deletes it
when it stops. If the file is there and its process is not, that worker has died.

Invariant: the outcomes that the dead worker has left are sent first, because its runs may have finished.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from celery.utils.log import get_logger

from jobguard.celery.task.pool import pool_process
from jobguard.celery.worker import left_outcomes
from jobguard.celery.worker.shared import Shared
from jobguard.runs import claim_endings
from jobguard.runs.records.encoding import Record, encode, first_readable
from jobguard.runs.records.run import Active
from jobguard.system import host_files
from jobguard.system.neighbours import has_ended, pid_space

logger = get_logger(__name__)

_PREFIX = "jobguard-process-"
_NAME = re.compile(rf"{_PREFIX}(?P<space>\w+)-(?P<pid>\d+)")
_DIED = "its worker has died, as the next worker on that host has confirmed"


class WorkerProcess(Record, frozen=True, kw_only=True):
    """The content of a worker's file. `worker` is Celery's node name, and `store` a digest."""

    worker: str
    store: str
    since: datetime

    def may_have_made(self, claim: Active) -> bool:
        return (claim.worker, claim.host) == (self.worker, pool_process.HOST) and claim.since >= self.since


class DeadNeighbours:
    """Keeps this worker's file, and handles the files of dead workers. Both need a reachable store."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._space = pid_space()
        self._since = datetime.now(UTC)
        self._file: Path | None = None

    def leave_file(self) -> None:
        if self._space is None:
            return
        store = left_outcomes.store_digest(self._shared.client)
        content = encode(WorkerProcess(worker=self._shared.name, store=store, since=self._since))
        name = f"{_PREFIX}{self._space}-{os.getpid()}"
        try:
            self._file = host_files.write_privately(host_files.memory_folder() / name, content)
        except OSError as error:
            logger.info(
                "jobguard: the next worker on this host could not confirm this one's death: %s", error
            )

    def remove_file(self) -> None:
        if self._file:
            self._file.unlink(missing_ok=True)

    def confirm_deaths(self) -> None:
        """Record the lapsed attempts of dead workers as lost. Call this every few seconds."""
        for path, dead in list(self._dead_workers()):
            if self._confirm(dead):
                path.unlink(missing_ok=True)

    def _confirm(self, dead: WorkerProcess) -> bool:
        """Return False if the worker's lease still holds a claim."""
        shared = self._shared
        is_settled = True
        for kv in shared.client.prefix(shared.keys.prefix("running")).kvs:
            claim = first_readable([kv], Active)
            if claim is None or not (dead.may_have_made(claim) and has_ended(claim.pid)):
                continue
            run = shared.keys.occurrence(kv.key)
            if shared.client.get(shared.keys.active(run)):
                is_settled = False
            elif shared.send(claim_endings.confirm_death(shared.keys, run, claim, _DIED, datetime.now(UTC))):
                logger.warning("jobguard: %s %s: %s", run.job, run.stamp, _DIED)
        return is_settled

    def _dead_workers(self) -> Iterator[tuple[Path, WorkerProcess]]:
        """Yield the dead workers of this store, and delete the old files that no worker has dealt with."""
        store = left_outcomes.store_digest(self._shared.client)
        for path in sorted(host_files.memory_folder().glob(f"{_PREFIX}*")):
            # Another worker may delete the file at any moment, and a later release may have another format.
            with suppress(FileNotFoundError, msgspec.DecodeError):
                name = _NAME.fullmatch(path.name)
                if name is None or not host_files.is_of_this_user(path):
                    continue
                is_neighbour = name["space"] == self._space
                if is_neighbour and not has_ended(int(name["pid"])):
                    continue
                process = msgspec.json.decode(path.read_bytes(), type=WorkerProcess)
                if is_neighbour and process.store == store:
                    yield path, process
                elif path.stat().st_mtime < time.time() - left_outcomes.KEPT_S:
                    path.unlink()
