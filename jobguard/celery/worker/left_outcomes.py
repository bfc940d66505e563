"""Keep a worker's unsent outcomes in files, so that another worker on its host can send them.

The digest finishes while the store is down, and a deploy then replaces its worker. The new worker finds the
transaction that ends the run, and sends it when the store is back. It is the same transaction, so the store
still rejects it if a rerun or a verdict has come first. Sending it twice does no harm.

The files outlive the worker, but not its host or container.

Invariant: a worker sends only the files of its own user, store, cluster and namespace. A restored store is
another cluster, so it gets none.
"""

import re
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from celery.utils.log import get_logger

from jobguard.client import Client
from jobguard.system import host_files

logger = get_logger(__name__)

_PREFIX = "jobguard-outcome-"
_NAME = re.compile(rf"{_PREFIX}(?P<written>\d+)-(?P<store>\w+)-\w+(?P<draft>\..*)?")
# A run stays open for as long as the store is down, so the files must outlast a long outage.
KEPT_S = 3 * 86_400.0


class LeftOutcomes:
    """The files of one host, as one worker sees them. Two threads may call `keep` during a shutdown."""

    def __init__(self, client: Client) -> None:
        self._client = client
        # This has the file of each of our transactions, or None if it could not be written.
        self._own: dict[bytes, Path | None] = {}

    def keep(self, unsent: Collection[bytes]) -> None:
        """Write a file for each `unsent` transaction, and delete the files of those that were sent."""
        for request in set(self._own).difference(unsent):
            if path := self._own.pop(request, None):
                path.unlink(missing_ok=True)
        for request in unsent:
            if request not in self._own:
                self._own[request] = self._write(request)

    def _write(self, request: bytes) -> Path | None:
        name = f"{_PREFIX}{int(time.time())}-{store_digest(self._client)}-{host_files.short_digest(request)}"
        try:
            return host_files.write_privately(host_files.memory_folder() / name, request)
        except OSError as error:
            logger.warning("jobguard: an unsent outcome cannot be kept for the next worker: %s", error)
            return None

    def of_other_workers(self) -> Iterator[tuple[Path, bytes]]:
        """Yield the files of other workers with their transactions, and delete old files of any store."""
        own = self._own.copy().values()
        for path in sorted(host_files.memory_folder().glob(f"{_PREFIX}*")):
            # Another worker may send and delete the file at any moment.
            with suppress(FileNotFoundError):
                name = _NAME.fullmatch(path.name)
                # A file's transaction is sent with this worker's login, so its owner matters.
                if name is None or path in own or not host_files.is_of_this_user(path):
                    continue
                if int(name["written"]) < time.time() - KEPT_S:
                    path.unlink()
                elif name["store"] == store_digest(self._client) and not name["draft"]:
                    yield path, path.read_bytes()


def store_digest(client: Client) -> str:
    return host_files.store_of_worker(client.urls, client.known_cluster_id, client.namespace)
