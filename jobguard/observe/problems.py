"""The kinds of problem, in one table: how urgent each is, what it is called, and what to do about it.

`jobguard status`, the doctor, the pages, the metrics, the alarms and the webhook all go by this table.

To add a kind:

1. Add its row, with each `Trait` that applies.
2. Find it in `jobs.judge` if it is a job's own, in `health.store_health` if it is the store's, or else in
   `health.attention`.
3. Decide what the daily report says. It names an open problem whose row has the outlet REPORT. But it counts
   runs by their verdicts, and not by this table. To list a run there, give it a `What` in
   runs/summary/setbacks.py, and words in alarms/undone_text.py and health/undone.py.
4. Add a case to tests/observe/problem_cases.py, and a section to docs/when-an-alarm-comes.md.

Invariant: decisions go by a problem's kind and its facts. Sentences are made last, and are never read again.
Invariant: in a `fix`, a command stands alone on an indented line, below the line that says what it is for.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, Flag, StrEnum, auto
from typing import Any, Self

ANY_APP = "celery -A proj "
"""Begins a command that needs the project's app. An alarm from a beat names the real app instead."""
RENEW = (
    "renew the certificate, and replace its file. If init made it, run on the machine with the folder admin:"
    "\n  jobguard cluster renew --out DIR"
)
NEW_CLUSTER = (
    "after that check, stop the node with the newest data, and run on its host:\n"
    "  jobguard store recover --force-new-cluster --data-dir DIR"
)
"""This step loses data, so alarms leave it out. Their readers are in a hurry."""
NEW_PASSWORD = (
    "put the current password into JOBGUARD_ENDPOINTS, JOBGUARD_PASSWORD or its file, and restart the beats, "
    "the workers and the web UI"
)
STORE_FIRST = "fix the store first: no beat can be elected until the store accepts writes"
RESTORE_FIRST = (
    "the database has none of jobguard's tables. If you are about to restore it, start nothing until that is "
    "done. Otherwise start a beat with JOBGUARD_ENABLED=1"
)
_OR_CLOSE = (
    "this problem also ends when the same task succeeds in a later run{not_before}. If nothing is left to "
    "do, close it now:\n  jobguard acknowledge --close {name}"
)
_CHECK_THE_BROKER = (
    "the leading beat's log has the error. Check the broker and the queues:\n  celery -A proj jobguard doctor"
)
_ADD_HOLIDAYS = "add the coming years to the holidays in business_days. That repeats no run, and loses none"
_STOP = "\n  jobguard runs stop {name}"


class Part(StrEnum):
    """What has a problem. Except for jobs, which have names, this is the `subject` in JSON and in alarms."""

    JOB = "job"
    STORE = "The store"
    BEATS = "The beats"
    WORKERS = "The workers"
    SCHEDULE = "The schedule"
    ALARMS = "The alarms"
    # This is the application's database, if the store is in it.
    DATABASE = "The database"
    CONFIG = "The configuration"


class Level(Enum):
    URGENT = auto()
    # The problem can wait, but a job's work was not done.
    UNDONE = auto()
    ADVICE = auto()


class Outlet(Flag):
    """How people learn of a problem without asking. With neither, only `status` and the pages show it."""

    # An alarm is for a problem that a person can fix now. Other problems wait for the daily report.
    ALARM = auto()
    REPORT = auto()


class Trait(Flag):
    """What the rules need to know about a kind of problem."""

    NONE = 0
    # It is about a run that is over or abandoned, and not about one that waits or runs.
    VERDICT = auto()
    # Its runs add to the job's `failed_in_a_row`, so its alarm waits for `alert_after` of them. A success
    # resets that count. So with this trait, a problem of successful runs would never raise an alarm.
    COUNTED = auto()
    BAD_RUN = VERDICT | COUNTED
    # It is part of an episode, so it raises no alarm if the job usually recovers from it.
    FAILURE = auto()
    # Its text has figures that differ from job to job.
    OWN_FIGURES = auto()
    # It names jobs, but says nothing about their runs.
    ABSENT = auto()
    # Its jobs have left the schedule. An acknowledgement ends it.
    WITHDRAWN = auto()
    # An operator can close it, because its task may never be sent again.
    CLOSABLE = auto()
    # It also disappears if the work was not done, so its end is no recovery.
    NEVER_RECOVERS = auto()
    # No run can end it. It comes back if its acknowledgement is deleted.
    ENDS_IF_ACKNOWLEDGED = auto()
    # The store works. So it hides no other problem, and an operator can acknowledge it by its name.
    DISMISSIBLE = auto()
    # The store works again, but lacks records.
    DATA_LOST = auto()


ALARM, REPORT = Outlet
JOB, STORE, BEATS, WORKERS, SCHEDULE, ALARMS, DATABASE, CONFIG = Part
URGENT, UNDONE, ADVICE = Level


@dataclass(frozen=True, slots=True)
class KindRow:
    """All that follows from a problem's kind. The sentences are templates, which its facts fill in.

    - `several` is the headline if several jobs have the problem.
    - `event` is the webhook's name for it. It is set only for a job's own problem.
    - `check` is the name under which the doctor reports it.
    - `state` is its word in JSON and in stored alarms, if that is not its `name`.
    - `told_by` overrides the usual `outlet`.
    """

    name: str
    part: Part
    level: Level
    headline: str
    several: str = ""
    text: str = "{text}"
    fix: str = "{fix}"
    event: str = ""
    check: str = "jobs"
    state: str = ""
    told_by: Outlet | None = None
    traits: Trait = Trait.NONE

    @property
    def outlet(self) -> Outlet:
        """By default, a job's problem raises an alarm if it has an event. So does any problem of the store,
        and any other problem that is more than advice.
        """
        if self.told_by:
            return self.told_by
        is_alarm = self.event if self.part is JOB else self.part is STORE or self.level is not ADVICE
        return ALARM if is_alarm else REPORT if self.level is UNDONE else Outlet(0)

    def sentences(self, facts: Mapping[str, object], *, several: bool = False) -> dict[str, Any]:
        templates = {
            "headline": self.several if several else self.headline,
            "text": self.text,
            "fix": self.fix,
        }
        return {field: template.format_map(facts) for field, template in templates.items()}


def _job(
    name: str,
    level: Level,
    event: str,
    headline: str,
    several: str,
    fix: str = "{repeat}",
    state: str = "",
    traits: Trait = Trait.NONE,
) -> KindRow:
    return KindRow(name, JOB, level, headline, several, fix=fix, event=event, state=state, traits=traits)


def _degraded(name: str, headline: str) -> KindRow:
    return KindRow(name, STORE, ADVICE, headline, check="quorum", state="degraded")


class Kind(StrEnum):
    """What is wrong. Later releases may add kinds."""

    row: KindRow

    def __new__(cls, row: KindRow) -> Self:
        kind = str.__new__(cls, row.name)
        kind._value_ = row.name
        kind.row = row
        return kind

    @property
    def state(self) -> str:
        return self.row.state or self.row.name

    # fmt: off
    # --- a run has not ended
    HANGING = _job(
        "hanging", URGENT, "hanging", "{job} is hanging", "{jobs} are hanging",
        fix=f"see where it hangs:\n  {{where}}\nto stop it:{_STOP}\nto end such runs automatically, set "
        "{limit}; if they are normal, set the policy alert_if_running",
    )
    SUBTASKS_HANGING = _job(
        "subtasks hanging", URGENT, "hanging", "{job} is hanging", "{jobs} are hanging",
        fix="see the outstanding subtasks, and check their queue's workers:\n  {show}\n"
        f"to stop waiting for them:{_STOP}",
        state="hanging",
    )
    RETRYING = _job(
        "retrying", ADVICE, "", "{job} is retrying", "{jobs} are retrying",
        fix="nothing yet, because a retry may succeed. You get an alarm if this lasts far longer than usual",
        traits=Trait.OWN_FIGURES,
    )
    KEEPS_RETRYING = _job(
        "keeps retrying", URGENT, "hanging", "{job} keeps retrying", "{jobs} keep retrying",
        fix="fix the cause, and the next retry does the work. See the retries:\n  {show}\n"
        f"to abandon the run:{_STOP}",
        traits=Trait.OWN_FIGURES,
    )
    SUBTASKS_KEEP_RETRYING = _job(
        "subtasks keep retrying", URGENT, "hanging", "Subtasks of {job} keep retrying",
        several="Subtasks of {jobs} keep retrying",
        fix="fix the cause, and their next retries do the work. See the subtasks:\n  {show}\n"
        "if such retries are normal, raise the policy subtasks_timeout for later runs",
        state="keeps retrying",
        traits=Trait.OWN_FIGURES,
    )
    CRASHING = _job(
        "crashing", URGENT, "lost", "A run of {job} keeps crashing", "Runs of {jobs} keep crashing",
        fix="look for a memory limit, the OOM killer or restarts of hosts. See the attempts:\n  {show}\n"
        f"to stop it:{_STOP}",
    )
    NOT_PLANNED = _job(
        "not planned", URGENT, "late", "{job} is late", "{jobs} are due and not planned",
        fix="{not_planned}",
    )
    NOT_PUBLISHED = _job(
        "not published", URGENT, "late", "{job} is late", "{jobs} are due, and the beat cannot send them",
        fix=_CHECK_THE_BROKER,
    )
    UNCONFIRMED = _job(
        "unconfirmed", URGENT, "late", "{job} is late", "{jobs} are due, and may not have been sent",
        fix="restart the leading beat if its log has stopped, and check the broker:\n"
        "  celery -A proj jobguard doctor\n"
        "after a takeover, the new leader resends them by itself once the queue is empty",
        state="not published",
    )
    NOT_STARTED = _job(
        "not started", URGENT, "late", "{job} is late", "{jobs} are due, and no worker starts them",
        fix=f"{{route}}\nto abandon the run:{_STOP}",
    )
    WAITING = _job(
        "waiting", ADVICE, "", "{job} waits for a worker", "{jobs} wait for a worker",
        fix="{while_waiting}",
    )
    AWAITS = _job(
        "awaits", ADVICE, "", "{job} waits for {leader}", "{jobs} wait for {leader}",
        fix="{unblock}",
        traits=Trait.OWN_FIGURES,
    )
    AWAITS_SUBTASKS = _job(
        "awaits subtasks", ADVICE, "", "{job} waits for the subtasks of {leader}",
        several="{jobs} wait for the subtasks of {leader}",
        fix='nothing, if their work is needed first. Otherwise give {leader} the policy "subtasks": "report"',
        state="awaits",
        traits=Trait.OWN_FIGURES,
    )
    HELD_BACK = _job(
        "held back", URGENT, "late", "{job} cannot start without {leader}",
        several="{jobs} cannot start without {leader}",
        fix="{unblock}",
        traits=Trait.OWN_FIGURES,
    )
    STRANDED = _job(
        "stranded", URGENT, "late", "{job} is late", "{jobs} have lost the message of a retry",
        fix=f"wait for the broker to deliver it again, or abandon the run:{_STOP}\n"
        "see whether beats can resend messages:\n  celery -A proj jobguard doctor",
        state="not started",
    )
    NO_HOST = _job(
        "no host", URGENT, "late", "{job} is late", "{jobs} are due, and no host starts them",
        fix="{no_host}",
        state="not started",
    )
    ABANDONED = _job(
        "abandoned", URGENT, "lost", "A run of {job} was lost", "Runs of {jobs} were lost for one reason",
        fix=f"{{after_loss}}\nthen {{again}}\nto abandon the run instead:{_STOP}",
        state="lost",
        traits=Trait.BAD_RUN,
    )

    # --- a run has ended
    FAILED = _job(
        "failed", URGENT, "failed", "{job} failed{in_a_row}", "{jobs} failed for one reason",
        traits=Trait.BAD_RUN | Trait.FAILURE,
    )
    SUBTASKS_FAILED = _job(
        "subtasks failed", URGENT, "failed", "{job}: {subtasks}", "Subtasks of {jobs} failed for one reason",
        fix=f"{{repeat}}\n{_OR_CLOSE}",
        traits=Trait.BAD_RUN | Trait.FAILURE | Trait.CLOSABLE,
    )
    SUBTASKS_LOST = _job(
        "subtasks lost", URGENT, "lost", "{job}: {subtasks}", "Subtasks of {jobs} were lost for one reason",
        fix=f"{{repeat}}\n{_OR_CLOSE}",
        traits=Trait.BAD_RUN | Trait.FAILURE | Trait.CLOSABLE,
    )
    # It has the event of lost subtasks, so that the webhook sees one incident if their worker then dies.
    SUBTASKS_STILL_RUNNING = _job(
        "subtasks still running", URGENT, "lost", "Subtasks of {job} are still running",
        several="Subtasks of {jobs} are still running",
        fix="do not repeat the run, because its subtasks would run twice. This problem ends when they have "
        "succeeded. If they hang, look into their worker's log. See the run:\n  {show}\n"
        "if they normally take this long, raise the policy subtasks_timeout for later runs",
        traits=Trait.BAD_RUN | Trait.FAILURE | Trait.CLOSABLE,
    )
    SUBTASKS_STILL_WAITING = _job(
        "subtasks still waiting", URGENT, "lost", "Subtasks of {job} are still waiting",
        several="Subtasks of {jobs} are still waiting",
        fix="do not repeat the run, because its subtasks would run twice. Find out what keeps their workers "
        "busy, or add a worker. This problem ends when they have succeeded. If it outlasts the backlog of "
        "their queue, they are lost. See the run:\n  {show}\n"
        "if they normally wait this long, raise the policy subtasks_timeout for later runs",
        traits=Trait.BAD_RUN | Trait.FAILURE | Trait.CLOSABLE,
    )
    SUBTASKS_NOT_REPORTED = _job(
        "subtasks not reported", UNDONE, "", "It is unknown whether all subtasks of {job} ran",
        several="It is unknown whether all subtasks of {jobs} ran",
        fix="look in the workers' logs. If they ran, close this problem:\n  jobguard acknowledge --close "
        '{name}\nif they always run on workers without jobguard, set the policy "subtasks": "ignore"',
        traits=Trait.CLOSABLE,
    )
    SUBTASKS_OUTSTANDING = _job(
        "subtasks outstanding", ADVICE, "", "Subtasks of {job} are outstanding",
        several="Subtasks of {jobs} are outstanding",
        fix="nothing yet, because they may be waiting or running; check that a worker consumes their queue",
    )
    LOST = _job(
        "lost", URGENT, "lost", "A run of {job} was lost", "Runs of {jobs} were lost for one reason",
        traits=Trait.BAD_RUN | Trait.FAILURE,
    )
    LATE = _job(
        "late", URGENT, "late", "{job} did not run", "{jobs} did not run",
        traits=Trait.BAD_RUN,
    )
    REPLACED = _job(
        "replaced", UNDONE, "", "A run of {job} is undone, and a newer one follows",
        several="Runs of {jobs} are undone, and newer ones follow",
        fix="nothing yet, if the next run does the same work. You get an alarm if the job becomes overdue",
        state="late",
        traits=Trait.BAD_RUN | Trait.OWN_FIGURES,
    )
    GAVE_UP = _job(
        "gave up", URGENT, "late", "{job} did not run", "{jobs} did not run",
        fix="see which run it has waited for, and have that work done:\n  {show}\nthen {again}\n"
        "add --no-after if that work was done in another way",
        state="late",
        traits=Trait.BAD_RUN | Trait.OWN_FIGURES,
    )
    NEVER_SENT = _job(
        "never sent", URGENT, "late", "{job} did not run", "{jobs} did not run",
        fix=f"{_CHECK_THE_BROKER}\nthen {{again}}",
        state="late",
        traits=Trait.BAD_RUN,
    )
    MISSED = _job(
        "missed", UNDONE, "missed", "{job} missed a run", "{jobs} were missed for one reason",
        traits=Trait.BAD_RUN,
    )
    RESTORED = _job(
        "restored", URGENT, "missed", "The store was restored, and it is unknown whether {job} ran",
        several="The store was restored, and it is unknown whether {jobs} ran",
        fix="see the runs in doubt:\n  jobguard runs list --verdict missed\nlook in your own logs or data "
        "whether a run took place; {only_if_not}",
        state="missed",
        traits=Trait.BAD_RUN | Trait.NEVER_RECOVERS,
    )
    EXPIRED = _job(
        "expired", UNDONE, "missed", "{job} did not run", "{jobs} did not run",
        traits=Trait.BAD_RUN,
    )
    UNCLAIMED = _job(
        "unclaimed", UNDONE, "missed", "It is unknown whether {job} ran", "It is unknown whether {jobs} ran",
        fix="this problem ends when a later run succeeds on a worker with jobguard. Look in the logs of "
        "workers without jobguard whether this run took place; {only_if_not}",
        traits=Trait.BAD_RUN,
    )
    UNRECORDED = _job(
        "unrecorded", UNDONE, "lost", "{job} finished after it had lost its claim",
        several="{jobs} finished after they had lost their claims",
        fix="the work was done, so do not start it again. See the run:\n  {show}",
        traits=Trait.BAD_RUN,
    )
    AFTER_KILL = _job(
        "ran after a kill", UNDONE, "lost", "{job} was killed, and its rerun may have done nothing",
        several="{jobs} were killed, and their reruns may have done nothing",
        fix="if the task takes a lock of its own, free it and check that the work was done. See the run:"
        "\n  {show}",
        traits=Trait.VERDICT,
    )
    BLOCKED = _job(
        "blocked", URGENT, "missed", "All runs of {job} are skipped", "All runs of {jobs} are skipped",
        fix="see the last run, and what is in its way:\n  {show}\n  jobguard locks list\n"
        "if it should not run, pause it",
    )
    STOPPED = _job(
        "stopped", URGENT, "missed", "{job} no longer succeeds", "{jobs} no longer succeed",
        fix="see what has become of its runs:\n  jobguard jobs {name}\nif it should not run, pause it",
        traits=Trait.OWN_FIGURES,
    )
    CLEAN_UP_IDLE = _job(
        "clean-up idle", ADVICE, "", "No worker runs Celery's clean-up job", "",
        fix="if your task results are in a database or in files, let a worker consume its queue. Otherwise "
        "it has nothing to do:\n  jobguard pause {name} --reason unneeded",
        state="idle",
    )
    FAILS_OFTEN = KindRow(
        "fails often", JOB, ADVICE, "{job} fails often: {share}", "{jobs} fail often for one reason",
        fix="see the runs:\n  jobguard runs list --job {option}\nmore such failures go to the daily report. "
        "You get another alarm for a new error, or if the job stops succeeding",
        told_by=ALARM,
        traits=Trait.OWN_FIGURES,
    )
    OVERLAPPING = _job(
        "overlapping", ADVICE, "", "{job} loses many runs to overlaps", "{jobs} lose many runs to overlaps",
        fix='nothing, if the next run does their work. Otherwise make it faster, or set the policy "overlap"',
        traits=Trait.OWN_FIGURES,
    )
    SLOWER = _job(
        "slower", ADVICE, "", "{job} has become slower", "{jobs} have become slower",
        fix="the job's page in the web UI shows the last 90 days",
        traits=Trait.OWN_FIGURES,
    )

    # --- the beats and the workers
    NO_LEADER = KindRow(
        "no leader", BEATS, URGENT, "No beat leads, so no job is planned",
        text="Scheduled runs wait until a beat starts.{due}",
        fix="start a beat with JOBGUARD_ENABLED=1; if one runs, its log says why it does not lead. Restart "
        "a beat whose log has stopped, because it hangs, perhaps on that log",
        check="beats",
    )
    ALONE = KindRow(
        "alone", BEATS, ADVICE, "Only one beat runs",
        text="The beat on {beat} has no standby.",
        fix="start a second beat on another host",
        check="beats",
    )
    UNFIT_STANDBY = KindRow(
        "unfit standby", BEATS, ADVICE, "A standby could not take over",
        text="The beat on {beat} cannot use its {part}: {error}",
        fix="fix that on its host, and restart the beat if its settings have changed",
        check="beats",
    )
    NO_BROKER = KindRow(
        "no broker", BEATS, URGENT, "The leading beat cannot reach the broker",
        text="No run is sent: {error}",
        fix="check that the broker is up, and that the beat's host can reach it; a standby that reaches it "
        "takes over by itself",
        check="beats",
    )
    CANNOT_PLAN = KindRow(
        "cannot plan", BEATS, URGENT, "The leading beat cannot plan",
        text="Each of its ticks fails: {error}",
        fix="the beat's log has the whole error; a standby that has not had it takes over by itself",
        check="beats",
    )
    SENT_TWICE = KindRow(
        "sent twice", BEATS, URGENT, "A beat without jobguard on {host} sends jobs twice",
        fix="stop that process; this problem ends with the next run that it does not send",
        check="schedulers",
    )
    SHARED_NAMESPACE = KindRow(
        "shared namespace", BEATS, URGENT, "A beat finds its namespace in use, and its jobs do not run",
        text="The beat on {beat} refuses to lead, because {objection}.",
        fix="if the project has moved to another broker, keep its namespace, and finish the move. Otherwise "
        "give each project or environment its own JOBGUARD_NAMESPACE, and restart its beats and workers",
        check="beats",
    )
    DIFFERENT_SCHEDULERS = KindRow(
        "different schedulers", BEATS, URGENT, "The beats use different schedulers",
        fix="start all beats with the same scheduler and the same JOBGUARD_ENABLED",
        check="entries",
    )
    DIFFERENT_SCHEDULES = KindRow(
        "different schedules", BEATS, URGENT, "The beats have different schedules",
        check="entries",
    )
    DISPUTED_JOBS = KindRow(
        "disputed jobs", BEATS, ADVICE, "The beats disagree about {names}",
        text="The code on {beats} differs from the active schedule, which is the one that runs. {details}",
        fix="if this is no canary, restart all beats with the same code. Ignore it if each process computes "
        "these values",
        check="entries",
    )
    NO_WORKER = KindRow(
        "no worker", WORKERS, ADVICE, "No worker is connected",
        text="No worker with jobguard is connected. A Celery job that becomes due waits for one, unless a "
        "worker without jobguard runs it unguarded.",
        fix="start a worker with jobguard; if one is running, check that it can reach the store",
    )
    REFUSED_LOGIN = KindRow(
        "refused login", WORKERS, URGENT, "The pool of {workers} cannot log in to the database",
        text="Scheduled runs cannot start on {workers}, although older connections to the database still "
        "work. A new login fails with: {error}",
        fix="if the password has changed, restart the workers and beats with the new one. If the database "
        "has too many connections, free some or raise its limit",
    )
    UNGUARDED = KindRow(
        "unguarded", WORKERS, URGENT, "It is unknown whether {runs} took place",
        text="No worker with jobguard has claimed the run of {job}, and {worker} may have taken it. Such "
        "runs are not sent again.",
        fix="look the runs up in that worker's log, and switch jobguard on for all workers. If they have "
        "no remote control, set JOBGUARD_ALL_WORKERS_GUARDED=1 afterwards",
        traits=Trait.NEVER_RECOVERS,
    )

    # --- the schedule
    UNREADABLE = KindRow(
        "unreadable", SCHEDULE, URGENT, "The schedule cannot be read",
        text="The leading beat cannot read {scheduler} ({error}). It plans the jobs as it last saw them.",
        fix="check that the scheduler's database is up, and that the beat's host can reach it; a standby "
        "that can read the schedule takes over by itself",
        check="entries",
    )
    NOT_SENT = KindRow(
        "not sent", SCHEDULE, URGENT, "No beat sends {entries}",
        fix="if an error comes from a database or a service, fix that, and the beat tries again. Otherwise "
        "correct or disable each of these entries, in your code or in your scheduler's table",
        check="entries",
    )
    STALE_POLICY = KindRow(
        "stale policy", SCHEDULE, URGENT, "The policy for {name} belongs to no job",
        text="jobguard_jobs names {name}, and the schedule has no such entry.{hint} If the job was "
        "renamed, it now runs without this policy.",
        fix="correct the name in jobguard_jobs or remove it, and restart the beats and workers",
        check="entries",
    )
    IGNORED_POLICY = KindRow(
        "ignored policy", SCHEDULE, ADVICE, "Policies of {names} have no effect",
        text="zone and dst apply only to a crontab or jobguard.cron, and spread also to an interval. A "
        "class with its own is_due ignores all three.\n{details}",
        fix="remove these policies. To give your own class a zone, let its is_due convert the time",
        check="entries",
    )
    WITHOUT_JOB = KindRow(
        "without job", SCHEDULE, URGENT, "Waiting although the job is gone: {runs}",
        text="{jobs_named}{job} was removed, renamed or disabled while its run of {due} was open: {why}.",
        fix="check that a worker reads its queue; or bring the job back, if its arguments are not plain "
        "JSON; or end the run with:\n  jobguard runs stop {quoted}",
        check="entries",
        traits=Trait.NEVER_RECOVERS,
    )
    ENDED_WITHOUT_JOB = KindRow(
        "ended without job", SCHEDULE, UNDONE, "Ended badly after the job was removed or disabled: {runs}",
        text="{jobs_named}The run of {job} was due at {due}. {why}",
        fix="if the work is still needed, do it by hand. See the run:\n"
        "  jobguard runs show {quoted} {stamp}\n"
        "to end this problem now, and not after a day:\n  jobguard acknowledge {cause}",
        check="entries",
        traits=Trait.ENDS_IF_ACKNOWLEDGED | Trait.NEVER_RECOVERS,
    )
    DONE_TWICE = KindRow(
        "done twice", SCHEDULE, UNDONE, "Work of {jobs_named} was done twice",
        text="The work of {job} that was due at {due} was done {times}: by {processes}. An attempt had been "
        "given up, and finished after all.{others}",
        fix="check the work for duplicates, and look for a network fault, a frozen host or code that holds "
        "the GIL. See the run:\n  jobguard runs show {quoted} {stamp}\n"
        "to end this problem now, and not after a day:\n  jobguard acknowledge {cause}",
        told_by=REPORT,
        traits=Trait.ENDS_IF_ACKNOWLEDGED | Trait.NEVER_RECOVERS,
    )
    HELD_UP = KindRow(
        "held up", SCHEDULE, ADVICE, "An outage of the store has delayed or dropped runs",
        fix="nothing, if later runs do the same work. A job that looks back from the present may have missed "
        'something: check that time by hand, and consider the policy "no_quorum": "run-unguarded". This '
        "advice ends after a day",
        told_by=REPORT,
    )
    UNDONE_RUNS = KindRow(
        "undone runs", SCHEDULE, ADVICE, "Some runs have gone wrong in the last day",
        fix="nothing, if later runs do the work. Otherwise {steps}",
        told_by=REPORT,
    )
    EMPTY = KindRow(
        "empty", SCHEDULE, ADVICE, "The schedule is empty",
        text="A beat leads, but its schedule has no jobs of your own.",
        fix="check that the beats run with the right app and scheduler",
        check="entries",
    )
    ALL_GONE = KindRow(
        "all gone", SCHEDULE, URGENT, "The schedule has lost all its jobs",
        text="After a deploy or an edit, the beat on {host} found its schedule empty. It no longer plans "
        "{them}.",
        fix="check the beats' app, settings and scheduler, or roll the deploy back. If you meant to remove "
        'all jobs:\n  jobguard acknowledge "all gone"',
        check="entries",
        traits=Trait.WITHDRAWN | Trait.ABSENT | Trait.NEVER_RECOVERS,
    )
    GONE = KindRow(
        "gone", SCHEDULE, ADVICE, "{jobs_are} gone from the schedule",
        text="Removed or renamed within the last day: {them}.",
        fix="if that was a mistake, undo it. This ends after a day, or with:\n  jobguard acknowledge gone",
        check="entries",
        told_by=REPORT,
        traits=Trait.WITHDRAWN | Trait.ABSENT,
    )
    PAUSED = KindRow(
        "paused", SCHEDULE, ADVICE, "{jobs_are} paused",
        fix="when the pause is no longer needed:\n  jobguard resume {name}",
        told_by=REPORT,
        traits=Trait.ABSENT,
    )
    HELD = KindRow(
        "held", SCHEDULE, ADVICE, "All jobs are held by user {by}",
        text="The {who} holds all jobs, until {end} at the latest. No new run starts, and beats and workers "
        "may restart. Afterwards, each job catches up by its catch_up policy.",
        fix="nothing, if a deploy is in progress. To end the hold now:\n  jobguard hold --end",
    )
    HOLD_EXPIRED = KindRow(
        "hold expired", SCHEDULE, UNDONE, "A hold has expired before its deploy ended it",
        text="The hold by {who} ended at {end}, because {why}. Jobs have been starting again since then.",
        fix="check whether the deploy has finished. See the runs that may have met its migration:\n"
        "  jobguard runs list\nthis problem ends after a day, or with:\n  jobguard hold --end",
        traits=Trait.NEVER_RECOVERS,
    )
    NOT_RESTARTED = KindRow(
        "not restarted", SCHEDULE, ADVICE, "Workers were not restarted after a migration",
        text="The hold by {who} waited for a restart until {end}. Since then, {names} may run the old code.",
        fix="restart these workers",
        told_by=REPORT,
    )
    SILENCED = KindRow(
        "silenced", SCHEDULE, ADVICE, "{jobs_are} silenced",
        fix="to get alarms again before then:\n  jobguard acknowledge --undo {name}",
        told_by=REPORT,
        traits=Trait.ABSENT,
    )
    TOO_LARGE = KindRow("too large", SCHEDULE, ADVICE, "The schedule has {count:,} jobs", check="size")
    DROPPED_CALLS = KindRow(
        "dropped calls", WORKERS, ADVICE, "The limit of {task} has dropped {calls}",
        text="Within the last day, {calls} of {task} got no slot, and did not run.",
        fix='if each call must run, remove "wait" and "on_skip" from the task\'s option jobguard',
        check="turns",
    )
    UNFIT_LEADER = KindRow(
        "unknown leader", SCHEDULE, UNDONE, "{followers} cannot follow {leader}",
        text="The policy after names {leader}, but no beat plans a crontab or an interval of that name. So "
        "each run waits until a person lets it start.",
        fix="correct the name in jobguard_jobs or remove it, and restart the beats and workers",
        check="entries",
        told_by=REPORT,
    )
    HOLIDAYS_END = KindRow(
        "holidays end", SCHEDULE, ADVICE, "The list of holidays ends this year for {names}",
        text="From January on, only weekends count, so a run may fall on a holiday.",
        fix=_ADD_HOLIDAYS,
        check="entries",
        told_by=REPORT,
    )
    NO_HOLIDAYS = KindRow(
        "no holidays", SCHEDULE, UNDONE, "No holidays are listed for the next run of {names}",
        text="The list does not cover this year. Only weekends count, so a run may fall on a holiday.",
        fix=_ADD_HOLIDAYS,
        check="entries",
    )
    SKIPPED_CALLS = KindRow(
        "skipped calls", WORKERS, ADVICE, "{task} has skipped {calls} after a store outage",
        text="Within the last day, {calls} of {task} waited for the store, and then found the key taken.",
        fix='if each call must run, send them again, and give the task a "lock" with a long "wait"',
        check="turns",
    )
    LONG_NAMES = KindRow(
        "long names", SCHEDULE, ADVICE, "Some names are too long",
        text="The name of {names}, or of its task, has more than {most:,} bytes. Pages or runs may fail.",
        fix="choose a shorter name",
        check="size",
    )
    # This is urgent, because no beat plans a job whose schedule it cannot read.
    UNREADABLE_RECORDS = KindRow(
        "unreadable records", SCHEDULE, URGENT, "Some records cannot be read",
        text="The state of {names} is unknown: a record is damaged, or from a newer version.",
        fix="upgrade jobguard here; if that does not help, see the leading beat's log; to delete a damaged "
        "schedule:\n  jobguard schedules remove JOB",
    )
    UNKNOWN_TIMES = KindRow(
        "unknown times", SCHEDULE, ADVICE, "The times of some jobs cannot be read",
        text="This host cannot tell when {names} is due, so it does not notice if no host starts a run.",
        fix="update the time zone database (tzdata) and jobguard on this host",
    )
    SHARED_NAME = KindRow(
        "shared name", SCHEDULE, UNDONE, "Hosts refuse a job, because a beat has one of the same name",
        text="Hosts used to start {names}, and no longer can.",
        fix="rename one of the two, unless the job has moved to the beat; then remove the hosts' record, "
        "which leaves the beat's job alone:\n  jobguard schedules remove {quoted}",
    )

    # --- the live configuration
    REFUSED_CONFIG = KindRow(
        "refused config", CONFIG, ADVICE, "Programs refuse the configuration {prefix!r}",
        text="Its values are not applied by {programs}: {why}.",
        fix="correct the value, or set it again after you have fixed the cause. To see what was changed:\n"
        "  jobguard config history {quoted}\n"
        "to list the programs, and find any that have ended and can be dismissed:\n"
        "  jobguard config status {quoted}",
    )
    LOST_CONFIG = KindRow(
        "lost config", CONFIG, ADVICE, "The store has lost values of the configuration {prefix!r}",
        text="The store was emptied. The values of {keys} are kept only by {programs}, and new processes get "
        "the defaults.",
        fix="set or delete each value. To see which programs keep any:\n  jobguard config status {quoted}",
    )

    # --- the alarms
    NOT_DELIVERED = KindRow(
        "not delivered", ALARMS, ADVICE, "{receiver} is not accepting alarms",
        text="{sender} cannot deliver to {receiver}: {error}.{waiting} Each message is tried for a day.",
        fix="check that the recipient is up, and that its URL in {setting} is right; then try it on that "
        "host:\n  jobguard notify test",
        check="notify", told_by=ALARM,
    )

    # --- the store. The facts of a problem can make it more urgent than its row says
    DOWN = KindRow(
        "down", STORE, URGENT, "All jobs have stopped, because the store accepts no writes", check="quorum"
    )
    SPLIT = KindRow("split", STORE, URGENT, "The store's nodes belong to different clusters", check="quorum")
    SLOW_DISK = KindRow(
        "slow disk", STORE, URGENT, "Jobs may have stopped, because the disk of {nodes} is too slow",
        check="quorum",
    )
    SLOW_STORE = _degraded("slow store", "The store is slow to answer")
    NODE_LOST = _degraded("node lost", "The store has lost {nodes}")
    DISK_FULL = _degraded("disk full", "The disk of {nodes} is full")
    WRONG_CLOCK = _degraded("wrong clock", "The clock of {nodes} is wrong")
    TWO_VOTERS = _degraded("two voters", "The store has only two voting members")
    DEGRADED = _degraded("degraded", "The store is degraded")
    FILE_GONE = KindRow(
        "file gone", STORE, URGENT, "Do not restart {nodes}: its data file is gone", check="quorum"
    )
    CERTIFICATES = KindRow(
        "certificates", STORE, ADVICE, "A certificate {expires}",
        text="New connections fail once a certificate has expired: {files}.",
        fix=RENEW,
        check="certificates",
    )
    UNUSABLE_CERTIFICATE = KindRow(
        "unusable certificate", STORE, URGENT, "A certificate of {nodes} cannot be used",
        text="{errors} The node still uses the files that it read earlier, but it would not start again.",
        fix="give the file to the user that runs the node (chown), or replace it. No restart is needed",
        check="certificates",
    )
    BACKUPS = KindRow(
        "backups", STORE, ADVICE, "The backups of {nodes} have stopped",
        check="backups",
    )
    EMPTIED = KindRow(
        "emptied", STORE, URGENT, "The store has lost its data",
        text="It came back empty on {at:%Y-%m-%d %H:%M} UTC, as cluster {cluster} instead of {former}. "
        "Run-time schedules, pauses, config values and history are gone, and fencing rejects the new tokens.",
        fix='start the store with its old data, or restore a backup: see "The store is suddenly empty" in '
        "docs/operations.md. To keep the new store, call `move` for each fenced resource, and run:\n"
        "  jobguard acknowledge emptied",
        check="data",
        traits=Trait.DATA_LOST | Trait.DISMISSIBLE,
    )
    LOST_WRITES = KindRow(
        "lost writes", STORE, URGENT, "The database may have lost its last writes",
        text="Since {at:%Y-%m-%d %H:%M} UTC it is cluster {cluster} instead of {former}, as after a failover "
        "to a standby that lagged, a restore or a copy. Runs that are in doubt end as missed, locks are "
        "lost, the last changes to schedules and pauses may be gone, and fencing rejects the new tokens.",
        fix="check your schedules and pauses, call `move` for each fenced resource, and run:\n"
        '  jobguard acknowledge "lost writes"\na synchronous standby loses nothing',
        check="data",
        traits=Trait.DATA_LOST | Trait.ENDS_IF_ACKNOWLEDGED | Trait.DISMISSIBLE,
    )

    # --- the database's other tools
    BACKUP_ROLE = KindRow(
        "backup role", DATABASE, ADVICE, "The database's backups may fail on jobguard's schema",
        check="backups", told_by=ALARM,
        traits=Trait.ENDS_IF_ACKNOWLEDGED | Trait.DISMISSIBLE,
    )
    PUBLICATION = KindRow(
        "publication", DATABASE, ADVICE, "The database's logical replicas may stop",
        check="replicas", told_by=ALARM,
        traits=Trait.ENDS_IF_ACKNOWLEDGED | Trait.DISMISSIBLE,
    )
    # fmt: on


ROLLED_BACK = replace(
    Kind.LOST_WRITES.row,
    headline="The store has lost its last writes",
    text="On {at:%Y-%m-%d %H:%M} UTC it was found at revision {found}, after it had reached {seen}, as when "
    "a volume returns to a snapshot. Runs may repeat, fencing tokens may have fallen, and the last changes "
    "to schedules, pauses and config values are gone.",
    fix="{fix}",
)
"""The sentences of `lost writes` for our own store and for etcd, which do not become a new cluster alone."""

WORST = (
    *(Kind.DOWN, Kind.SLOW_DISK, Kind.SPLIT, Kind.EMPTIED, Kind.LOST_WRITES),
    *(Kind.NO_LEADER, Kind.NO_BROKER, Kind.RESTORED),
)
"""The problems that are listed before all others, in this order."""

_WORDS = {"well": "healthy", "late": "dropped", "stopped": "no success", "awaits": "waiting"}


def word_for(state: str) -> str:
    """Return a job's state as people read it. For them, a late run still waits, and an operator stops one."""
    return _WORDS.get(state, state)


KINDS = {kind.row.name: kind for kind in Kind}
"""Each kind by its name. Every stored `state` is such a name."""


def has_trait(kind: str | None, trait: Trait) -> bool:
    """Whether the kind of this name has a trait. A name that only a newer build knows has none."""
    return kind in KINDS and trait in KINDS[kind].row.traits
