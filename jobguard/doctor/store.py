"""Check the store, and the beats and schedules in it, and say what to do about each problem.

`jobguard doctor` and the web UI show these findings. The other modules here check Celery apps.
No check changes anything, and a failed check does not stop the others.
"""

import math
import re
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from importlib.metadata import version

from jobguard import observe
from jobguard.alarms.outbox import JobEvent
from jobguard.client import Client
from jobguard.doctor.database import check_database
from jobguard.doctor.findings import Finding, failed, passed, run_check, warned
from jobguard.errors import Compacted, JobguardError, ServerError, Unavailable
from jobguard.etcd.clocks import AGREE_S, offset_text
from jobguard.etcd.http import NotConnected
from jobguard.etcd.space import read_space
from jobguard.etcd.wire import Member
from jobguard.inputs.urls import is_loopback
from jobguard.jobs.preview import at_clock_changes
from jobguard.jobs.times import CLOCK_LIMIT_S, Times
from jobguard.observe.facts.alarms import alarms
from jobguard.observe.facts.cluster import MEMBER_ANSWER_S
from jobguard.observe.facts.locks import leading_beat
from jobguard.observe.health.concern import system_concern
from jobguard.observe.health.store_health import etcd_room_commands, store_concerns
from jobguard.observe.problems import RENEW, STORE, STORE_FIRST, Kind, Trait, has_trait
from jobguard.observe.reader import Reader, last_written
from jobguard.observe.wording import duration, named
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import NOTIFY, Receipt
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Active, Done
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.records.worker import Worker, by_name

CONFIRM_DST = "move it out of that hour, or confirm that the default dst=once is meant"

_IF_JUST_SET = "If you have just done that, repeat this check once a beat has started"
_SET_HEARTBEAT = (
    "set JOBGUARD_HEARTBEAT for all beats to the URL of a monitor on another machine, such as Healthchecks "
    f"(docs/alarms.md). {_IF_JUST_SET}"
)

_TIMEOUT_S = 2.0
_RUNS_MAX = 2000
# At most this many problems of jobs are listed.
_PROBLEMS_MAX = 20
_BALANCED_ASKS = 6
_FULL = 0.8
_TAKEN_WITHIN_S = 60.0
_HEARTBEAT_KEPT_S = 300.0
_EVENT_KEPT_S = 86400.0
# This many changes are about 2,000 runs.
_CHANGES_MAX = 10_000

_FIXED = {(3, 4): 42, (3, 5): 32, (3, 6): 12}
"""The first patch of each series without known faults in leases and revisions, by etcd's changelog."""

_OLDEST_BESIDE = (1, 4)
"""The oldest release whose processes can run beside this one."""

NO_BEAT_NEEDED = passed("beats", "no beat leads, and none is needed: hosts start all jobs themselves")
NO_JOBS = passed("beats", "no beat leads, and none is needed: this namespace has no scheduled jobs")


# --- its nodes, and the way to them ---------------------------------------------------------------


def check_store(client: Client) -> Iterator[Finding]:
    """Check the store from this host. If no endpoint answers, that is the only finding."""
    if not client.endpoints.kind.has_nodes:
        is_usable = True
        # Allow more time than for a node, because a login may be slow.
        for finding in check_database(client, max(_TIMEOUT_S, client.timeout)):
            is_usable &= finding.status != "fail"
            yield finding
        if is_usable:
            yield from _check_clock(client)
            yield from _check_contents(client)
        return
    nodes = [client.at([url], timeout=_TIMEOUT_S) for url in client.urls]
    with ThreadPoolExecutor(len(nodes)) as pool:
        errors = dict(zip(client.urls, pool.map(_connection_error, nodes), strict=True))
    silent = {url: error for url, error in errors.items() if error}
    expired = any("certificate" in error and "expired" in error for error in silent.values())
    if len(silent) == len(nodes):
        fix = RENEW if expired else "start the store (jobguard store), or correct jobguard_endpoints"
        yield failed("endpoints", f"no endpoint answers: {'; '.join(silent.values())}", fix)
        return
    if silent:
        yield warned(
            "endpoints",
            f"{len(nodes) - len(silent)} of {len(nodes)} endpoints answer; not {named(silent)}",
            RENEW if expired else "start that node again, or remove its address from jobguard_endpoints",
        )
    else:
        yield passed("endpoints", f"{len(nodes)} of {len(nodes)} endpoints answer")
    yield from run_check("endpoints", lambda: _check_urls(client))
    about_cluster = list(run_check("quorum", lambda: _check_quorum(client)))
    yield from about_cluster
    yield from _check_clock(client)
    is_down = any(about.status == "fail" for about in about_cluster)
    if is_down and (unreadable := list(run_check("jobs", lambda: _try_to_read(client)))):
        # Stop here, because each further check would wait for the same timeout.
        yield from unreadable
        return
    yield from _check_contents(client)


def _check_contents(client: Client) -> Iterator[Finding]:
    yield from run_check("jobs", lambda: _check_problems(client))
    yield from run_check("versions", lambda: _check_workers_versions(client))
    yield from run_check("webhook", lambda: _check_webhook(client))
    yield from run_check("notify", lambda: _check_notify(client))
    yield from run_check("dst", lambda: _check_clock_changes(client))


def _try_to_read(client: Client) -> Iterator[Finding]:
    observe.confirm(client)
    return iter(())


def _connection_error(node: Client) -> str:
    """Return why a node does not answer; empty if it does."""
    try:
        # If a node refuses connections, this fails at once. `ping` would keep trying until its timeout.
        node.endpoints.nodes[0].dial(time.monotonic() + _TIMEOUT_S).close()
    except NotConnected as error:
        return str(error)
    try:
        node.ping()
    except JobguardError as error:
        return str(error)
    return ""


def _check_urls(client: Client) -> Iterator[Finding]:
    """Warn if `jobguard_endpoints` lists too few nodes, as after a store has grown from one node to three."""
    voters = [
        member for member in client.members(linearizable=False) if not member.isLearner and member.clientURLs
    ]
    missing = missing_urls(client.urls, voters)
    if missing and not _is_balanced(client):
        yield warned(
            "endpoints",
            f"this program knows only {len(client.urls)} of the store's {len(voters)} nodes: if "
            f"{named(client.urls)} fails, it has no store after a restart, although the others may serve",
            f"add to jobguard_endpoints: {', '.join(missing)}",
        )


def missing_urls(urls: Sequence[str], voters: Sequence[Member]) -> list[str]:
    """Return one address of each voter missing from `urls`; none if there are as many URLs as voters."""
    if len(urls) >= len(voters):
        # The addresses may still differ, because a node may announce another one than this host uses.
        return []
    known = {url.rstrip("/") for url in urls}
    return [
        voter.clientURLs[0] for voter in voters if not known & {url.rstrip("/") for url in voter.clientURLs}
    ]


def _is_balanced(client: Client) -> bool:
    """Whether one of the client's URLs leads to several nodes, as the URL of a Kubernetes service does."""
    asked = (client.at([url], timeout=_TIMEOUT_S) for url in client.urls for _ in range(_BALANCED_ASKS))
    look = client.key("")
    return len({connected.range(look, serializable=True).member_id for connected in asked}) > len(client.urls)


def _check_quorum(client: Client) -> Iterator[Finding]:
    cluster = observe.cluster(client)
    findings = [_finding(concern) for concern in store_concerns(cluster)]
    if not any(finding.check == "quorum" for finding in findings):
        fix = "\n".join(cluster.advice)
        yield warned("quorum", cluster.summary, fix) if fix else passed("quorum", cluster.summary)
    yield from findings
    yield from _check_access(client, cluster)
    yield _check_versions(cluster)
    yield from _check_uvicorn(cluster)
    yield from _check_space(client, cluster)
    if cluster.etcd:
        yield from _check_compaction(client)


def _check_access(client: Client, cluster: observe.Cluster) -> Iterator[Finding]:
    clients, peers = _open_ports(client, cluster.members)
    if clients:
        yield warned(
            "access",
            f"the store needs no password and no certificate at {named(clients)}: anyone who reaches "
            "it can read all data, and run any task on the workers",
            "turn on users and TLS (docs/security.md), or set up a secure cluster: jobguard cluster init",
        )
    if peers:
        yield warned(
            "access",
            f"users need passwords, but peers need no certificate at {named(peers)}: anyone who "
            "reaches that port can act as a member",
            "use https peer URLs, with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
        )


def _open_ports(client: Client, members: Sequence[observe.Member]) -> tuple[set[str], set[str]]:
    """Return the URLs that let strangers in as clients, and those that let them in as peers."""
    clients = {url for member in members for url in member.open_urls or ()}
    peers = {url for member in members for url in member.open_peer_urls or ()}
    # An etcd reports neither, so it is judged by the URLs that it announces.
    others = [member for member in members if member.open_urls is None and member.state != "unreachable"]
    if others and _needs_a_user(client):
        return clients, peers | _plain_peer_urls(others)
    return clients | _open_client_urls(client, others), peers


def _plain_peer_urls(members: Sequence[observe.Member]) -> set[str]:
    return {url for member in members for url in member.peer_urls if url.startswith("http:")}


def _open_client_urls(client: Client, members: Sequence[observe.Member]) -> set[str]:
    """Return the URLs at which other hosts reach members that need no user, and no certificate either."""
    ours = client.endpoints.certificates
    may_need_certificate = ours is not None and ours.cert is not None
    announced = (url for member in members for url in member.client_urls if not is_loopback(url))
    return {url for url in announced if url.startswith("http:") or not may_need_certificate}


def _needs_a_user(client: Client) -> bool:
    with client.at(client.urls, timeout=MEMBER_ANSWER_S) as stranger:
        for node in stranger.endpoints.nodes:
            node.login = None
        try:
            stranger.range(client.key(""), serializable=True, count_only=True)
        except ServerError:
            return True
    return False


def _check_workers_versions(client: Client) -> Iterator[Finding]:
    workers = Reader(client).records("workers", Worker)
    if outdated := {worker.worker for worker in workers if _is_too_old(worker.version)}:
        yield _too_old(outdated)


def _is_too_old(release: str) -> bool:
    """Whether a process of this jobguard `release` cannot run beside this one. It may be unknown."""
    numbers = re.match(r"(\d+)\.(\d+)", release)
    return numbers is not None and tuple(map(int, numbers.groups())) < _OLDEST_BESIDE


def _too_old(processes: Collection[str]) -> Finding:
    oldest = ".".join(map(str, _OLDEST_BESIDE))
    return failed(
        "versions",
        f"jobguard on {named(processes)} is older than {oldest}, and cannot run alongside this version",
        "stop it there, upgrade it, and start it again",
    )


def _check_versions(cluster: observe.Cluster) -> Finding:
    releases = {member.name: member.build.removeprefix("jobguard ") for member in cluster.members}
    if outdated := {name for name, release in releases.items() if _is_too_old(release)}:
        return _too_old(outdated)
    builds = {member.build for member in cluster.members if member.build} or {f"etcd {cluster.etcd}"}
    if len(builds) > 1:
        return warned("versions", f"the store's nodes run {named(builds)}", "finish the upgrade")
    if cluster.etcd and (better := fixed_in(cluster.etcd)):
        return warned(
            "versions",
            f"etcd {cluster.etcd} has known bugs that may let two clients hold the same lock",
            f"upgrade etcd to {better} or later",
        )
    return passed("versions", f"jobguard {version('jobguard')} here, {named(builds)} on the store's nodes")


def _check_uvicorn(cluster: observe.Cluster) -> Iterator[Finding]:
    nodes = [
        f"{member.called} (uvicorn {member.unsupported_uvicorn})"
        for member in cluster.members
        if member.unsupported_uvicorn
    ]
    if nodes:
        yield warned(
            "uvicorn",
            f"jobguard does not support the uvicorn of {named(nodes)}: gRPC clients such as etcdctl cannot "
            "connect there, other requests need more CPU, and incomplete ones are never closed",
            "install a newer jobguard or an older uvicorn there, and restart the node",
        )


def fixed_in(version: str) -> str:
    """Return the release to upgrade an etcd to, or "" if its `version` has no known faults."""
    numbers = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    if numbers is None:
        return ""
    major, minor, patch = map(int, numbers.groups())
    series = (major, minor)
    newest = max(_FIXED)
    if series > newest or patch >= _FIXED.get(series, math.inf):
        return ""
    major, minor = series if series in _FIXED else newest
    return f"{major}.{minor}.{_FIXED[major, minor]}"


def _check_space(client: Client, cluster: observe.Cluster) -> Iterator[Finding]:
    try:
        space = read_space(client)
    except Unavailable:
        return
    if space is None or not space.quota:
        return
    text = f"{100 * space.counted // space.quota} % of the {space.quota / (1 << 30):.1f} GiB are used"
    if space.counted < _FULL * space.quota:
        yield passed("space", text)
    elif cluster.etcd:
        yield warned("space", f"{text}: when it is full, no job runs", etcd_room_commands(cluster.revision))
    else:
        yield warned(
            "space", f"{text}: when it is full, no job runs", "delete keys, or raise --quota-backend-bytes"
        )


def _check_compaction(client: Client) -> Iterator[Finding]:
    try:
        changes = client.range(client.key(""), revision=1, count_only=True).revision
    except Compacted:
        yield passed("compaction", "etcd compacts its history")
        return
    if changes > _CHANGES_MAX:
        yield warned(
            "compaction",
            f"etcd has compacted none of its {changes} changes: with the default quota of 2 GiB it is full "
            "after some 850,000 runs",
            "start each of its members with --auto-compaction-retention=1h",
        )


def _check_clock(client: Client) -> Iterator[Finding]:
    """Compare this host's clock with that of most nodes. The check `quorum` names a node that differs."""
    if (offset := client.clock_offset()) is None:
        return
    text = f"this host's clock is {offset_text(-offset)} the store's"
    fix = f"synchronise the clocks (NTP); a beat that is {CLOCK_LIMIT_S:.0f} s off does not lead"
    if abs(offset) > CLOCK_LIMIT_S:
        yield failed("clock", text, fix)
    elif abs(offset) > AGREE_S:
        yield warned("clock", text, fix)
    else:
        yield passed("clock", "this host's clock matches the store's clock")


# --- its jobs, and who is notified of their problems ----------------------------------------------


def _finding(concern: observe.Concern) -> Finding:
    if concern.is_good_news:
        return passed(concern.kind.row.check, concern.text)
    names = f" ({named(concern.jobs)})" if len(concern.jobs) > 1 else ""
    text = f"{concern.headline}{names}. {' '.join(concern.text.split())}"
    return (failed if concern.is_trouble else warned)(concern.kind.row.check, text, concern.fix)


def for_an_app(finding: Finding) -> Finding:
    """Return a finding of `check_store` as it applies to a Celery app, whose beat may never have started."""
    return _finding(system_concern(Kind.NO_LEADER, due="")) if finding == NO_JOBS else finding


def _check_problems(client: Client) -> Iterator[Finding]:
    """Report what `jobguard status` does. The check `quorum` has reported what the nodes themselves say."""
    view = observe.overview(client)
    beat = leading_beat(view.leaders)
    if beat is None and not view.needs_beat:
        yield NO_JOBS if view.is_without_jobs else NO_BEAT_NEEDED
    elif beat and view.cluster.health == "down":
        yield failed("beats", "no beat can plan a run", STORE_FIRST)
    elif beat and (count := len(beat.standing_by)):
        yield passed("beats", f"{beat.where} leads, with {count} on standby")
    if beat:
        yield _check_heartbeat(client, view.leaders)
    concerns = [
        concern
        for concern in view.attention
        if concern.kind.row.part is not STORE or has_trait(concern.kind, Trait.DATA_LOST)
    ]
    of_jobs = [concern for concern in concerns if concern.is_about_jobs]
    yield from map(
        _finding, [concern for concern in concerns if not concern.is_about_jobs] + of_jobs[:_PROBLEMS_MAX]
    )
    if more := of_jobs[_PROBLEMS_MAX:]:
        report = failed if any(concern.is_trouble for concern in more) else warned
        yield report("jobs", f"{len(more)} more problems", "jobguard status lists them all")


def _check_heartbeat(client: Client, leaders: Sequence[observe.Leader]) -> Finding:
    last = first_readable([client.get(Keys(client.namespace).heartbeat())], Receipt)
    if last is None or (client.store_time() - last.at).total_seconds() > _HEARTBEAT_KEPT_S:
        text = "the leading beat reports no heartbeat, so nobody is alerted if all beats and web UIs stop"
        if host := _only_host(leaders):
            text = f"nothing would report the death of {host}: all beats run there, and none has a heartbeat"
        return warned("heartbeat", text, _SET_HEARTBEAT)
    if last.error:
        return warned("heartbeat", f"the heartbeat's last call failed: {last.error}", "check its URL")
    return passed("heartbeat", "the leading beat pings its heartbeat URL")


def _only_host(leaders: Sequence[observe.Leader]) -> str:
    """Return the host of all beats, and of all web UIs that send alarms; empty if they have several."""
    watching = (leader for leader in leaders if leader.election in ("beat", NOTIFY))
    hosts = {process.host for leader in watching for process in (leader, *leader.standing_by)}
    return hosts.pop() if len(hosts) == 1 else ""


def _check_webhook(client: Client) -> Iterator[Finding]:
    """Warn if events about jobs wait for the webhook's receiver."""
    now = datetime.now(UTC)
    ages = [(now - event.at).total_seconds() for event in Reader(client).records("events", JobEvent)]
    # Events older than a day are left from a webhook that was turned off.
    waiting = [age for age in ages if _TAKEN_WITHIN_S < age < _EVENT_KEPT_S]
    if waiting:
        yield warned(
            "webhook",
            f"the receiver at jobguard_webhook has not taken {len(waiting)} events about jobs, the oldest "
            f"for {duration(max(waiting))}",
            "check that it is running and responds with 2xx; jobguard notify status has its last answer",
        )


def _check_notify(client: Client) -> Iterator[Finding]:
    delivery = alarms(client)
    if not delivery.receivers:
        fix = "set JOBGUARD_NOTIFY or JOBGUARD_WEBHOOK for the beats and the web UI (docs/alarms.md)"
        text = "no running process sends alarms, so a failed job alerts nobody"
        yield warned("notify", text, f"{fix}. {_IF_JUST_SET}")
    elif delivery.receivers and not any(receiver.error for receiver in delivery.receivers):
        yield passed("notify", f"alarms go to {named(receiver.name for receiver in delivery.receivers)}")


def _check_clock_changes(client: Client) -> Iterator[Finding]:
    """Warn of jobs made at run time that a change of the clocks would skip or repeat."""
    made = [
        schedule
        for schedule in Reader(client).records("schedules", StoredSchedule)
        if schedule.made_at_run_time
    ]
    ambiguous = {
        schedule.job: f"{schedule.job} ({schedule.text}): {note}"
        for schedule in made
        if "dst" not in schedule.policy and schedule.times and (note := clock_change(schedule.times))
    }
    for job, text in ambiguous.items():
        fix = f"{CONFIRM_DST}: jobguard schedules change {job} --dst once"
        yield warned("dst", text, fix)
    if made and not ambiguous:
        yield passed("dst", "daylight saving time makes no run-time schedule ambiguous")


def clock_change(times: Times) -> str:
    """Describe the job's next run in an hour that the clocks skip or repeat; empty if none comes soon.

    The text says what the default policy, `dst="once"`, does with this run.
    """
    return next(at_clock_changes(times, datetime.now(UTC)), "")


# --- what the checks of an app read from the store ------------------------------------------------


def longest_runs(client: Client) -> dict[str, float]:
    """Return each job's longest run in seconds, among the latest runs and those still active."""
    keys = Keys(client.namespace)
    longest: dict[str, float] = {}

    def count(job: str, seconds: float) -> None:
        longest[job] = max(longest.get(job, 0.0), seconds)

    for done in latest_verdicts(client):
        if done.started is not None:
            count(done.job, (done.finished - done.started).total_seconds())
    for kv in client.prefix(keys.prefix("active")).kvs:
        for claim in readable([kv], Active):
            count(keys.occurrence(kv.key).job, (datetime.now(UTC) - claim.since).total_seconds())
    return longest


def latest_verdicts(client: Client) -> Iterator[Done]:
    reader = Reader(client)
    return readable(reader.read_one(last_written(reader.keys.prefix("done"), _RUNS_MAX)), Done)


def guarding_workers(client: Client) -> dict[str, Worker]:
    """Return the records of the workers that run jobguard, by Celery's node name."""
    return by_name(Reader(client).records("workers", Worker))
