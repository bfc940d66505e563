"""List what is wrong with the store itself."""

from collections.abc import Iterator

from jobguard.observe.facts.cluster import Cluster
from jobguard.observe.health.concern import Concern

STORE = "The store"


def store_concerns(cluster: Cluster) -> Iterator[Concern]:
    if cluster.health == "well":
        return
    down = cluster.health == "down"
    gone = [each.name or each.id for each in cluster.members if each.state == "unreachable"]
    if down:
        told = "The store accepts no writes, so no job starts"
    elif gone:
        told = f"The store has lost {' and '.join(gone)}"
    else:
        told = "The store is degraded"
    yield Concern(
        urgent=down or "no other may fail" in cluster.summary,
        subject=STORE,
        state=cluster.health,
        headline=told,
        text=cluster.summary,
    )
