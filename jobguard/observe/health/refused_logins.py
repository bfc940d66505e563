"""Say which workers look healthy, but cannot start a run because the database refuses new logins.

Say that the database's password was changed. A worker keeps its lease over the connection that it has. But
each new pool process must log in to claim a run, and fails. The worker reports that in the store.
"""

from collections.abc import Iterator, Sequence

from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.problems import Kind
from jobguard.observe.wording import named
from jobguard.runs.records.worker import RefusedLogin


def refused_logins(refused: Sequence[RefusedLogin]) -> Iterator[Concern]:
    """Yield one concern for all workers, because they share the database."""
    if refused:
        first = min(refused, key=lambda refusal: refusal.since)
        workers = named(refusal.worker for refusal in refused)
        yield system_concern(Kind.REFUSED_LOGIN, since=first.since, workers=workers, error=first.error)
