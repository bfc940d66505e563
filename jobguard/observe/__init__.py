"""Read from the store what operators want to know: who leads, what runs, what is planned, what is wrong.

The commands and the pages show these values. REST answers and `-o json` have them as JSON. With `stale=True`,
a single node answers from what it remembers. That needs no leader, but the answer may be out of date.
"""

from jobguard.observe.consistent_reads import BadCursor, NotFound, Page, confirm, run_id, to_json
from jobguard.observe.facts.audit import Change, Entry, audit, schedule_changes
from jobguard.observe.facts.cluster import Cluster, Member, cluster
from jobguard.observe.facts.config import (
    ConfigEntry,
    Difference,
    config,
    config_history,
    config_since,
    config_value,
)
from jobguard.observe.facts.due_runs import job_names
from jobguard.observe.facts.locks import Holder, Leader, Lock, leaders, lock, locks
from jobguard.observe.facts.rejected_deliveries import Refusal, refusals
from jobguard.observe.facts.runs import (
    FILTERS,
    SUBTASKS_FAILED,
    VERDICTS,
    WENT_WRONG,
    Run,
    RunAttempt,
    RunProgress,
    run,
    runs,
    runs_beside,
)
from jobguard.observe.facts.schedules import (
    Deploy,
    Schedule,
    deploy,
    find_deploy,
    installed_versions,
    job_id,
    job_of,
    schedule,
    schedules,
    upcoming_fires,
)
from jobguard.observe.facts.workers import WorkerAtWork, workers
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.job_health import JobHealth, health_of
from jobguard.observe.health.overdue import Late, late
from jobguard.observe.views.jobs import JobOverview, job, jobs, overlap
from jobguard.observe.views.overview import FirstPage, Overview, Status, Trouble, overview, status, status_of
from jobguard.observe.views.run_in_full import run_in_full

__all__ = [
    "FILTERS",
    "SUBTASKS_FAILED",
    "VERDICTS",
    "WENT_WRONG",
    "BadCursor",
    "Change",
    "Cluster",
    "Concern",
    "ConfigEntry",
    "Deploy",
    "Difference",
    "Entry",
    "FirstPage",
    "Holder",
    "JobHealth",
    "JobOverview",
    "Late",
    "Leader",
    "Lock",
    "Member",
    "NotFound",
    "Overview",
    "Page",
    "Refusal",
    "Run",
    "RunAttempt",
    "RunProgress",
    "Schedule",
    "Status",
    "Trouble",
    "WorkerAtWork",
    "audit",
    "cluster",
    "config",
    "config_history",
    "config_since",
    "config_value",
    "confirm",
    "deploy",
    "find_deploy",
    "health_of",
    "installed_versions",
    "job",
    "job_id",
    "job_names",
    "job_of",
    "jobs",
    "late",
    "leaders",
    "lock",
    "locks",
    "overlap",
    "overview",
    "refusals",
    "run",
    "run_id",
    "run_in_full",
    "runs",
    "runs_beside",
    "schedule",
    "schedule_changes",
    "schedules",
    "status",
    "status_of",
    "to_json",
    "upcoming_fires",
    "workers",
]
