"""Remember the sessions that people have signed out of, so that no copy of their cookies opens the pages.

A session lives in its cookie, and signing in writes nothing. Signing out stores the session's id on a lease
that outlasts every copy of the cookie.
"""

from jobguard.observe.reader import Reader
from jobguard.runs.keys import Keys
from jobguard_webui.outages import Store
from jobguard_webui.recent import KEPT_S, RecentReading

SESSION_SECONDS = 12 * 3600
# A copy can renew itself until its server has read the list again, which an outage delays.
_REMEMBERED_S = 2 * SESSION_SECONDS
_PART = "signed-out"


class EndedSessions:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._ids = RecentReading(store, _read_ids)

    def __contains__(self, id: str) -> bool:
        return id in (self._ids.get(KEPT_S) or ())

    def add(self, id: str) -> None:
        """End a session on all servers. Raises JobguardError if the store cannot be written."""
        with self._store.with_leader() as client:
            client.put(Keys(client.namespace).key(_PART, id), b'{"v":1}', client.grant(_REMEMBERED_S).id)
        self._ids.get(0.0)


def _read_ids(reader: Reader) -> set[str]:
    return {reader.keys.parts(kv.key)[1] for kv in reader.read_one(reader.part(_PART, keys_only=True))}
