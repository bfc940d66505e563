"""Add, promote, update and remove members of the store's cluster, and hand over its leadership.

This works on a real etcd, too. There a new voter counts at once, while our store takes it in as a learner and
promotes it once it has caught up.

Invariant: a change is never sent a second time automatically. If no answer came, the caller gets
OutcomeUnknown, and the list of members shows what happened.
"""

import time
from collections.abc import Sequence
from urllib.parse import urlsplit

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError, NotPermitted, ServerError, Unavailable
from jobguard.etcd import wire
from jobguard.inputs.urls import is_loopback

MEMBER_CHANGE_S = 15.0
"""The store never takes longer for a change, and waiting for its answer beats raising OutcomeUnknown."""

LIST = "`jobguard cluster member list`"
_TAKEN = f"A member has this peer URL already: find it in {LIST}, and remove it first if its data is gone"
_SENTENCES = {
    "etcdserver: member not found": f"No member has this id any more: see {LIST}",
    "etcdserver: Peer URLs already exists": _TAKEN,
    # etcd makes an id from the URLs and the current second, so the same id means the same URLs.
    "etcdserver: member ID already exist": _TAKEN,
    "etcdserver: given member URLs are invalid": (
        "The peer URLs are not of the form http://host:port: correct --peer-urls"
    ),
    "etcdserver: re-configuration failed due to not enough started members": (
        f"Too few members would have started: start those that {LIST} shows without a name, or remove them"
    ),
    "etcdserver: unhealthy cluster": (
        "Too few members are connected to the leader: first bring back those that are down"
    ),
    "etcdserver: too many learner members in cluster": (
        "The cluster has a learner already: promote or remove that one first"
    ),
    "etcdserver: can only promote a learner member": "This member votes already: there is nothing to promote",
    "etcdserver: can only promote a learner member which is in sync with leader": (
        "This learner has not caught up with the leader: check that it is running, and try again in a moment"
    ),
    "etcdserver: bad leader transferee": (
        "This member cannot lead: choose one that votes and is connected to the leader"
    ),
    "etcdserver: not leader": "The leader has just changed: try again",
}
_ONLY_LOCAL = (
    "Other hosts cannot reach {name} at {url}: first run `jobguard cluster member update {name} --peer-urls "
    "http://HOST:2380` with its host's address, and restart it with --listen-peer-urls http://HOST:2380 "
    "--initial-cluster-state existing"
)


class MemberChangeRefused(ServerError):
    """The store refused the change, so the members stay as they are. The text says why, and what to do."""


class HalfReplaced(JobguardError):
    """A member was removed, and its successor may not have been added. The text says how to finish."""


def find(client: Client, which: str) -> wire.Member:
    """Return the member with the name `which`, or else the member with that hexadecimal id.

    Raises NotFound, or ConfigurationError if two members have the name.
    """
    members = client.members()
    matching = [member for member in members if member.name == which]
    matching = matching or [member for member in members if f"{int(member.ID):x}" == which.lower()]
    if not matching:
        raise observe.NotFound(f"No member has the name or id {which!r}: see {LIST}")
    if len(matching) > 1:
        raise ConfigurationError(f"{len(matching)} members are called {which!r}: name one by its id")
    return matching[0]


def add(client: Client, peer_urls: Sequence[str], *, learner: bool = False) -> wire.MemberAddResponse:
    """Add a member that the other members reach at `peer_urls`. Its process is started after this.

    Raises ConfigurationError if the new member is on another host, from which it could not reach the others.
    """
    if not any(map(is_loopback, peer_urls)):
        for member in client.members():
            if member.name and all(map(is_loopback, member.peerURLs)):
                raise ConfigurationError(_ONLY_LOCAL.format(name=member.name, url=member.peerURLs[0]))
    request = wire.MemberAddRequest(peerURLs=tuple(peer_urls), isLearner=learner)
    return _change(client, "/v3/cluster/member/add", request, wire.MemberAddResponse)


def promote(client: Client, member: wire.Member) -> wire.MemberChangeResponse:
    """Make a learner a voter. It must have caught up with the leader."""
    request = wire.MemberPromoteRequest(ID=member.ID)
    return _change(client, "/v3/cluster/member/promote", request, wire.MemberChangeResponse)


def remove(client: Client, member: wire.Member) -> wire.MemberChangeResponse:
    """Remove a member permanently. Its process stops, and can come back only as a new member."""
    request = wire.MemberRemoveRequest(ID=member.ID)
    return _change(client, "/v3/cluster/member/remove", request, wire.MemberChangeResponse)


def replace(client: Client, member: wire.Member) -> wire.MemberAddResponse:
    """Remove a member, and add a new one at its peer URLs. The removal comes first, to keep the quorum.

    Raises HalfReplaced if only the removal is known to be done.
    """
    remove(client, member)
    try:
        return add(client, member.peerURLs, learner=member.isLearner)
    except JobguardError as error:
        raise HalfReplaced(
            f"{member.name} was removed, but adding it again failed ({error}). Unless {LIST} shows a new "
            f"member, run `jobguard cluster member add {member.name} --peer-urls {','.join(member.peerURLs)}`"
        ) from error


def update(client: Client, member: wire.Member, peer_urls: Sequence[str]) -> wire.MemberChangeResponse:
    request = wire.MemberUpdateRequest(ID=member.ID, peerURLs=tuple(peer_urls))
    return _change(client, "/v3/cluster/member/update", request, wire.MemberChangeResponse)


def transfer_leadership(client: Client, heir: wire.Member) -> None:
    """Make `heir` the leader, and return once it leads."""
    leader = client.status().leader
    if leader == heir.ID:
        return
    urls = next((member.clientURLs for member in client.members() if leader == member.ID), ())
    if not urls:
        raise Unavailable("The store has no leader that could hand over")
    with client.at(urls) as at_leader:
        request = wire.MoveLeaderRequest(targetID=heir.ID)
        _change(at_leader, "/v3/maintenance/transfer-leadership", request, wire.Response)


def _change[R: wire.Response](client: Client, path: str, request: wire.Message, kind: type[R]) -> R:
    deadline = time.monotonic() + max(client.timeout, MEMBER_CHANGE_S)
    try:
        answer = client.endpoints.ask(
            path, wire.encode(request), repeatable=False, deadline=deadline, node_timeout=client.timeout
        )
    except NotPermitted:
        raise
    except ServerError as error:
        raise MemberChangeRefused(error.code, _SENTENCES.get(error.text, error.text)) from error
    return wire.decode(answer.body, kind)


def cost_of_removing(seen: observe.Cluster, member_id: int) -> str:
    """Return a warning if the store should not lose this member, or else an empty text.

    Without it, the voters that are left may be too few for a quorum, or so few that none of them may fail.
    """
    rest = [member for member in seen.members if not member.learner and member.id != f"{member_id:x}"]
    if len(rest) == len([member for member in seen.members if not member.learner]):
        # The member is a learner, which does not count for the quorum.
        return ""
    if not rest:
        return "This is the only member that votes: without it there is no store"
    alive = sum(member.state != "unreachable" for member in rest)
    needed = len(rest) // 2 + 1
    if alive < needed:
        return (
            f"This costs the store its quorum: {alive} of the {len(rest)} voters left would answer, "
            f"{needed} must. Reads and writes stop"
        )
    if alive == needed:
        return f"Afterwards no node may fail: {alive} of {len(rest)} voters answer, and {needed} must"
    return ""


def start_command(
    members: Sequence[wire.Member],
    added: wire.Member,
    name: str,
    client_urls: Sequence[str] = (),
) -> list[str]:
    """Return the command that starts a member after `add`. Its data directory must be empty."""
    peers = ",".join(added.peerURLs)
    scheme = (
        "https"
        if any(url.startswith("https:") for member in members for url in member.clientURLs)
        else "http"
    )
    clients = ",".join(client_urls) or f"{scheme}://{_host(added.peerURLs[0])}:2379"
    # The new member asks these for its own id. Members without a name have not started, and cannot answer.
    known = [(member.name, url) for member in members if member.name for url in member.peerURLs]
    together = [*known, *((name, url) for url in added.peerURLs)]
    flags = {
        "name": name,
        "data-dir": f"/var/lib/jobguard/{name}",
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "initial-cluster": ",".join(f"{known_as}={url}" for known_as, url in together),
        "initial-cluster-state": "existing",
    }
    # The store cannot know where the new host keeps its files, so these values are placeholders.
    for prefix, urls in (("", clients), ("peer-", peers)):
        if "https:" in urls:
            flags |= {f"{prefix}cert-file": f"{name}.pem", f"{prefix}key-file": f"{name}-key.pem"}
    if "https:" in peers:
        flags["peer-trusted-ca-file"] = "ca.pem"
    return ["jobguard", "store", *(word for flag, value in flags.items() for word in (f"--{flag}", value))]


def _host(url: str) -> str:
    host = urlsplit(url).hostname or ""
    return f"[{host}]" if ":" in host else host
