"""Plain requests to the leader, by wrk; puts also to a follower, which hands them on.

They are measured also on our store's other builds, as its processor time for each request is compared.
"""

from benchmarks import filling, wrk
from benchmarks.other_builds import on_newer_python, released
from benchmarks.results import Row
from benchmarks.session import Session, leader
from tests.harness.stores import Cluster, Node

KEYS_PUT = 100_000  # a put draws from so many, and they need not be there


def put(session: Session) -> None:
    others = [*on_newer_python(), released()]
    for subject, cluster in session.turns(others=others):
        leads = leader(cluster)
        follower = next(node for node in cluster.nodes if node is not leads)
        for connections in session.plan.put_connections:
            measure(session, subject, cluster, leads, "put", "put", connections, KEYS_PUT)
        for connections in session.plan.connections:
            measure(session, subject, cluster, follower, "put to a follower", "put", connections, KEYS_PUT)


def reading(session: Session) -> None:
    for subject, cluster in session.turns(others=on_newer_python()):
        leads, count = leader(cluster), session.plan.keys
        filling.keys(leads.url, range(count))
        for connections in session.plan.connections:
            measure(session, subject, cluster, leads, "linearizable range", "range", connections, count)
            measure(
                session, subject, cluster, leads, "serializable range", "serializable", connections, count
            )


def txn(session: Session) -> None:
    for subject, cluster in session.turns(others=on_newer_python()):
        leads, count = leader(cluster), session.plan.keys
        filling.keys(leads.url, range(count))
        for connections in session.plan.connections:
            measure(session, subject, cluster, leads, "compare and swap", "txn", connections, count)


def keepalive(session: Session) -> None:
    for subject, cluster in session.turns(others=on_newer_python()):
        leads, count = leader(cluster), session.plan.leases
        filling.leases(leads.url, range(count))
        for connections in session.plan.connections:
            measure(session, subject, cluster, leads, "lease keepalive", "keepalive", connections, count)


def measure(
    session: Session,
    subject: str,
    cluster: Cluster,
    node: Node,
    work: str,
    kind: str,
    connections: int,
    count: int,
) -> None:
    sample = wrk.measure(session.plan, cluster, node, kind, connections, count)
    session.record(Row(work, connections), subject, sample)
