"""A scene for each kind of problem, and what its readers must say."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime

import msgspec

from jobguard import observe
from jobguard.etcd import wire
from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.policy import About
from jobguard.jobs.times import cron
from jobguard.observe.health.holiday_lists import running_out
from jobguard.observe.health.jobs import check
from jobguard.observe.health.store_health import Notice, disturbed, lost_writes
from jobguard.observe.problems import Kind
from jobguard.observe.reader import Reader
from jobguard.postgres.facts import DatabaseStatus
from jobguard.postgres.neighbours import Neighbours
from jobguard.runs import recovery
from jobguard.runs.after import awaiting
from jobguard.runs.call_limits import count_drop
from jobguard.runs.holds import Hold
from jobguard.runs.host_runs import OnceRun
from jobguard.runs.keys import HOLD, cluster_name
from jobguard.runs.records.alarm import Emptied
from jobguard.runs.records.clash import Clash, OwnEntries
from jobguard.runs.records.run import Done, Ground, Retries, Verdict, Waiting
from jobguard.runs.records.schedule import CLEAN_UP, Gone, Obstacle, Outage, Outages, Unfit, Unsent
from jobguard.runs.records.subtasks import Failing, RetryingSubtask
from jobguard.runs.records.worker import BeatMessage, OtherBeats, RefusedLogin, Worker
from jobguard.runs.restore import RESTORED
from jobguard.runs.summary.job_summary import JobSummary, Pace, add
from tests.harness.config_readers import silent_reader
from tests.harness.sample_records import NOW, done, ended, occurrence
from tests.observe.scene import HOUR, HOURLY, Scene, after


def hold_until(end: datetime) -> Hold:
    return Hold(id="1", by="ann", since=NOW - 2 * HOUR, covers_from=NOW - 2 * HOUR, until=end)


@dataclass(frozen=True)
class Case:
    """How a problem comes about, and what must follow. That is not taken from the table."""

    stage: Callable[[Scene], object]
    event: str = ""
    exit_code: int = 1
    urgent: bool = True
    alarm: bool = True


def with_notices(scene: Scene, notices: Callable[[], Iterator[Notice]]) -> None:
    """Let the store report what only a database does."""
    scene.patch.setattr(
        "jobguard.observe.views.overview.cluster",
        lambda client: msgspec.structs.replace(observe.cluster(client), notices=list(notices())),
    )


def with_holidays_of(year: int) -> str:
    calendar = BusinessDays("next", holidays=frozenset({date(year, 12, 25)}))
    return cron("0 2 29 2 *").on_business_days(calendar).fingerprint


def in_december(scene: Scene) -> None:
    scene.job(times=with_holidays_of(NOW.year))
    december = datetime(NOW.year, 12, 1, tzinfo=UTC)
    scene.patch.setattr(check, "running_out", lambda schedules, _: running_out(schedules, december))


def follows(scene: Scene, seconds: float) -> datetime:
    """Let the digest wait for a run of billing, and return that run's planned time."""
    scene.job("billing", about=About(alert_if_running=86400.0))
    run = scene.waits(seconds)
    scene.put(scene.keys.open(run.occurrence), awaiting(run, {"billing": run.nominal}, run.nominal))
    return run.nominal


def follows_subtasks(scene: Scene) -> None:
    nominal = follows(scene, 7200)
    returned = Done(job="billing", nominal=nominal, verdict=Verdict.RAN, nonce="", started=NOW, finished=NOW)
    waiting = Waiting(done=returned, subtasks=True, gives_way=True, timeout_s=3600)
    scene.waits(7200, "billing", waiting=waiting)


def advice(stage: Callable[[Scene], object], *, alarm: bool = False) -> Case:
    return Case(stage, exit_code=0, urgent=False, alarm=alarm)


def slow_summary() -> JobSummary:
    return add(JobSummary(pace=Pace(lately=960, before=480, at_most=500)), done("digest", 60))


def failing_subtasks() -> Failing:
    return Failing(
        nominal=occurrence("digest", 60).nominal, sent=412, failed=3, error="no", since=NOW, at=NOW
    )


def other_beat() -> OtherBeats:
    return OtherBeats(worker="w1", messages=(BeatMessage(task="t", call="", origin="gen7@old", at=NOW),))


def expiring_certificate() -> wire.NodeReport:
    return wire.NodeReport(certificates={"node.pem": int(NOW.timestamp()) + 86400})


UNREADABLE = wire.NodeReport(certificate_errors=("node.pem cannot be read: Permission denied",))


def gone_now() -> Gone:
    return Gone(at=NOW, by="a")


def one_retry() -> Retries:
    return Retries(since=NOW, at=NOW, count=1, error="ConnectionError: refused")


def many_retries() -> Retries:
    return Retries(since=NOW - 2 * HOUR, at=NOW, count=37, error="ConnectionError: refused")


def not_restarted(scene: Scene) -> None:
    names = tuple(each.incarnation for each in Reader(scene.client).records("workers", Worker))
    scene.put(
        scene.keys.key(HOLD, "record"), msgspec.structs.replace(hold_until(NOW - HOUR), old_workers=names)
    )


CASES = {
    Kind.HANGING: Case(Scene.hangs, "hanging"),
    Kind.SUBTASKS_HANGING: Case(
        lambda s: (ended(s.client, *(done("digest", 86400 * day) for day in (3, 2, 1))), s.awaits(3600)),
        "hanging",
    ),
    Kind.RETRYING: advice(lambda s: s.waits(60, r=1, retry_at=after(86400), retries=one_retry())),
    Kind.KEEPS_RETRYING: Case(lambda s: s.waits(r=37, retry_at=after(60), retries=many_retries()), "hanging"),
    Kind.SUBTASKS_KEEP_RETRYING: Case(
        lambda s: s.hears_nothing(
            5, retrying=(RetryingSubtask(sender="a", number=0, task="mail", retries=many_retries()),)
        ),
        "hanging",
    ),
    Kind.CRASHING: Case(lambda s: s.runs(5, n=4, lost=3), "lost"),
    Kind.BLOCKED: Case(lambda s: s.skips(300, 200, 100), "missed"),
    Kind.STOPPED: Case(lambda s: s.stops(), "missed"),
    Kind.OVERLAPPING: advice(lambda s: s.overlaps()),
    Kind.NOT_PLANNED: Case(lambda s: s.job(times=HOURLY), "late"),
    Kind.NOT_PUBLISHED: Case(lambda s: s.waits(send_error="refused"), "late"),
    Kind.UNCONFIRMED: Case(lambda s: s.waits(planner="gone"), "late"),
    Kind.NOT_STARTED: Case(lambda s: s.waits(published=1, queue="other"), "late"),
    Kind.WAITING: advice(lambda s: s.waits(60, published=1)),
    Kind.CLEAN_UP_IDLE: advice(
        lambda s: (s.job(CLEAN_UP), s.waits(job=CLEAN_UP, published=1, queue="other"))
    ),
    Kind.STRANDED: Case(lambda s: s.waits(published=1, r=1, gave_way=True), "late"),
    Kind.NO_HOST: Case(lambda s: s.host_job(HOURLY), "late"),
    Kind.ABANDONED: Case(lambda s: s.host_job(runs=(OnceRun(nominal=NOW, holder="x"),)), "lost"),
    Kind.FAILED: Case(lambda s: s.ends(Verdict.FAILED), "failed"),
    Kind.SUBTASKS_FAILED: Case(
        lambda s: (s.ends(Verdict.RAN), s.put(s.keys.failed_subtasks("digest"), failing_subtasks())), "failed"
    ),
    Kind.SUBTASKS_LOST: Case(Scene.loses_a_subtask, "lost"),
    Kind.SUBTASKS_STILL_RUNNING: Case(Scene.has_a_slow_subtask, "lost"),
    Kind.SUBTASKS_STILL_WAITING: Case(lambda s: s.has_a_slow_subtask(has_started=False), "lost"),
    Kind.SUBTASKS_NOT_REPORTED: Case(lambda s: s.hears_nothing(86400), urgent=False, alarm=False),
    Kind.SUBTASKS_OUTSTANDING: advice(lambda s: s.hears_nothing(120)),
    Kind.LOST: Case(lambda s: s.ends(Verdict.LOST, "attempt 1 on h pid 1 was lost: killed"), "lost"),
    Kind.LATE: Case(lambda s: s.ends(Verdict.LATE, recovery.NO_WORKER), "late"),
    Kind.REPLACED: Case(
        lambda s: (s.ends(Verdict.LATE, recovery.NO_WORKER), s.runs(5)), "late", urgent=False, alarm=False
    ),
    Kind.NEVER_SENT: Case(lambda s: s.ends(Verdict.LATE, recovery.NOT_PUBLISHED), "late"),
    Kind.MISSED: Case(lambda s: s.ends(Verdict.MISSED), "missed", urgent=False),
    Kind.RESTORED: Case(lambda s: s.ends(Verdict.MISSED, RESTORED), "missed"),
    Kind.EXPIRED: Case(lambda s: s.ends(Verdict.EXPIRED), "missed", urgent=False),
    Kind.UNCLAIMED: Case(lambda s: s.ends(Verdict.UNCLAIMED), "missed", urgent=False),
    Kind.UNRECORDED: Case(lambda s: s.ends(Verdict.UNRECORDED), "lost", urgent=False),
    Kind.AFTER_KILL: Case(lambda s: s.ends(Verdict.RAN, killed=True), "lost", urgent=False),
    Kind.FAILS_OFTEN: advice(Scene.fails_often, alarm=True),
    Kind.UNDONE_RUNS: advice(
        lambda s: ended(s.client, done("digest", 90, Verdict.FAILED), done("digest", 60))
    ),
    Kind.SLOWER: advice(lambda s: s.put(s.keys.summary("digest"), slow_summary())),
    Kind.NO_LEADER: Case(lambda s: s.without_beats("a", "b")),
    Kind.ALONE: advice(lambda s: s.without_beats("b")),
    Kind.SENT_TWICE: Case(lambda s: s.put(s.keys.other_beats("w1"), other_beat())),
    Kind.SHARED_NAMESPACE: Case(
        lambda s: s.put(s.keys.key("clashes", "c"), Clash(beat="c", objection="it is taken"))
    ),
    Kind.NO_BROKER: Case(lambda s: s.put(s.keys.unfit(), Unfit(leader=s.leader, error="refused"))),
    Kind.CANNOT_PLAN: Case(
        lambda s: s.put(s.keys.unfit(), Unfit(leader=s.leader, error="a bug", obstacle=Obstacle.PLANNING))
    ),
    Kind.UNFIT_STANDBY: advice(lambda s: s.put(s.keys.unfit_standby("b"), Unfit(leader=0, error="refused"))),
    Kind.STALE_POLICY: Case(
        lambda s: s.put(s.keys.unsent(), Unsent(leader=s.leader, stale_policies=["gone"]))
    ),
    Kind.IGNORED_POLICY: advice(
        lambda s: s.put(s.keys.unsent(), Unsent(leader=s.leader, ignored_policies={"digest": "zone"}))
    ),
    Kind.DIFFERENT_SCHEDULES: Case(
        lambda s: s.put(s.keys.key("own-entries", "b"), OwnEntries(beat="b", jobs=["sweep"]))
    ),
    Kind.DIFFERENT_SCHEDULERS: Case(lambda s: s.beat("b", "redbeat")),
    Kind.NO_WORKER: advice(lambda s: s.client.delete(s.keys.worker("w1"))),
    Kind.REFUSED_LOGIN: Case(
        lambda s: s.put(
            s.keys.key("refused-logins", "w1"), RefusedLogin(worker="w1", error="refused", since=NOW)
        )
    ),
    Kind.UNGUARDED: Case(lambda s: s.waits(published=1, unguarded="old@h")),
    Kind.UNREADABLE: Case(
        lambda s: s.put(s.keys.unfit(), Unfit(leader=s.leader, error="no table", obstacle=Obstacle.SCHEDULER))
    ),
    Kind.NOT_SENT: Case(
        lambda s: s.put(s.keys.unsent(), Unsent(leader=s.leader, count=1, reasons={"a": "b"}))
    ),
    Kind.WITHOUT_JOB: Case(lambda s: s.waits(job="removed", overlap="wait")),
    Kind.ENDED_WITHOUT_JOB: Case(Scene.outlives, urgent=False),
    Kind.DONE_TWICE: Case(Scene.works_twice, urgent=False, alarm=False),
    Kind.HELD_UP: advice(
        lambda s: s.put(s.keys.outages(), Outages(latest=[Outage.of(NOW, NOW, {"digest": 20}, ["digest"])]))
    ),
    Kind.EMPTY: advice(lambda s: s.client.delete(s.keys.schedule("digest"))),
    Kind.ALL_GONE: Case(
        lambda s: (
            s.client.delete(s.keys.schedule("digest")),
            s.put(s.keys.key("gone", "digest"), gone_now()),
        )
    ),
    Kind.GONE: advice(lambda s: s.put(s.keys.key("gone", "old"), gone_now())),
    Kind.PAUSED: advice(lambda s: s.paste("jobguard pause digest --reason migration")),
    Kind.HELD: advice(lambda s: s.put(s.keys.key(HOLD, "record"), hold_until(NOW + 24 * HOUR))),
    Kind.NOT_RESTARTED: advice(not_restarted),
    Kind.HOLD_EXPIRED: Case(
        lambda s: s.put(s.keys.key(HOLD, "record"), hold_until(NOW - HOUR)), urgent=False
    ),
    Kind.SILENCED: advice(lambda s: s.paste("jobguard acknowledge digest --until 3d")),
    Kind.TOO_LARGE: advice(lambda s: s.patch.setattr("jobguard.observe.health.attention.JOBS_MAX", 0)),
    Kind.DROPPED_CALLS: advice(
        lambda s: s.client.txn(success=(count_drop(s.keys, "fetch", datetime.now(UTC), 0),))
    ),
    Kind.SKIPPED_CALLS: advice(
        lambda s: s.client.txn(success=(count_drop(s.keys, "sync", datetime.now(UTC), 0, piled_up=True),))
    ),
    Kind.DISPUTED_JOBS: advice(
        lambda s: s.put(
            s.keys.key("own-entries", "b"), OwnEntries(beat="b", jobs=[], disputed={"digest": ["times"]})
        )
    ),
    Kind.AWAITS: advice(lambda s: follows(s, 60)),
    Kind.AWAITS_SUBTASKS: advice(follows_subtasks),
    Kind.HELD_BACK: Case(lambda s: follows(s, 7200), "late"),
    Kind.GAVE_UP: Case(lambda s: s.ends(Verdict.LATE, ground=Ground.AFTER), "late"),
    Kind.UNFIT_LEADER: Case(lambda s: s.job(policy={"after": ["biling"]}), urgent=False, alarm=False),
    Kind.HOLIDAYS_END: advice(in_december),
    Kind.NO_HOLIDAYS: Case(lambda s: s.job(times=with_holidays_of(2020)), urgent=False),
    Kind.LONG_NAMES: advice(lambda s: s.job("é" * 501)),
    Kind.UNREADABLE_RECORDS: Case(lambda s: s.client.put(s.keys.schedule("digest"), b'{"v":2}')),
    Kind.UNKNOWN_TIMES: advice(lambda s: s.host_job("cron 0 2 * * * Mars/Olympus once")),
    Kind.SHARED_NAME: Case(lambda s: (s.host_job(), s.job("backup")), urgent=False),
    Kind.REFUSED_CONFIG: advice(lambda s: silent_reader(s.client, "s1", failure="a callback raised OSError")),
    Kind.LOST_CONFIG: advice(lambda s: silent_reader(s.client, "s1", kept=("db/host",))),
    Kind.NOT_DELIVERED: advice(Scene.is_refused, alarm=True),
    Kind.DOWN: Case(lambda s: s.nodes({"errors": ("memberID:1 alarm:NOSPACE ",)}), exit_code=6),
    Kind.SPLIT: Case(lambda s: s.nodes({}, {}, {"cluster": 7, "leader": 0})),
    Kind.SLOW_DISK: Case(lambda s: s.nodes({"jobguard_node": wire.NodeReport(slow_fsync_s=1.5)})),
    Kind.SLOW_STORE: advice(lambda s: s.nodes({}, None, None), alarm=True),
    Kind.NODE_LOST: Case(lambda s: s.nodes({}, {}, None), exit_code=0),
    Kind.DISK_FULL: Case(
        lambda s: s.nodes({}, {}, {"jobguard_node": wire.NodeReport(disk_full=True)}), exit_code=0
    ),
    Kind.WRONG_CLOCK: Case(lambda s: s.nodes({}, {}, {"clock_offset": 90.0}), exit_code=0),
    Kind.TWO_VOTERS: Case(lambda s: s.nodes({}, {}), exit_code=0),
    Kind.DEGRADED: advice(lambda s: s.nodes({}, {}, {}, {}, {"leader": 0}), alarm=True),
    Kind.FILE_GONE: Case(lambda s: s.nodes({"jobguard_node": wire.NodeReport(file_is_gone=True)})),
    Kind.CERTIFICATES: Case(lambda s: s.nodes({"jobguard_node": expiring_certificate()})),
    Kind.UNUSABLE_CERTIFICATE: Case(lambda s: s.nodes({"jobguard_node": UNREADABLE})),
    Kind.BACKUPS: Case(lambda s: s.nodes({"backups": wire.BackupStatus(stopped=True)})),
    Kind.EMPTIED: Case(
        lambda s: s.put(
            s.keys.emptied(), Emptied(at=NOW, cluster=cluster_name(s.client.cluster_id()), former="7")
        )
    ),
    Kind.LOST_WRITES: Case(
        lambda s: with_notices(
            s, lambda: lost_writes(DatabaseStatus(former_id=7, began=NOW.timestamp()), NOW)
        )
    ),
    Kind.BACKUP_ROLE: advice(
        lambda s: with_notices(s, lambda: disturbed(Neighbours(readers=["b"]))), alarm=True
    ),
    Kind.PUBLICATION: advice(
        lambda s: with_notices(s, lambda: disturbed(Neighbours(publications=["p"]))), alarm=True
    ),
}
