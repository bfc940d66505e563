"""Say whether the store is healthy: its members, which of them leads, and how many may still fail.

This works without a leader, too. A member counts as unreachable after PATIENCE_S, but the store counts as
down only if it does not serve a read either.
"""

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, cast

import msgspec
from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import JobguardError, NotPermitted, Unavailable, WrongCluster
from jobguard.etcd.client import MEMBERS, NodeStatus
from jobguard.etcd.clocks import majority_offset, offset_text
from jobguard.etcd.tls import expiries
from jobguard.etcd.wire import BackupStatus, KeyValue, MemberListResponse, NodeReport, StatusResponse, decode
from jobguard.etcd.wire import Member as WireMember
from jobguard.observe.duration_text import duration
from jobguard.observe.problems import URGENT, Kind
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.alarm import Emptied
from jobguard.runs.records.encoding import readable

# --- Store notices ------------------------------------------------------------------------------------------
# Warn of what does not stop the store: certificates that expire, backups that stopped, and lost data.

WARN_BEFORE = timedelta(days=30)
URGENT_BEFORE = timedelta(days=7)
EMPTIED_FOR = timedelta(days=1)


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """A problem that does not stop the store now. `headline` says it in a few words, and `fix` what to do."""

    check: Literal["certificates", "backups", "emptied"]
    urgent: bool = False
    headline: str
    text: str
    fix: str

    @classmethod
    def of(cls, kind: Kind, *, urgent: bool = False, **facts: object) -> "Notice":
        urgent |= kind.row.level is URGENT
        return cls(check=cast(Any, kind.value), urgent=urgent, **kind.row.sentences(facts))


def notices(client: Client, nodes: Mapping[str, StatusResponse], now: datetime) -> Iterator[Notice]:
    """`nodes` has the status of each node that answers, by its name."""
    yield from _expiring(_certificates(client, nodes), now)
    yield from _stopped({name: each.backups for name, each in sorted(nodes.items()) if each.backups})


def emptied(kvs: Iterable[KeyValue], cluster_id: int, now: datetime) -> Iterator[Notice]:
    """Warn that the store has come back empty, for a day or until an operator acknowledges it."""
    for each in readable(kvs, Emptied):
        if each.cluster == cluster_name(cluster_id) and now - each.at < EMPTIED_FOR:
            yield Notice.of(Kind.EMPTIED, at=each.at, cluster=each.cluster, former=each.former)


def _stopped(backups: Mapping[str, BackupStatus]) -> Iterator[Notice]:
    stopped = {name: each for name, each in backups.items() if each.stopped}
    if stopped:
        text = " ".join(_last_backup(name, each) for name, each in stopped.items())
        yield Notice.of(Kind.BACKUPS, urgent=stopped == backups, nodes=" and ".join(stopped), text=text)


def _last_backup(name: str, backups: BackupStatus) -> str:
    last = "it has none" if backups.age_s is None else f"the last one is {duration(backups.age_s)} old"
    why = f" ({backups.error.rstrip('.')})" if backups.error else ""
    return f"The backups of {name} have stopped, and {last}{why}."


def _certificates(client: Client, nodes: Mapping[str, StatusResponse]) -> dict[str, datetime]:
    found = {
        f"{path} on {name}": datetime.fromtimestamp(expires, UTC)
        for name, status in nodes.items()
        if status.jobguard_node is not None
        for path, expires in status.jobguard_node.certificates.items()
    }
    if (ours := client.endpoints.certificates) is not None:
        found |= {f"{path} on this host": at for path, at in expiries(ours.cert, ours.cacert).items()}
    return found


def _expiring(certificates: Mapping[str, datetime], now: datetime) -> Iterator[Notice]:
    soon = sorted((at, where) for where, at in certificates.items() if at - now <= WARN_BEFORE)
    if not soon:
        return
    left = soon[0][0] - now
    when = {0: "expires within a day", 1: "expires in a day"}.get(left.days, f"expires in {left.days} days")
    files = "; ".join(
        f"{where} {'expires' if at > now else 'expired'} on {at:%Y-%m-%d %H:%M} UTC" for at, where in soon
    )
    expires = when if left > timedelta() else "has expired"
    yield Notice.of(Kind.CERTIFICATES, urgent=left <= URGENT_BEFORE, expires=expires, files=files)


# --- Cluster ------------------------------------------------------------------------------------------------

PATIENCE_S = 1.0
_CLOCK_ERROR_S = 4.0  # two offsets may differ by less because answers have whole seconds, and take time

_OURS = "3.5.1"
"""The release that our own store claims to be. Only our store has /livez there; the real 3.5.1 has not."""

State = Literal["leader", "follower", "learner", "no leader", "unreachable", "unknown"]
"""Unknown means that the member answers, but shows its status only to root."""

_DENIED = "shows its status only to root"
_ELSEWHERE = "another member answers at"
_EMPTY = "is new and empty, and waits for the other founders"
_FULL = "the store is full (alarm:NOSPACE)"
_MAKE_ROOM = (
    "make room, because nothing is written until then: jobguard cluster make-room deletes old "
    "history. Or free the disk, or raise --quota-backend-bytes; the alarm clears by itself"
)


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the store, as it describes itself. Numbers are null if it does not answer.

    `lag` is how many log entries it is behind the member that has applied most. `version` is the release of
    etcd that it claims to be. `build` is the program that it runs, such as `jobguard 0.1.0`.

    `clock_error_s` is by how much its clock is ahead of the majority's, or 0 if they agree. At `open_urls`
    other hosts need no password and no certificate. At `open_peer_urls` peers need no certificate although
    users need passwords. Both are null if the member does not report them. `alarms` are etcd's, such as
    NOSPACE. An `empty` member is new, and waits for the other founders. `backups` is null if it makes none.
    `certificate_expires` is when the first of its certificates expires.
    """

    id: str
    name: str
    state: State
    client_urls: list[str]
    learner: bool = False
    version: str = ""
    build: str = ""
    term: int | None = None
    applied_index: int | None = None
    lag: int | None = None
    db_size_bytes: int | None = None
    trouble: str = ""
    peer_urls: list[str] = []
    disk_full: bool = False
    clock_error_s: float = 0.0
    open_urls: list[str] | None = None
    open_peer_urls: list[str] | None = None
    alarms: list[str] = []
    empty: bool = False
    backups: BackupStatus | None = None
    certificate_expires: datetime | None = None


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """All members of the store, and its overall health. `summary` says that in a sentence.

    If `health` is `degraded`, the store still serves reads and writes. If it is `down`, it serves no writes.
    `advice` says what to do, the most urgent first. `strays` names the nodes that answer for another cluster.
    """

    health: Literal["well", "degraded", "down"]
    summary: str
    leader: str | None
    term: int
    members: list[Member]
    revision: int
    advice: list[str] = []
    etcd: str = ""  # its release, if the store is a real etcd
    strays: list[str] = []
    notices: list[Notice] = []


def cluster(client: Client) -> Cluster:
    """Ask all members of the store for their state at once. Raises Unavailable if none answers."""
    listed = _members(client)
    answers, at_endpoints = ask_all(client, listed)
    answers, strays = _of_one_cluster(listed, answers, at_endpoints)
    heard = [answer for answer in answers if isinstance(answer, StatusResponse)]
    leader_id = agreed_leader([a for each, a in zip(listed, answers, strict=True) if not each.isLearner])
    release = _etcd_release(client)
    serves = False
    led = [answer for answer in heard if answer.leader]
    if not leader_id and (led or not heard):
        # Too few members tell who leads. They may only be slow, or the user's rights or the addresses may be
        # the reason, so try a read.
        # If no member that answers has a leader, a read would only wait for one.
        serves = _quorum_answers(client)
        leader_id = next((int(answer.leader) for answer in led if serves), 0)
    newest = max((int(answer.raftAppliedIndex) for answer in heard), default=0)
    offsets = [offset for answer in heard if (offset := _clock_offset(answer)) is not None]
    usual = majority_offset(offsets or [0.0])
    members = [
        _with_host(
            replace(member(each, answer, leader_id, newest), build=build(answer, release)), answer, usual
        )
        for each, answer in zip(listed, answers, strict=True)
    ]
    statuses = {
        name_or_id(each): answer
        for each, answer in zip(members, answers, strict=True)
        if isinstance(answer, StatusResponse)
    }
    members.sort(key=lambda each: (each.name, each.id))
    health, summary = assess(members, serves=serves)
    if strays and health == "well":
        health = "degraded"
    revision = max((int(answer.revision) for answer in heard), default=0)
    return Cluster(
        health=health,
        summary=" ".join((summary, *_causes(members, strays))),
        leader=next((name_or_id(each) for each in members if each.state == "leader"), None),
        term=max((int(answer.raftTerm) for answer in heard), default=0),
        members=members,
        revision=revision,
        advice=list(
            etcd_advice(members, revision, serves=serves)
            if release
            else advice(members, strays, serves=serves)
        ),
        etcd=release,
        strays=strays,
        notices=list(notices(client, statuses, datetime.now(UTC))),
    )


class _Version(msgspec.Struct):
    etcdserver: str = ""


def _etcd_release(client: Client) -> str:
    """Return the release of a real etcd. It is empty for our own store, or if there is no answer.

    The page /version needs no login, whereas some releases answer a status request only for the user root.
    """
    try:
        version = decode(client.endpoints.page("/version", PATIENCE_S).body, _Version).etcdserver
        ours = version == _OURS and client.endpoints.page("/livez", PATIENCE_S).status != 404
    except (Unavailable, msgspec.DecodeError):
        return ""
    return "" if ours else version


def _members(client: Client) -> Sequence[WireMember]:
    try:
        return client.members(linearizable=False)
    except WrongCluster:  # that is for this module to explain
        deadline = time.monotonic() + PATIENCE_S
        answer = client.endpoints.ask(
            MEMBERS, b"{}", repeatable=True, deadline=deadline, node_timeout=PATIENCE_S
        )
        return decode(answer.body, MemberListResponse).members


def _of_one_cluster(
    listed: Sequence[WireMember],
    answers: Sequence[StatusResponse | str],
    at_endpoints: Mapping[str, StatusResponse],
) -> tuple[list[StatusResponse | str], list[str]]:
    """Replace each answer of another cluster by a text, and return also the names of those nodes.

    Nodes that lost their data may found a cluster with the same members' ids. The one with a leader counts.
    """
    heard = [answer for answer in answers if isinstance(answer, StatusResponse) and answer.cluster_id]
    ours = max(heard, key=lambda each: bool(each.leader)).cluster_id if heard else 0
    kept: list[StatusResponse | str] = []
    strays = []
    for each, answer in zip(listed, answers, strict=True):
        if isinstance(answer, str) or answer.cluster_id in (0, ours):
            kept.append(answer)
        else:
            kept.append(f"belongs to cluster {answer.cluster_id:x}, not to {ours:x}")
            strays.append(each.name)
    known = {int(each.ID) for each in listed}
    unlisted = {url: answer for url, answer in at_endpoints.items() if answer.member_id not in known}
    strays += [url for url, answer in unlisted.items() if ours and answer.cluster_id not in (0, ours)]
    return kept, sorted(strays)


def _clock_offset(answer: StatusResponse | str) -> float | None:
    return answer.clock_offset if isinstance(answer, NodeStatus) else None


def _with_host(known: Member, answer: StatusResponse | str, usual_offset: float) -> Member:
    """Add what a member's answer says about its host. `usual_offset` is that of the majority's clock."""
    if isinstance(answer, str):
        return known
    report, offset = answer.jobguard_node or NodeReport(), _clock_offset(answer)
    troubles = list(answer.errors)
    if report.disk_full:  # for etcd's tools, the node also shows that as an alarm of its own
        own_alarm = f"memberID:{answer.member_id} alarm:NOSPACE"
        troubles = ["its disk is full", *(each for each in troubles if not each.startswith(own_alarm))]
    # Each member repeats the alarms of all members.
    alarms = sorted({*re.findall(r"alarm:(\w+)", " ".join(troubles))})
    known = replace(known, alarms=alarms, empty=not answer.cluster_id)
    troubles = (
        [_EMPTY]
        if known.empty
        else list(dict.fromkeys(_FULL if "alarm:NOSPACE" in each else each for each in troubles))
    )
    if offset is not None and abs(offset - usual_offset) > _CLOCK_ERROR_S:
        known = replace(known, clock_error_s=float(round(offset - usual_offset)))
        troubles.append(f"its clock is {offset_text(known.clock_error_s)} the majority's")
    if report.certificates:
        known = replace(
            known, certificate_expires=datetime.fromtimestamp(min(report.certificates.values()), UTC)
        )
    if answer.jobguard_node is not None:
        known = replace(known, open_urls=list(report.open_urls), open_peer_urls=list(report.open_peer_urls))
    return replace(known, disk_full=report.disk_full, backups=answer.backups, trouble="; ".join(troubles))


def _causes(members: Sequence[Member], strays: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each problem that counting the nodes does not explain."""
    for name in strays:
        yield f"The data of {name} belongs to another cluster, so clients that reach both are refused."
    for each in members:
        if each.disk_full:
            yield f"The disk of {name_or_id(each)} is full."
        if each.clock_error_s:
            yield f"The clock of {name_or_id(each)} is {offset_text(each.clock_error_s)} the majority's."
        if each.empty:
            yield f"{each.name} {_EMPTY}."
        if not each.name:
            yield f"The new member at {', '.join(each.peer_urls)} has not started yet."


def _quorum_answers(client: Client) -> bool:
    try:
        client.at(client.urls, timeout=min(client.timeout, 3 * PATIENCE_S)).get(client.key(""))
    except JobguardError:
        return False
    return True


def ask_all(
    client: Client, members: Sequence[WireMember]
) -> tuple[list[StatusResponse | str], dict[str, StatusResponse]]:
    """Return the status of each member, or why there is none; and by URL the status of other endpoints."""
    client = client.at(client.urls, timeout=PATIENCE_S)  # a process that ends waits for these threads
    announced = [each.clientURLs[0] if each.clientURLs else "" for each in members]
    # A real etcd may announce an address that speaks only gRPC, which this client does not use. So ask the
    # client's own endpoints, too. Each answer names the member that it comes from.
    ours = [url for url in client.urls if url not in announced]
    pool = ThreadPoolExecutor(max_workers=min(max(len(members) + len(ours), 1), 16))
    try:
        asked = [pool.submit(client.status, url) if url else None for url in announced]
        others = [pool.submit(client.status, url) for url in ours]
        wait([future for future in (*asked, *others) if future], timeout=PATIENCE_S)
        heard = {
            url: other.result()
            for url, other in zip(ours, others, strict=True)
            if other.done() and other.exception() is None
        }
        found = {answer.member_id: answer for answer in heard.values()}
        return [
            answer
            if isinstance(answer, StatusResponse) or _ELSEWHERE in answer
            else found.get(each.ID, answer)
            for each, answer in zip(members, map(answer_of, asked, members), strict=True)
        ], heard
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def answer_of(future: "Future[StatusResponse] | None", member: WireMember) -> StatusResponse | str:
    if future is None:
        return "has not joined yet: it announces no address"
    if not future.done():
        return f"did not answer within {PATIENCE_S:g} s"
    try:
        answer = future.result()
        if answer.member_id != member.ID:
            return f"{_ELSEWHERE} {member.clientURLs[0]}: --advertise-client-urls is wrong there"
        return answer
    except NotPermitted:
        return _DENIED
    except JobguardError as error:
        return str(error).rpartition("[Errno ")[2].partition("] ")[2] or str(error)


def agreed_leader(answers: Sequence[StatusResponse | str]) -> int:
    """Return the id of the member that most voters call their leader, or 0 if there is none.

    A single voter may be wrong, because it may be cut off.
    """
    named = [int(answer.leader) for answer in answers if isinstance(answer, StatusResponse) and answer.leader]
    return next((each for each in named if 2 * named.count(each) > len(answers)), 0)


def member(listed: WireMember, answer: StatusResponse | str, leader_id: int, newest: int) -> Member:
    known = Member(
        id=f"{int(listed.ID):x}",
        name=listed.name,
        state="unreachable",
        client_urls=list(listed.clientURLs),
        peer_urls=list(listed.peerURLs),
        learner=listed.isLearner,
    )
    if answer == _DENIED:
        return replace(known, state="unknown")
    if isinstance(answer, str):
        return replace(known, trouble=answer)
    return replace(
        known,
        state=state(listed, answer, leader_id),
        version=answer.version,
        term=int(answer.raftTerm),
        applied_index=int(answer.raftAppliedIndex),
        lag=newest - int(answer.raftAppliedIndex),
        db_size_bytes=int(answer.dbSize),
    )


def build(answer: StatusResponse | str, release: str) -> str:
    """Return the program that a member runs, with its release, such as etcd 3.5.30.

    `release` is empty if the store is jobguard's own, and not a real etcd.
    """
    if isinstance(answer, str):
        return ""
    if release:
        return f"etcd {answer.version}"
    return f"jobguard {answer.jobguard}" if answer.jobguard else "older jobguard"


def state(listed: WireMember, answer: StatusResponse, leader_id: int) -> State:
    if listed.isLearner:
        return "learner"
    if not leader_id or int(answer.leader) != leader_id:
        return "no leader"
    return "leader" if int(listed.ID) == leader_id else "follower"


def assess(
    members: Sequence[Member], *, serves: bool = False
) -> tuple[Literal["well", "degraded", "down"], str]:
    """Return the health of the store, and a sentence that says how many of its members may fail.

    `serves` says that a quorum has answered a read, whatever the members report.
    """
    voters = [each for each in members if not each.learner]
    alive = sum(each.state != "unreachable" for each in voters)
    following = sum(each.state in ("leader", "follower", "unknown") for each in voters)
    size, needed = len(voters), len(voters) // 2 + 1
    counted = f"{alive} of {size} node{'s' * (size != 1)} answer{'s' * (alive == 1)}"
    if not serves and not any(each.state == "leader" for each in members):
        return "down", f"No leader: {counted}, {needed} must agree."
    if has_alarm(members, "CORRUPT"):
        return "down", f"{counted}, but the data of one differs: every write is refused."
    if has_alarm(members, "NOSPACE"):
        return "down", f"{counted}, but the store is full: reads work, writes are refused."
    full = sum(each.disk_full and each.state in ("leader", "follower") for each in voters)
    if full and following - full < needed:
        return "down", f"{counted}, but too few have disk space: writes are refused."
    if serves and following < needed:
        return "degraded", f"{counted} from here: reads and writes work."
    if following < alive:
        counted += f", {following} of them follow{'s' * (following == 1)} the leader"
    left = spare_voters(members)
    spare = f"{left} more may fail" if left > 0 else "no other may fail"
    unwell = any(each.trouble or each.state == "no leader" for each in voters)
    awaits_third = size == 2 and not all(each.name for each in members)
    if alive < size or unwell or awaits_third:
        return "degraded", f"{counted}: reads and writes work, {spare}."
    if size == 1:
        return "well", "The store's only node is up. If it fails, no job can start."
    return "well", f"{counted}, {left or 'no node'} may fail."


def spare_voters(members: Sequence[Member]) -> int:
    """Return how many more voters may fail. It is negative if too few are known to work."""
    voters = [each for each in members if not each.learner]
    working = sum(each.state in ("leader", "follower", "unknown") and not each.disk_full for each in voters)
    return working - (len(voters) // 2 + 1)


def has_alarm(members: Sequence[Member], kind: Literal["CORRUPT", "NOSPACE"]) -> bool:
    return any(kind in each.alarms for each in members)


def advice(members: Sequence[Member], strays: Sequence[str] = (), *, serves: bool = False) -> Iterator[str]:
    voters = [each for each in members if not each.learner]
    if strays:
        yield (
            f"stop {', '.join(strays)} and delete nothing: that may be the only copy of the earlier data. "
            'Then choose which data to keep, as in "The store is suddenly empty" in docs/operations.md'
        )
        return
    if serves and spare_voters(members) < 0:
        yield "check the CPU and the disks of the nodes, and the network from this host"
        return
    is_full, has_leader = has_alarm(members, "NOSPACE"), any(each.state == "leader" for each in members)
    if is_full and has_leader:  # then only this stops the jobs
        yield _MAKE_ROOM
    if silent := [each.name for each in members if each.state == "unreachable" and each.name]:
        yield f"start {', '.join(silent)} again, or fix the network"
    with_data = [each for each in voters if each.state != "unreachable" and not each.empty]
    if 2 * len(with_data) <= len(voters):
        yield (
            "if most of them are permanently lost, or have lost their data, keep the data of the others, and "
            "stop one of these and run on its host: jobguard store recover --force-new-cluster --data-dir DIR"
        )
    elif silent:
        yield f"if its data is lost, first run: jobguard cluster member replace {silent[0]}"
    yield from _advice_on_hosts(members)
    if is_full and not has_leader:
        yield _MAKE_ROOM
    if has_alarm(members, "CORRUPT"):
        yield "the data of one member differs: jobguard cluster member replace, for the one in the alarm"
    for name in [name_or_id(each) for each in members if each.state == "learner" and each.lag == 0]:
        yield f"{name} has caught up and may vote: jobguard cluster member promote {name}"
    if len(voters) < 3 and all(each.name for each in members):
        yield "three nodes survive the loss of one: jobguard cluster member add"


def _advice_on_hosts(members: Sequence[Member]) -> Iterator[str]:
    for each in members:
        if each.disk_full:
            yield f"free some space on the disk of {name_or_id(each)}; the node catches up by itself"
        if each.clock_error_s:
            yield f"correct the clock of {name_or_id(each)} (NTP); until then jobs follow the other nodes"
        if not each.name:
            yield f"start the node at {', '.join(each.peer_urls)}"


def etcd_advice(members: Sequence[Member], revision: int, *, serves: bool) -> Iterator[str]:
    silent = [name_or_id(each) for each in members if each.state == "unreachable" and each.name]
    if silent:
        yield (
            f"start {', '.join(silent)} again, or fix the network; where it runs, add its HTTP address "
            "(--listen-client-http-urls, if it has such a flag) to jobguard_endpoints"
        )
    if not serves and not any(each.state == "leader" for each in members):
        yield "if most of them are permanently lost, restore etcd from a snapshot: etcdutl snapshot restore"
    yield from _advice_on_hosts(members)
    if has_alarm(members, "NOSPACE"):
        yield (
            "make room, because nothing is written until then: jobguard cluster make-room. If jobguard's "
            f"history is not the cause: {make_room(revision)}"
        )
    if has_alarm(members, "CORRUPT"):
        yield "the data of one member differs: remove the member that the alarm names, and add it again empty"
    if len([each for each in members if not each.learner]) < 3:
        yield "three nodes survive the loss of one: etcdctl member add"


def make_room(revision: int) -> str:
    """Return the commands that free space in a real etcd by deleting its history before `revision`.

    The last command disarms the alarm NOSPACE. Until then, etcd accepts no new values.
    """
    return (
        f"etcdctl compact {revision or 'REVISION'}, etcdctl defrag --cluster, etcdctl alarm disarm. Then "
        "start it with --auto-compaction-retention=1h, or a larger --quota-backend-bytes"
    )


def name_or_id(member: Member) -> str:
    return member.name or member.id
