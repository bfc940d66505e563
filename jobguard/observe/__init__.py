"""Read from the store what operators want to know: who leads, what runs, what is planned, what is wrong.

    reader ──▶ facts/ ──▶ health/ ──▶ views/ ──▶ pages, REST, commands, the doctor, metrics, alarms
               what is    whether it  what one
               stored     is wrong    page shows

`problems` is the table of all that can be wrong, and `wording` has the sentences that several parts share.

The functions that are exported here take a client. With `stale=True`, a single node answers from what it
remembers. That needs no leader, but the answer may be out of date. Inside, both travel as a `Reader`.

Invariant: nothing here writes to the store.
Invariant: most structs are also the JSON of the REST API and of `-o json`, so released fields stay.
"""

from jobguard.observe.facts.audit import Change, Entry, audit, schedule_changes
from jobguard.observe.facts.cluster import Member
from jobguard.observe.facts.config import (
    ConfigEntry,
    Difference,
    config,
    config_history,
    config_since,
    config_value,
)
from jobguard.observe.facts.config_readers import ConfigStatus, config_status
from jobguard.observe.facts.locks import Holder, Leader, Lock, leaders, lock, locks
from jobguard.observe.facts.rejected_deliveries import Refusal, refusals
from jobguard.observe.facts.runs import (
    FILTERS,
    SUBTASKS_FAILED,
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
    schedule,
    schedules,
    upcoming_fires,
)
from jobguard.observe.facts.verdicts import job_names
from jobguard.observe.facts.waiting_calls import waiting_calls
from jobguard.observe.facts.workers import WorkerAtWork, workers
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.jobs.check import health_of
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.health.jobs.lateness import Late, late
from jobguard.observe.health.store_health import Cluster, cluster
from jobguard.observe.ids import NotFound, job_id, job_of, run_id
from jobguard.observe.paging import BadCursor, Page
from jobguard.observe.reader import confirm
from jobguard.observe.views.jobs import JobOverview, job, jobs, overlap
from jobguard.observe.views.overview import FirstPage, Overview, Status, Trouble, overview, status, status_of
from jobguard.observe.views.run_in_full import run_in_full
from jobguard.observe.wording import to_json

__all__ = [
    "FILTERS",
    "SUBTASKS_FAILED",
    "WENT_WRONG",
    "BadCursor",
    "Change",
    "Cluster",
    "Concern",
    "ConfigEntry",
    "ConfigStatus",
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
    "config_status",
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
    "waiting_calls",
    "workers",
]
