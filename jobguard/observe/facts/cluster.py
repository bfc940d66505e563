"""Say whether the store is well: its members, which of them leads, and how many may still fail.

This works without a leader, too. No function here waits longer than PATIENCE_S for a dead member.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Literal

import msgspec
from msgspec.structs import replace

from jobguard.client import Client
from jobguard.errors import JobguardError, NotPermitted
from jobguard.etcd.wire import Member as WireMember
from jobguard.etcd.wire import StatusResponse
from jobguard.observe.facts import real_etcd

PATIENCE_S = 1.0

State = Literal["leader", "follower", "learner", "no leader", "unreachable", "unknown"]
"""Unknown means that the member answers, but tells its state to root alone."""

_DENIED = "tells its state to root alone"
_ELSEWHERE = "another member answers at"


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the store, as it describes itself. Numbers are null if it does not answer.

    `lag` is how many log entries it is behind the member that has applied most. `version` is the release of
    etcd that it claims to be. `build` is the program that it runs, such as `jobguard 0.1.0`.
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


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """All members of the store, and how well it is as a whole. `summary` says that in a sentence.

    If `health` is `degraded`, the store still serves reads and writes. If it is `down`, it serves no writes.
    `advice` says what to do, the most urgent first.
    """

    health: Literal["well", "degraded", "down"]
    summary: str
    leader: str | None
    term: int
    members: list[Member]
    revision: int
    advice: list[str] = []
    etcd: str = ""  # its release, if the store is a real etcd


def cluster(client: Client) -> Cluster:
    """Ask all members of the store for their state at once. Raises Unavailable if none answers."""
    listed = client.members(linearizable=False)
    answers = ask_all(client, listed)
    heard = [answer for answer in answers if isinstance(answer, StatusResponse)]
    leader_id = agreed_leader([a for each, a in zip(listed, answers, strict=True) if not each.isLearner])
    release = real_etcd.release(client)
    serves = False
    led = [answer for answer in heard if answer.leader]
    if release and not leader_id and (led or not heard):
        # Too few members tell who leads. The reason may be the user's rights or the addresses, so try a read.
        # If no member that answers has a leader, a read would only wait for one.
        serves = _quorum_answers(client)
        leader_id = next((int(answer.leader) for answer in led if serves), 0)
    newest = max((int(answer.raftAppliedIndex) for answer in heard), default=0)
    members = [
        replace(member(each, answer, leader_id, newest), build=build(answer, release))
        for each, answer in zip(listed, answers, strict=True)
    ]
    members.sort(key=lambda each: (each.name, each.id))
    health, summary = assess(members, serves=serves)
    revision = max((int(answer.revision) for answer in heard), default=0)
    return Cluster(
        health=health,
        summary=summary,
        leader=next((name_or_id(each) for each in members if each.state == "leader"), None),
        term=max((int(answer.raftTerm) for answer in heard), default=0),
        members=members,
        revision=revision,
        advice=list(etcd_advice(members, revision, serves=serves) if release else advice(members)),
        etcd=release,
    )


def _quorum_answers(client: Client) -> bool:
    try:
        client.at(client.urls, timeout=PATIENCE_S).get(client.key(""))
    except JobguardError:
        return False
    return True


def ask_all(client: Client, members: Sequence[WireMember]) -> list[StatusResponse | str]:
    """Return the status of each member, or a text that says why there is none."""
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
        heard = [other.result() for other in others if other.done() and other.exception() is None]
        found = {answer.member_id: answer for answer in heard}
        return [
            answer
            if isinstance(answer, StatusResponse) or _ELSEWHERE in answer
            else found.get(each.ID, answer)
            for each, answer in zip(members, map(answer_of, asked, members), strict=True)
        ]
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
        trouble="; ".join(answer.errors),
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
        return "down", f"{counted}, but the store is full: reads go on, writes are refused."
    if serves and following < needed:
        return "degraded", f"{counted} from here: reads and writes go on."
    if following < alive:
        counted += f", {following} of them follow{'s' * (following == 1)} the leader"
    spare = f"{following - needed} more may fail" if following > needed else "no other may fail"
    if alive < size or any(each.trouble or each.state == "no leader" for each in voters):
        return "degraded", f"{counted}: reads and writes go on, {spare}."
    return "well", f"{counted}, {spare.replace('other', 'node').replace(' more', '')}."


def has_alarm(members: Sequence[Member], kind: Literal["CORRUPT", "NOSPACE"]) -> bool:
    return any(f"alarm:{kind}" in each.trouble for each in members)


def advice(members: Sequence[Member]) -> Iterator[str]:
    voters = [each for each in members if not each.learner]
    silent = [name_or_id(each) for each in members if each.state == "unreachable"]
    if silent:
        yield (
            f"start {', '.join(silent)} again, or mend the network; a member whose data is lost comes back "
            "as a new one: jobguard cluster member remove, then add, and an empty --data-dir"
        )
    if 2 * sum(each.state != "unreachable" for each in voters) <= len(voters):
        yield (
            "if most of them are lost for good, begin anew from one that is left: "
            "jobguard store recover --force-new-cluster"
        )
    if has_alarm(members, "NOSPACE"):
        yield (
            "make room, because nothing is written until then: jobguard cluster make-room deletes old "
            "history. Or free the disk, or raise --quota-backend-bytes; the alarm goes by itself"
        )
    if has_alarm(members, "CORRUPT"):
        yield "the data of one member differs: remove the member that the alarm names, and add it again empty"
    for name in [name_or_id(each) for each in members if each.state == "learner" and each.lag == 0]:
        yield f"{name} has caught up and may vote: jobguard cluster member promote {name}"
    if len(voters) < 3:
        yield "three nodes survive the loss of one: jobguard cluster member add"


def etcd_advice(members: Sequence[Member], revision: int, *, serves: bool) -> Iterator[str]:
    silent = [name_or_id(each) for each in members if each.state == "unreachable"]
    if silent:
        yield (
            f"start {', '.join(silent)} again, or mend the network; where it runs, add its HTTP address "
            "(--listen-client-http-urls, if it has such a flag) to jobguard_endpoints"
        )
    if not serves and not any(each.state == "leader" for each in members):
        yield "if most of them are lost for good, restore etcd from a snapshot: etcdutl snapshot restore"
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
