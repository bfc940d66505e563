"""List what is wrong with the store itself."""

from collections.abc import Iterator

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.observe.facts.cluster import PATIENCE_S, Cluster, Member, name_or_id
from jobguard.observe.facts.cluster import cluster as ask_cluster
from jobguard.observe.health.concern import Concern

STORE = "The store"


def why_unreadable(client: Client) -> list[Concern]:
    """Ask the nodes that still answer why a read has failed. The list is empty if they cannot tell."""
    try:
        with client.at(client.urls, timeout=3 * PATIENCE_S) as asking:
            seen = ask_cluster(asking)
    except JobguardError:
        return []
    return list(store_concerns(seen)) if seen.health == "down" or seen.strays else []


def store_concerns(cluster: Cluster) -> Iterator[Concern]:
    state, headline = _diagnosis(cluster)
    if headline:
        no_spare = "no other may fail" in cluster.summary or _has_two_voters(cluster)
        wrong_clock = any(each.clock_error_s for each in cluster.members)
        yield Concern(
            urgent=state in ("down", "split") or no_spare or wrong_clock,
            subject=STORE,
            state=state,
            headline=headline,
            text=cluster.summary,
            fix="; ".join(cluster.advice),
        )
    for each in cluster.notices:
        yield Concern(
            urgent=each.urgent,
            subject=STORE,
            state=each.check,
            headline=each.headline,
            text=each.text,
            fix=each.fix,
        )


def _diagnosis(cluster: Cluster) -> tuple[str, str]:
    """Return the store's state, and a headline. The headline is empty if nothing is wrong."""
    members = cluster.members
    if cluster.health == "down":
        return "down", "The store accepts no writes, so no job starts"
    if cluster.strays:
        return "split", "The store's nodes belong to different clusters"
    if gone := [each for each in members if each.state == "unreachable" and each.name]:
        return "degraded", f"The store has lost {_names(gone)}"
    if full := [each for each in members if each.disk_full]:
        return "degraded", f"The disk of {_names(full)} is full"
    if odd := [each for each in members if each.clock_error_s]:
        return "degraded", f"The clock of {_names(odd)} is wrong"
    if _has_two_voters(cluster):
        return "degraded", "The store has only two voting members"
    return cluster.health, "" if cluster.health == "well" else "The store is degraded"


def _has_two_voters(cluster: Cluster) -> bool:
    """One node is a choice. Two are no safer than one, so a third is missing."""
    return sum(not each.learner for each in cluster.members) == 2


def _names(members: list[Member]) -> str:
    return " and ".join(map(name_or_id, members))
