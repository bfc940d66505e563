"""What differs between the kinds of store. Other code asks for a property, and not for the kind."""

from dataclasses import dataclass

from jobguard.inputs.urls import is_database


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreKind:
    """How a kind of store behaves, and what people are told about it."""

    title: str  # of its page in the web UI
    has_nodes: bool  # they form a quorum, can be asked one by one, and answer stale reads without a leader
    has_quota: bool  # beyond which it refuses writes
    may_lose_writes: bool  # in a failover; workers then replay their claims
    may_read_while_stuck: bool  # it answers reads although it cannot commit
    may_refuse_new_logins: bool  # although the connections that it has keep working
    has_options_in_url: bool  # such as those for TLS, and some of them are secret
    more_room: str  # how to keep a longer history
    what_to_check: str  # if it does not answer
    where_it_is_set: str


NODES = StoreKind(
    title="Cluster",
    has_nodes=True,
    has_quota=True,
    may_lose_writes=False,
    may_read_while_stuck=False,
    may_refuse_new_logins=False,
    has_options_in_url=False,
    more_room="raise the store's --quota-backend-bytes",
    what_to_check="a majority of its nodes is running",
    where_it_is_set="the addresses in its config folder or JOBGUARD_ENDPOINTS",
)
"""Our own store, or etcd."""

DATABASE = StoreKind(
    title="Database",
    has_nodes=False,
    has_quota=False,
    may_lose_writes=True,
    may_read_while_stuck=True,
    may_refuse_new_logins=True,
    has_options_in_url=True,
    more_room="spread the jobs over several namespaces, because in a database each has this budget",
    what_to_check="the database is running",
    where_it_is_set="the URL in JOBGUARD_ENDPOINTS",
)
"""PostgreSQL."""


def kind_of(url: str) -> StoreKind:
    """Return the kind of the store that this endpoint belongs to."""
    return DATABASE if is_database(url) else NODES
