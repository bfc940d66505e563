"""Ask the members of the store for their status, and find out who leads. This needs no leader.

When two of three nodes are down, no ordinary read works, and that is when operators need an answer most. So
`survey` asks each member for itself. health/store_health.py then judges the answers.

A member that does not answer within MEMBER_ANSWER_S counts as unreachable.
"""

import re
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal

import msgspec
from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import JobguardError, NotPermitted, Unavailable, WrongCluster
from jobguard.etcd.client import NodeStatus
from jobguard.etcd.clocks import majority_offset, offset_text
from jobguard.etcd.endpoints import MEMBERS
from jobguard.etcd.tls import expiries
from jobguard.etcd.wire import BackupStatus, MemberListResponse, NodeReport, StatusResponse, decode
from jobguard.etcd.wire import Member as WireMember

MEMBER_ANSWER_S = 1.0
# Smaller differences between clocks do not count, because answers have whole seconds and take time.
_CLOCK_ERROR_S = 4.0

_OURS = "3.5.1"
"""Our own store claims to be this release of etcd. The real 3.5.1 has no /livez, which tells them apart."""

State = Literal["leader", "follower", "learner", "no leader", "unreachable", "unknown"]
"""Unknown means that the member answers, but shows its status only to root."""

EMPTY = "is new and empty, and waits for the other founders"
COPYING = "is copying the data"
_FULL = "the store is full (alarm:NOSPACE)"


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the store, as it describes itself. Numbers are null if it does not answer.

    - `version` is the release of etcd that it claims to be.
    - `build` is the program that it runs, such as `etcd 3.5.30`.
    - `lag` is how many log entries it is behind the member that has applied most.
    - `clock_error_s` is by how much its clock is ahead of the majority's, or 0 if they agree.
    - `open_urls` are those at which other hosts need no password and no certificate.
    - `open_peer_urls` are those at which peers need no certificate, although users need passwords. Both lists
      are null if the member does not report them.
    - `alarms` are etcd's, such as NOSPACE.
    - `empty`: it is new, and waits for the other founders.
    - `copying`: it is new and running, but announces no address until it has copied the data.
    - `file_is_gone`: its data file was deleted, moved or replaced, so a restart would lose its data.
    - `slow_fsync_s` is how long a write to its disk takes if that is too slow, or else 0.
    - `backups` is null if it makes none.
    - `certificate_expires` is when the first of its certificates expires.
    - `certificate_errors` say why it could not start with its certificate files as they are now.
    - `unsupported_uvicorn` is the version of its uvicorn, if it cannot serve gRPC with that version.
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
    disk_hangs: bool = False
    slow_fsync_s: float = 0.0
    file_is_gone: bool = False
    clock_error_s: float = 0.0
    open_urls: list[str] | None = None
    open_peer_urls: list[str] | None = None
    alarms: list[str] = []
    empty: bool = False
    copying: bool = False
    backups: BackupStatus | None = None
    certificate_expires: datetime | None = None
    certificate_errors: list[str] = []
    unsupported_uvicorn: str = ""

    @property
    def called(self) -> str:
        """Its name, or its id until it has started."""
        return self.name or self.id


@dataclass(frozen=True, slots=True)
class Survey:
    """What the members say. `strays` names the nodes that answer for another cluster.

    The store `serves` if a quorum has answered a read, although too few members name a leader. `etcd` is the
    release, if the store is a real etcd. `certificates` says when each certificate expires, by file and host.
    """

    members: list[Member]
    strays: list[str]
    serves: bool
    etcd: str
    revision: int
    certificates: dict[str, datetime]


@dataclass(frozen=True, slots=True)
class NoStatus:
    """Why a member's status is not known.

    If it `is_denied`, the member answers, but shows its status only to root. If it `is_misaddressed`, another
    member answers at its address.
    """

    why: str
    is_denied: bool = False
    is_misaddressed: bool = False


Answer = StatusResponse | NoStatus


def survey(client: Client) -> Survey:
    """Ask all members of the store for their state at once. Raises Unavailable if none answers."""
    listed = _members(client)
    answers, strays = _of_one_cluster(listed, *ask_all(client, listed))
    answered = list(zip(listed, answers, strict=True))
    heard = [answer for answer in answers if isinstance(answer, StatusResponse)]
    release = _etcd_release(client)
    leader_id = _agreed_leader([answer for member, answer in answered if not member.isLearner])
    serves = False
    if not leader_id:
        leader_id, serves = _leader_by_read(client, heard)
    majority = _majority(leader_id, heard)
    members = [_member(member, answer, majority, release) for member, answer in answered]
    return Survey(
        members=sorted(members, key=lambda member: (member.name, member.id)),
        strays=strays,
        serves=serves,
        etcd=release,
        revision=max((int(answer.revision) for answer in heard), default=0),
        certificates=_certificates(client, zip(members, answers, strict=True)),
    )


# --- asking ---------------------------------------------------------------------------------------


def _members(client: Client) -> Sequence[WireMember]:
    try:
        return client.members(linearizable=False)
    # Ask without the check of the cluster's id, because the survey explains the mismatch.
    except WrongCluster:
        deadline = time.monotonic() + MEMBER_ANSWER_S
        answer = client.endpoints.ask(
            MEMBERS, b"{}", repeatable=True, deadline=deadline, node_timeout=MEMBER_ANSWER_S
        )
        return decode(answer.body, MemberListResponse).members


def ask_all(client: Client, members: Sequence[WireMember]) -> tuple[list[Answer], dict[str, StatusResponse]]:
    """Return the status of each member, or why there is none; and by URL the status of other endpoints."""
    # Keep the timeout short, because a process cannot exit before these threads have ended.
    client = client.at(client.urls, timeout=MEMBER_ANSWER_S)
    announced = [member.clientURLs[0] if member.clientURLs else "" for member in members]
    # A real etcd may announce an address that speaks only gRPC, which this client does not use. So ask the
    # client's own endpoints, too. Each answer names the member that it comes from.
    ours = [url for url in client.urls if url not in announced]
    pool = ThreadPoolExecutor(max_workers=min(max(len(members) + len(ours), 1), 16))
    try:
        asked = [pool.submit(client.status, url) if url else None for url in announced]
        others = [pool.submit(client.status, url) for url in ours]
        wait([future for future in (*asked, *others) if future], timeout=MEMBER_ANSWER_S)
        answers = list(map(answer_of, asked, members))
        heard = {
            url: other.result()
            for url, other in zip(ours, others, strict=True)
            if other.done() and other.exception() is None
        }
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    by_id = {answer.member_id: answer for answer in heard.values()}
    for position, answer in enumerate(answers):
        if isinstance(answer, NoStatus) and not answer.is_misaddressed:
            answers[position] = by_id.get(members[position].ID, answer)
    return answers, heard


def answer_of(future: Future[StatusResponse] | None, member: WireMember) -> Answer:
    if future is None:
        return NoStatus("has not joined yet: it announces no address")
    if not future.done():
        return NoStatus(f"did not answer within {MEMBER_ANSWER_S:g} s")
    try:
        answer = future.result()
    except NotPermitted as error:
        return NoStatus(str(error), is_denied=True)
    # "Connection refused" says enough, so drop the address and the errno.
    except JobguardError as error:
        return NoStatus(str(error).rpartition("[Errno ")[2].partition("] ")[2] or str(error))
    if answer.member_id != member.ID:
        why = f"another member answers at {member.clientURLs[0]}: --advertise-client-urls is wrong there"
        return NoStatus(why, is_misaddressed=True)
    return answer


def _of_one_cluster(
    listed: Sequence[WireMember],
    answers: Sequence[Answer],
    at_endpoints: Mapping[str, StatusResponse],
) -> tuple[list[Answer], list[str]]:
    """Leave out the status of nodes that answer for another cluster, and also return their names.

    Nodes that lost their data may found a cluster with the same members' ids. The one with a leader counts.
    """
    heard = [answer for answer in answers if isinstance(answer, StatusResponse) and answer.cluster_id]
    ours = max(heard, key=lambda status: bool(status.leader)).cluster_id if heard else 0
    kept: list[Answer] = []
    strays = []
    for member, answer in zip(listed, answers, strict=True):
        if isinstance(answer, NoStatus) or answer.cluster_id in (0, ours):
            kept.append(answer)
        else:
            kept.append(NoStatus(f"belongs to cluster {answer.cluster_id:x}, not to {ours:x}"))
            strays.append(member.name)
    known = {int(known_member.ID) for known_member in listed}
    unlisted = {url: answer for url, answer in at_endpoints.items() if answer.member_id not in known}
    strays += [url for url, answer in unlisted.items() if ours and answer.cluster_id not in (0, ours)]
    return kept, sorted(strays)


def _leader_by_read(client: Client, heard: Sequence[StatusResponse]) -> tuple[int, bool]:
    """Try a read. Return the leader's id, or 0 if it is unknown, and whether the store serves.

    Too few members may name a leader only because they are slow, or because of the user's rights or their
    addresses. If every member that answered has no leader, the read is skipped, because it would only wait.
    """
    leader_id = next((int(answer.leader) for answer in heard if answer.leader), 0)
    all_lack_a_leader = heard and not leader_id
    if all_lack_a_leader or not _quorum_answers(client):
        return 0, False
    return leader_id, True


def _quorum_answers(client: Client) -> bool:
    try:
        client.at(client.urls, timeout=min(client.timeout, 3 * MEMBER_ANSWER_S)).get(client.key(""))
    except JobguardError:
        return False
    return True


class _Version(msgspec.Struct):
    etcdserver: str = ""


def _etcd_release(client: Client) -> str:
    """Return the release of a real etcd. It is empty for our own store, or if there is no answer.

    The page /version needs no login, whereas some releases answer a status request only for the user root.
    """
    try:
        version = decode(client.endpoints.page("/version", MEMBER_ANSWER_S).body, _Version).etcdserver
        ours = version == _OURS and client.endpoints.page("/livez", MEMBER_ANSWER_S).status != 404
    except Unavailable, msgspec.DecodeError:
        return ""
    return "" if ours else version


# --- what the answers say -------------------------------------------------------------------------


def _agreed_leader(answers: Sequence[Answer]) -> int:
    """Return the id of the member that most voters call their leader, or 0 if there is none.

    A single voter may be wrong, because it may be cut off.
    """
    named = [int(answer.leader) for answer in answers if isinstance(answer, StatusResponse) and answer.leader]
    return next((leader for leader in named if 2 * named.count(leader) > len(answers)), 0)


@dataclass(frozen=True, slots=True)
class _Majority:
    """What each member is compared with."""

    leader_id: int
    applied_index: int
    clock_offset: float
    copying: set[str]


def _majority(leader_id: int, heard: Sequence[StatusResponse]) -> _Majority:
    offsets = [offset for answer in heard if (offset := _clock_offset(answer)) is not None]
    return _Majority(
        leader_id,
        applied_index=max((int(answer.raftAppliedIndex) for answer in heard), default=0),
        clock_offset=majority_offset(offsets or [0.0]),
        copying={id for answer in heard for id in (answer.jobguard_node or NodeReport()).copying_members},
    )


def _member(listed: WireMember, answer: Answer, majority: _Majority, release: str) -> Member:
    known = Member(
        id=f"{int(listed.ID):x}",
        name=listed.name,
        state="unreachable",
        client_urls=list(listed.clientURLs),
        peer_urls=list(listed.peerURLs),
        learner=listed.isLearner,
    )
    if known.id in majority.copying and not listed.name:
        return replace(known, state="learner", copying=True, trouble=COPYING)
    if isinstance(answer, NoStatus):
        return replace(known, state="unknown") if answer.is_denied else replace(known, trouble=answer.why)
    report = answer.jobguard_node or NodeReport()
    errors = _errors(answer)
    clock_error_s = _clock_error_s(answer, majority)
    troubles = [_FULL if "alarm:NOSPACE" in error else error for error in errors]
    troubles = list(dict.fromkeys(troubles)) if answer.cluster_id else [EMPTY]
    if report.slow_fsync_s:
        troubles.append("its disk is too slow")
    if clock_error_s:
        troubles.append(f"its clock is {offset_text(clock_error_s)} the majority's")
    ends = (datetime.fromtimestamp(timestamp, UTC) for timestamp in report.certificates.values())
    return replace(
        known,
        state=state(listed, answer, majority.leader_id),
        version=answer.version,
        build=build(answer, release),
        term=int(answer.raftTerm),
        applied_index=int(answer.raftAppliedIndex),
        lag=majority.applied_index - int(answer.raftAppliedIndex),
        db_size_bytes=int(answer.dbSize),
        trouble="; ".join(troubles),
        disk_full=report.disk_full,
        disk_hangs=report.disk_hangs,
        slow_fsync_s=report.slow_fsync_s,
        file_is_gone=report.file_is_gone,
        clock_error_s=clock_error_s,
        open_urls=None if answer.jobguard_node is None else list(report.open_urls),
        open_peer_urls=None if answer.jobguard_node is None else list(report.open_peer_urls),
        # etcd reports its alarms only in the text of its errors.
        alarms=sorted({*re.findall(r"alarm:(\w+)", " ".join(errors))}),
        empty=not answer.cluster_id,
        backups=answer.backups,
        certificate_expires=min(ends, default=None),
        certificate_errors=list(report.certificate_errors),
        unsupported_uvicorn=report.unsupported_uvicorn,
    )


def state(listed: WireMember, answer: StatusResponse, leader_id: int) -> State:
    if listed.isLearner:
        return "learner"
    if not leader_id or int(answer.leader) != leader_id:
        return "no leader"
    return "leader" if int(listed.ID) == leader_id else "follower"


def build(answer: StatusResponse, release: str) -> str:
    """Return the program that a member runs, such as etcd 3.5.30. Our own store has no etcd `release`."""
    if release:
        return f"etcd {answer.version}"
    return f"jobguard {answer.jobguard}" if answer.jobguard else "older jobguard"


def _errors(answer: StatusResponse) -> list[str]:
    """Return what a member reports. Each one repeats the alarms of all members."""
    if not (answer.jobguard_node and answer.jobguard_node.disk_full):
        return list(answer.errors)
    # For etcd's tools, the node shows its full disk as an alarm of its own.
    own_alarm = f"memberID:{answer.member_id} alarm:NOSPACE"
    return ["its disk is full", *(error for error in answer.errors if not error.startswith(own_alarm))]


def _clock_offset(answer: StatusResponse) -> float | None:
    return answer.clock_offset if isinstance(answer, NodeStatus) else None


def _clock_error_s(answer: StatusResponse, majority: _Majority) -> float:
    offset = _clock_offset(answer)
    error_s = 0.0 if offset is None else offset - majority.clock_offset
    return float(round(error_s)) if abs(error_s) > _CLOCK_ERROR_S else 0.0


def _certificates(client: Client, answers: Iterable[tuple[Member, Answer]]) -> dict[str, datetime]:
    by_file = {
        f"{path} on {member.called}": datetime.fromtimestamp(expires, UTC)
        for member, answer in answers
        if isinstance(answer, StatusResponse) and answer.jobguard_node is not None
        for path, expires in answer.jobguard_node.certificates.items()
    }
    if (ours := client.endpoints.certificates) is not None:
        by_file |= {f"{path} on this host": at for path, at in expiries(ours.cert, ours.cacert).items()}
    return by_file
