"""Know the people and programs that have a role of their own.

Each server process reads them at most every half minute, so a removed person is signed out within a minute.
While the store does not answer, the last reading counts.
"""

import logging
import time
from dataclasses import dataclass, field
from threading import Lock

from jobguard import Client
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.observe.consistent_reads import read_records
from jobguard.operate.people import digest
from jobguard.runs.records.operator import Person

log = logging.getLogger(__name__)

KEPT_S = 30.0
NEW_S = 0.2
"""An unknown name or token may have been added just now. So the store is asked again after this time."""


@dataclass
class People:
    client: Client
    _known: dict[str, Person] | None = None
    _read_at: float = float("-inf")
    _reading: Lock = field(default_factory=Lock)

    def named(self, name: str) -> Person | None:
        return self._look(KEPT_S).get(name) or self._look(NEW_S).get(name)

    def check_known(self) -> None:
        """Raise Unavailable if the store has not answered since this server's start, so no user is known."""
        if self._known is None:
            raise Unavailable("the list of users has not been loaded yet")

    def with_token(self, token: str) -> Person | None:
        wanted = digest(token)
        for age in (KEPT_S, NEW_S):
            found = next((each for each in self._look(age).values() if each.digest == wanted), None)
            if found:
                return found
        return None

    def _look(self, age: float) -> dict[str, Person]:
        """Return the people as they were at most `age` seconds ago, if the store answers."""
        never = self._read_at == float("-inf")
        if time.monotonic() - self._read_at > age and self._reading.acquire(blocking=never):
            try:
                self._known = self._read()
            except (Unavailable, OutcomeUnknown) as error:
                log.warning("it is not known whether people were added or removed: %s", error)
            finally:
                self._read_at = time.monotonic()
                self._reading.release()
        return self._known or {}

    def _read(self) -> dict[str, Person]:
        try:
            found = read_records(self.client, "people", Person)
        except (Unavailable, OutcomeUnknown):
            found = read_records(self.client, "people", Person, stale=True)
        return {each.name: each for each in found}
