"""Find out whether a namespace without jobs is meant to have none."""

from collections.abc import Sequence

from jobguard.observe.facts.locks import Leader, Lock
from jobguard.observe.reader import Reader
from jobguard.runs.records.alarm import NOTIFY, WEBHOOK


def is_used_without_celery(reader: Reader, leaders: Sequence[Leader], locks: Sequence[Lock]) -> bool:
    """Whether a namespace has locks, elections or configuration, and has never had a beat or a worker.

    An empty namespace does not count, because it usually means that a setting is wrong.
    """
    keys = reader.keys
    # A beat leaves the first key behind, and a worker may leave the second.
    *of_celery, config_values = reader.read(
        keys.deploy(),
        keys.joins(),
        reader.part("workers", count_only=True),
        reader.part("elections", "beat", count_only=True),
        reader.part("config", count_only=True),
    ).counts
    has_own_election = any(leader.election not in (NOTIFY, WEBHOOK) for leader in leaders)
    return not any(of_celery) and bool(config_values or locks or has_own_election)
