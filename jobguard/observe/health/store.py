"""List what is wrong with the store itself."""

from collections.abc import Iterator

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.observe.facts.cluster import PATIENCE_S, Cluster, Member, name_or_id, spare_voters
from jobguard.observe.facts.cluster import cluster as ask_cluster
from jobguard.observe.health.concern import Concern, digest, system_concern
from jobguard.observe.problems import KINDS, STORE, Kind


def why_unreadable(client: Client) -> list[Concern]:
    """Ask the nodes that still answer why a read has failed. The list is empty if they cannot tell."""
    try:
        with client.at(client.urls, timeout=3 * PATIENCE_S) as asking:
            seen = ask_cluster(asking)
    except JobguardError:
        return []
    return list(store_concerns(seen)) if seen.health == "down" or seen.strays else []


def store_concerns(cluster: Cluster) -> Iterator[Concern]:
    kind, members = _diagnosis(cluster)
    if kind:
        names = sorted(map(name_or_id, members))
        no_spare = kind is Kind.TWO_VOTERS or spare_voters(cluster.members) == 0
        urgent = no_spare or any(each.clock_error_s for each in cluster.members)
        fix = "; ".join(cluster.advice)
        yield system_concern(
            kind, names, urgent=urgent, nodes=" and ".join(names), text=cluster.summary, fix=fix
        )
    for each in cluster.notices:
        yield Concern(
            cause=digest(each.check, each.urgent),  # so that it raises a new alarm when it becomes urgent
            kind=KINDS[each.check],
            urgent=each.urgent,
            subject=STORE.value,
            state=each.check,
            headline=each.headline,
            text=each.text,
            fix=each.fix,
        )


def _diagnosis(cluster: Cluster) -> tuple[Kind | None, list[Member]]:
    """Return the worst problem of the store, if it has one, and the members that cause it."""
    members = cluster.members
    if cluster.health == "down":
        return Kind.DOWN, []
    if cluster.strays:
        return Kind.SPLIT, []
    if cluster.health == "degraded" and spare_voters(members) < 0:  # too few answer, and yet it serves
        return Kind.SLOW_STORE, []
    if gone := [each for each in members if each.state == "unreachable" and each.name]:
        return Kind.NODE_LOST, gone
    if full := [each for each in members if each.disk_full]:
        return Kind.DISK_FULL, full
    if odd := [each for each in members if each.clock_error_s]:
        return Kind.WRONG_CLOCK, odd
    if sum(not each.learner for each in members) == 2:  # one node is a choice, but two are no safer
        return Kind.TWO_VOTERS, []
    return None if cluster.health == "well" else Kind.DEGRADED, []
