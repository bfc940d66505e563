"""Decide whether the store is healthy, how many of its members may still fail, and what to do if it is not.

A store of three nodes is *well* if all answer. With one of them down, it is *degraded*: it works, but no
other may fail. With two down, it is *down*.

The store counts as down only if it serves no writes. Members that are slow or cut off from this host make it
degraded. Notices warn of what does not stop it yet: certificates that expire, stopped backups, and lost data.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, cast

import msgspec

from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.clocks import offset_text
from jobguard.etcd.database_status import database_status
from jobguard.etcd.wire import BackupStatus, KeyValue
from jobguard.observe.connection_errors import is_expired_certificate
from jobguard.observe.facts.cluster import COPYING, EMPTY, MEMBER_ANSWER_S, Member, Survey, survey
from jobguard.observe.health.concern import Concern, digest, system_concern
from jobguard.observe.problems import KINDS, NEW_CLUSTER, RENEW, ROLLED_BACK, URGENT, Kind
from jobguard.observe.wording import duration, named
from jobguard.postgres.facts import DatabaseStatus
from jobguard.postgres.neighbours import Neighbours
from jobguard.runs.keys import cluster_name
from jobguard.runs.records.alarm import Emptied, RolledBack
from jobguard.runs.records.encoding import readable

WARN_BEFORE = timedelta(days=30)
URGENT_BEFORE = timedelta(days=7)
EMPTIED_FOR = timedelta(days=1)
_MAKE_ROOM = (
    "make room, because nothing is written until then. Delete old history:\n"
    "  jobguard cluster make-room\n"
    "or free the disk, or raise --quota-backend-bytes; the alarm clears by itself"
)
_SAVE_THE_MEMORY = (
    'restart nothing, and follow "The data folder is gone" in docs/operations.md. The data is still in the '
    "node's memory, so first save it, with root's login:\n"
    "  jobguard store backup rescued.jobguard --from-memory"
)
_AFTER_A_ROLLBACK = (
    'make it a new cluster, as in "Start from a snapshot" in docs/operations.md. Stop the node, and run this '
    "on its host before you start it again:\n"
    "  jobguard store recover --force-new-cluster --data-dir DIR"
)
_AFTER_A_ROLLBACK_OF_ETCD = (
    "make it a new cluster: save a snapshot of etcd, and restore that with a new --initial-cluster-token. "
    'Then see "After a restore" in docs/day-two.md'
)
_AFTER_A_ROLLBACK_OF_DATABASE = (
    'see "After a restore" in docs/day-two.md, and make it a new cluster, as jobguard\'s database role:\n'
    '  psql "$DATABASE_URL" -c "SELECT jobguard.start_new_cluster()"'
)

Health = Literal["well", "degraded", "down"]


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """A problem that does not stop the store now. `headline` says it in a few words, and `fix` what to do."""

    check: Literal[
        "certificates",
        "unusable certificate",
        "backups",
        "emptied",
        "lost writes",
        "backup role",
        "publication",
    ]
    urgent: bool = False
    headline: str
    text: str
    fix: str
    # This is the time of the event, if the notice is about one that may happen again.
    since: datetime | None = None

    @classmethod
    def of(
        cls, kind: Kind, *, urgent: bool = False, since: datetime | None = None, **facts: object
    ) -> Notice:
        urgent |= kind.row.level is URGENT
        return cls(check=cast(Any, kind.value), urgent=urgent, since=since, **kind.row.sentences(facts))


class Cluster(msgspec.Struct, frozen=True, kw_only=True):
    """All members of the store, and its overall health.

    - `health` is `degraded` if the store still serves reads and writes, and `down` if it serves no writes.
    - `summary` says that in a sentence.
    - `advice` says what to do, the most urgent first.
    - `strays` names the nodes that answer for another cluster.
    - `postgresql` is the release, if the store is a database. It then has no members and no leader.
    - `has_tables` is true of a database once a beat or a worker has used it.
    """

    health: Health
    summary: str
    leader: str | None
    term: int
    members: list[Member]
    revision: int
    advice: list[str] = []
    # If the store is a real etcd, this is its release.
    etcd: str = ""
    strays: list[str] = []
    notices: list[Notice] = []
    postgresql: str = ""
    has_tables: bool = True


def cluster(client: Client) -> Cluster:
    """Ask all members of the store, and judge their answers. Raises Unavailable if none answers."""
    if not client.endpoints.kind.has_nodes:
        return _database(client)
    answers = survey(client)
    members = answers.members
    strays = answers.strays
    health, summary = assess(members, serves=answers.serves)
    steps = _etcd_advice(answers) if answers.etcd else advice(members, strays, serves=answers.serves)
    causes = list(_causes(members, strays))
    if health != "well" and not strays and _has_expired_certificate(answers):
        causes.insert(0, "A certificate has expired.")
        # The nodes only seem to be lost, and replacing them would lose their data.
        steps = iter([RENEW, "if the store is still unhealthy then, run:\n  jobguard cluster status"])
    return Cluster(
        health="degraded" if strays and health == "well" else health,
        summary=" ".join((summary, *causes)),
        leader=next((member.called for member in members if member.state == "leader"), None),
        term=max((member.term or 0 for member in members), default=0),
        members=members,
        revision=answers.revision,
        advice=list(steps),
        etcd=answers.etcd,
        strays=strays,
        notices=[
            *_unusable_certificates(members),
            *_expiring(answers.certificates, datetime.now(UTC)),
            *_stopped_backups(members),
        ],
    )


def _has_expired_certificate(answers: Survey) -> bool:
    """Whether a certificate's date has passed, or a node does not answer for that reason."""
    is_past = any(expires <= datetime.now(UTC) for expires in answers.certificates.values())
    return is_past or any(is_expired_certificate(member.trouble) for member in answers.members)


def _database(client: Client) -> Cluster:
    """Describe a store in PostgreSQL. Only a server that accepts writes answers this request."""
    status = database_status(client)
    state = "If it fails, no job can start." + " It has none of jobguard's tables yet." * (
        not status.cluster_id
    )
    return Cluster(
        health="well",
        summary=f"The store is a database of PostgreSQL {status.version}. {state}",
        leader=None,
        term=int(status.term),
        members=[],
        revision=int(status.revision),
        notices=[*lost_writes(status, datetime.now(UTC)), *disturbed(status.neighbours)],
        postgresql=status.version,
        has_tables=bool(status.cluster_id),
    )


def why_unreadable(client: Client) -> list[Concern]:
    """Ask the nodes that still answer why a read has failed. The list is empty if they do not know."""
    if not client.endpoints.kind.has_nodes:
        return []
    try:
        with client.at(client.urls, timeout=3 * MEMBER_ANSWER_S) as asking:
            seen = cluster(asking)
    except JobguardError:
        return []
    is_explained = seen.health == "down" or seen.strays or are_disks_too_slow(seen.members)
    return list(store_concerns(seen)) if is_explained else []


def slow_disks(client: Client) -> str:
    """Ask the nodes whether slow disks are why a write has failed. Return the sentences that name them."""
    if not client.endpoints.kind.has_nodes:
        return ""
    try:
        with client.at(client.urls, timeout=MEMBER_ANSWER_S) as asking:
            members = survey(asking).members
    except JobguardError:
        return ""
    return " ".join(_slow_disk(member) for member in members if member.slow_fsync_s)


# --- how many members may fail --------------------------------------------------------------------


def assess(members: Sequence[Member], *, serves: bool = False) -> tuple[Health, str]:
    """Return the health of the store, and a sentence that says how many of its members may fail.

    `serves` says that a quorum has answered a read, whatever the members report.
    """
    voters = [member for member in members if not member.learner]
    alive = sum(voter.state != "unreachable" for voter in voters)
    following = sum(voter.state in ("leader", "follower", "unknown") for voter in voters)
    size = len(voters)
    needed = len(voters) // 2 + 1
    counted = f"{alive} of {size} node{'s' * (size != 1)} answer{'s' * (alive == 1)}"
    if not serves and not _has_leader(members):
        return "down", f"No leader: {counted}, {needed} must agree."
    if why := _why_writes_are_refused(members):
        return "down", f"{counted}, but {why}."
    if are_disks_too_slow(members):
        return "degraded", f"{counted}, but writes are slow or fail, so runs may not start."
    if serves and following < needed:
        return "degraded", f"{counted} from here: reads and writes work."
    if following < alive:
        counted += f", {following} of them follow{'s' * (following == 1)} the leader"
    left = _spare_voters(members)
    if _is_degraded(members):
        spare = f"{left} more may fail" if left > 0 else "no other may fail"
        return "degraded", f"{counted}: reads and writes work, {spare}."
    if size == 1:
        return "well", "The store's only node is up. If it fails, no job can start."
    return "well", f"{counted}, {left or 'no node'} may fail."


def _is_degraded(members: Sequence[Member]) -> bool:
    """Whether a voter has a problem, or two voters still wait for a third that was announced."""
    voters = [member for member in members if not member.learner]
    has_problem = any(voter.trouble or voter.state in ("unreachable", "no leader") for voter in voters)
    awaits_third = len(voters) == 2 and not all(member.name for member in members)
    return has_problem or awaits_third


def _why_writes_are_refused(members: Sequence[Member]) -> str:
    if _has_alarm(members, "CORRUPT"):
        return "the data of one differs: every write is refused"
    if _has_alarm(members, "NOSPACE"):
        return "the store is full: reads work, writes are refused"
    voters = [member for member in members if not member.learner]
    following = sum(voter.state in ("leader", "follower", "unknown") for voter in voters)
    stuck = [voter for voter in voters if not _disk_works(voter) and voter.state in ("leader", "follower")]
    if stuck and following - len(stuck) <= len(voters) // 2:
        if any(voter.disk_hangs for voter in stuck):
            return "too few have a working disk: no write succeeds"
        return "too few have disk space: writes are refused"
    return ""


def _disk_works(member: Member) -> bool:
    return not (member.disk_full or member.disk_hangs)


def are_disks_too_slow(members: Sequence[Member]) -> bool:
    """Whether each write must wait for a disk that is too slow, because no majority has fast ones."""
    has_slow_voter = any(member.slow_fsync_s and not member.learner for member in members)
    return has_slow_voter and _spare_voters(members) < 0


def _slow_disk(member: Member) -> str:
    return f"The disk of {member.called} is too slow: a write takes {member.slow_fsync_s:g} s."


def _has_leader(members: Sequence[Member]) -> bool:
    return any(member.state == "leader" for member in members)


def _causes(members: Sequence[Member], strays: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each problem that counting the nodes does not explain."""
    for name in strays:
        yield f"The data of {name} belongs to another cluster, so clients that reach both are refused."
    for member in members:
        if member.disk_full:
            yield f"The disk of {member.called} is full."
        if member.disk_hangs:
            yield f"The disk of {member.called} hangs."
        if member.slow_fsync_s:
            yield _slow_disk(member)
        if member.file_is_gone:
            yield f"The data file of {member.called} was deleted or moved, and a restart would lose its data."
        if member.clock_error_s:
            yield f"The clock of {member.called} is {offset_text(member.clock_error_s)} the majority's."
        if member.empty:
            yield f"{member.name} {EMPTY}."
        if not member.name:
            progress = COPYING if member.copying else "has not started yet"
            yield f"The new member at {', '.join(member.peer_urls)} {progress}."


def _spare_voters(members: Sequence[Member]) -> int:
    """Return how many more voters may fail. It is negative if too few are known to work."""
    voters = [member for member in members if not member.learner]
    following = [voter for voter in voters if voter.state in ("leader", "follower", "unknown")]
    working = sum(_disk_works(voter) and not voter.slow_fsync_s for voter in following)
    return working - (len(voters) // 2 + 1)


def _silent(members: Sequence[Member]) -> list[Member]:
    """Return the members that do not answer. A new member has no name until it starts, and is left out."""
    return [member for member in members if member.state == "unreachable" and member.name]


def _has_alarm(members: Sequence[Member], kind: Literal["CORRUPT", "NOSPACE"]) -> bool:
    return any(kind in member.alarms for member in members)


# --- what to do -----------------------------------------------------------------------------------


def advice(members: Sequence[Member], strays: Sequence[str] = (), *, serves: bool = False) -> Iterator[str]:
    """Yield the steps that make our own store healthy again, the most urgent first."""
    if any(member.file_is_gone for member in members):
        yield _SAVE_THE_MEMORY
    if strays:
        yield (
            f"stop {', '.join(strays)} and delete nothing: that may be the only copy of the earlier data. "
            'Then choose which data to keep, as in "The store is suddenly empty" in docs/operations.md'
        )
        return
    if serves and _spare_voters(members) < 0 and not are_disks_too_slow(members):
        yield "check the CPU and the disks of the nodes, and the network from this host"
        return
    is_full = _has_alarm(members, "NOSPACE")
    has_leader = _has_leader(members)
    # With a leader, only the lack of space stops the jobs, so this step comes first.
    if is_full and has_leader:
        yield _MAKE_ROOM
    yield from _advice_on_lost_members(members)
    yield from _advice_on_hosts(members)
    if is_full and not has_leader:
        yield _MAKE_ROOM
    yield from _advice_on_membership(members)


def _advice_on_membership(members: Sequence[Member]) -> Iterator[str]:
    """Yield the steps that replace, promote or add a member."""
    voters = [member for member in members if not member.learner]
    if _has_alarm(members, "CORRUPT"):
        yield "replace the member in the alarm, whose data differs:\n  jobguard cluster member replace NAME"
    for name in [member.called for member in members if member.state == "learner" and member.lag == 0]:
        yield f"{name} has caught up and may vote:\n  jobguard cluster member promote {name}"
    if len(voters) < 3 and all(member.name for member in members):
        yield 'three nodes survive the loss of one: see "From one node to three" in docs/operations.md'


def _advice_on_lost_members(members: Sequence[Member]) -> Iterator[str]:
    voters = [member for member in members if not member.learner]
    silent = [member.name for member in _silent(members)]
    with_data = [voter for voter in voters if voter.state != "unreachable" and not voter.empty]
    if silent:
        yield f"start {', '.join(silent)} again, or fix the network"
    if not with_data:
        yield 'if the data of all nodes is lost, see "Restore" in docs/operations.md'
    elif 2 * len(with_data) <= len(voters):
        others = named(voter.called for voter in voters if voter not in with_data)
        yield (
            f"the last resort loses writes, so first check on the hosts of {others} that their data is gone "
            "for good, and that they are not just stopped or cut off. Only then follow "
            '"Only one node is left" in docs/operations.md'
        )
        yield NEW_CLUSTER
    elif silent:
        yield f"if its data is lost, first run:\n  jobguard cluster member replace {silent[0]}"


def _advice_on_hosts(members: Sequence[Member]) -> Iterator[str]:
    for member in members:
        if member.disk_full:
            yield f"free some space on the disk of {member.called}; the node catches up by itself"
        if member.disk_hangs:
            yield f"check the disk of {member.called}, its log and the kernel's; the node then catches up"
        if member.slow_fsync_s:
            yield f"give {member.called} a faster disk, or stop the program that keeps it busy"
        if member.clock_error_s:
            yield f"correct the clock of {member.called} (NTP); until then jobs follow the other nodes"
        if member.copying:
            yield "wait for the new member; if that takes long, see its log and the leader's"
        elif not member.name:
            yield f"start the node at {', '.join(member.peer_urls)}"


def _etcd_advice(answers: Survey) -> Iterator[str]:
    """Yield the steps for a real etcd, which has other commands."""
    members = answers.members
    silent = [member.called for member in _silent(members)]
    if silent:
        yield (
            f"start {', '.join(silent)} again, or fix the network; where it runs, add its HTTP address "
            "(--listen-client-http-urls, if it has such a flag) to jobguard_endpoints"
        )
    if not answers.serves and not _has_leader(members):
        yield "if most of them are permanently lost, restore etcd from a snapshot: etcdutl snapshot restore"
    yield from _advice_on_hosts(members)
    if _has_alarm(members, "NOSPACE"):
        yield (
            "make room, because nothing is written until then:\n  jobguard cluster make-room\n"
            f"if jobguard's history is not the cause: {etcd_room_commands(answers.revision)}"
        )
    if _has_alarm(members, "CORRUPT"):
        yield "the data of one member differs: remove the member that the alarm names, and add it again empty"
    if len([member for member in members if not member.learner]) < 3:
        yield "three nodes survive the loss of one: etcdctl member add"


def etcd_room_commands(revision: int) -> str:
    """Return the commands that free space in a real etcd by deleting its history before `revision`.

    The last command disarms the alarm NOSPACE. Until then, etcd accepts no new values.
    """
    return (
        f"etcdctl compact {revision or 'REVISION'}, etcdctl defrag --cluster, etcdctl alarm disarm. Then "
        "start it with --auto-compaction-retention=1h, or a larger --quota-backend-bytes"
    )


# --- notices --------------------------------------------------------------------------------------


def emptied(kvs: Iterable[KeyValue], cluster_id: int, now: datetime) -> Iterator[Notice]:
    """Warn that the store has come back empty, for a day or until an operator acknowledges it."""
    for record in readable(kvs, Emptied):
        if record.cluster == cluster_name(cluster_id) and now - record.at < EMPTIED_FOR:
            yield Notice.of(Kind.EMPTIED, at=record.at, cluster=record.cluster, former=record.former)


def rolled_back(
    kvs: Iterable[KeyValue], cluster_id: int, now: datetime, *, is_etcd: bool, has_nodes: bool
) -> Iterator[Notice]:
    """Warn that the store has gone back, for a day or until it is a new cluster."""
    of_nodes = _AFTER_A_ROLLBACK_OF_ETCD if is_etcd else _AFTER_A_ROLLBACK
    fix = of_nodes if has_nodes else _AFTER_A_ROLLBACK_OF_DATABASE
    for record in readable(kvs, RolledBack):
        if record.cluster == cluster_name(cluster_id) and now - record.at < EMPTIED_FOR:
            facts = {"at": record.at, "seen": record.seen, "found": record.found, "fix": fix}
            yield Notice(check="lost writes", urgent=True, since=record.at, **ROLLED_BACK.sentences(facts))


def lost_writes(status: DatabaseStatus, now: datetime) -> Iterator[Notice]:
    """Warn that a database has become a new cluster, for a day or until an operator acknowledges it."""
    at = datetime.fromtimestamp(status.began, UTC)
    if status.former_id and now - at < EMPTIED_FOR:
        present = cluster_name(status.cluster_id)
        former = cluster_name(status.former_id)
        yield Notice.of(Kind.LOST_WRITES, since=at, at=at, cluster=present, former=former)


def disturbed(neighbours: Neighbours) -> Iterator[Notice]:
    """Warn of a database's tools that jobguard's schema may break, until an operator acknowledges that."""
    if neighbours.readers:
        yield Notice.of(Kind.BACKUP_ROLE, urgent=False, since=None, **neighbours.about_backups())
    if neighbours.publications:
        yield Notice.of(Kind.PUBLICATION, urgent=False, since=None, **neighbours.about_replicas())


def _stopped_backups(members: Sequence[Member]) -> Iterator[Notice]:
    backups = {
        member.called: member.backups for member in sorted(members, key=lambda m: m.called) if member.backups
    }
    stopped = {name: status for name, status in backups.items() if status.stopped}
    if stopped:
        text = " ".join(_last_backup(name, status) for name, status in stopped.items())
        fix = _backup_fix(
            is_damaged=any(status.damaged for status in stopped.values()), is_alone=len(members) == 1
        )
        yield Notice.of(
            Kind.BACKUPS, urgent=stopped == backups, nodes=" and ".join(stopped), text=text, fix=fix
        )


def _backup_fix(*, is_damaged: bool, is_alone: bool) -> str:
    if not is_damaged:
        return "check that the node can write to its backup folder; its log has each failure"
    recipe = 'see "A backup finds damage" in docs/operations.md'
    if not is_alone:
        return f"replace that member, because the others have the data: {recipe}"
    return (
        f"{recipe}. The data is still right in the node's memory, so first save it, with root's login:\n"
        "  jobguard store backup rescued.jobguard --from-memory"
    )


def _last_backup(name: str, backups: BackupStatus) -> str:
    last = "it has none" if backups.age_s is None else f"the last one is {duration(backups.age_s)} old"
    why = f" ({backups.error.rstrip('.')})" if backups.error else ""
    return f"The backups of {name} have stopped, and {last}{why}."


def _unusable_certificates(members: Sequence[Member]) -> Iterator[Notice]:
    if affected := [member for member in members if member.certificate_errors]:
        errors = " ".join(
            f"On {member.called}, {why}." for member in affected for why in member.certificate_errors
        )
        nodes = " and ".join(member.called for member in affected)
        yield Notice.of(Kind.UNUSABLE_CERTIFICATE, nodes=nodes, errors=errors)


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


# --- the store's problems as concerns, for the first page and the alarms ---------------------------


def store_concerns(store: Cluster) -> Iterator[Concern]:
    kind, members = _diagnosis(store)
    if kind:
        names = sorted(member.called for member in members)
        no_spare = kind is Kind.TWO_VOTERS or _spare_voters(store.members) == 0
        urgent = no_spare or any(member.clock_error_s for member in store.members)
        fix = "\n".join(store.advice)
        yield system_concern(
            kind, names, urgent=urgent, nodes=" and ".join(names), text=store.summary, fix=fix
        )
    for notice in store.notices:
        yield Concern(
            # With this cause, a notice raises a new alarm when it becomes urgent, or happens again.
            cause=digest(notice.check, notice.since or notice.urgent),
            since=notice.since,
            kind=KINDS[notice.check],
            urgent=notice.urgent,
            subject=KINDS[notice.check].row.part.value,
            state=notice.check,
            headline=notice.headline,
            text=notice.text,
            fix=notice.fix,
        )


def _diagnosis(store: Cluster) -> tuple[Kind | None, list[Member]]:
    """Return the worst problem of the store, if it has one, and the members that cause it."""
    members = store.members
    if store.health == "down":
        return Kind.DOWN, []
    if store.strays:
        return Kind.SPLIT, []
    if are_disks_too_slow(members):
        return Kind.SLOW_DISK, [member for member in members if member.slow_fsync_s]
    # Too few members answer, and yet the store serves requests.
    if store.health == "degraded" and _spare_voters(members) < 0:
        return Kind.SLOW_STORE, []
    if without_file := [member for member in members if member.file_is_gone]:
        return Kind.FILE_GONE, without_file
    if gone := _silent(members):
        return Kind.NODE_LOST, gone
    if full := [member for member in members if member.disk_full]:
        return Kind.DISK_FULL, full
    if odd := [member for member in members if member.clock_error_s]:
        return Kind.WRONG_CLOCK, odd
    # One node is a deliberate choice, but two are no safer than one.
    if sum(not member.learner for member in members) == 2:
        return Kind.TWO_VOTERS, []
    if store.health != "well":
        return Kind.DEGRADED, []
    return None, []
