"""What differs between the kinds of store. Other code asks for a property, and not for the kind."""

from dataclasses import dataclass

from jobguard.inputs.urls import is_database


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreKind:
    """How a kind of store behaves, and what people are told about it.

    If it `has_nodes`, they form a quorum, can be asked one by one, and answer stale reads without a leader.
    If it `has_quota`, it refuses writes beyond that quota. If it `may_lose_writes` in a failover, workers
    write their claims again afterwards. `may_read_while_stuck` says that it answers reads although it cannot
    commit, and `may_refuse_new_logins` that open connections may work while new ones fail.
    `has_options_in_url` says that its URL has options, such as those for TLS, and that some may be secret.
    `title` heads its page in the web UI, `more_room` says how to keep a longer history, and `what_to_check`
    is the advice if it does not answer.
    """

    title: str
    has_nodes: bool
    has_quota: bool
    may_lose_writes: bool
    may_read_while_stuck: bool
    may_refuse_new_logins: bool
    has_options_in_url: bool
    more_room: str
    what_to_check: str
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
