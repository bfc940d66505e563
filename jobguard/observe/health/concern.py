"""One thing that needs an operator's attention."""

from datetime import datetime

import msgspec

from jobguard.observe.facts.routes import Route
from jobguard.runs.records.run import Verdict

ENDED = frozenset(map(str, Verdict))
"""The states of concerns about runs that have ended."""


class Acknowledged(msgspec.Struct, frozen=True, kw_only=True):
    """Who is working on a problem, and since when. Its alarm is not repeated."""

    by: str
    at: datetime
    note: str = ""


class Concern(msgspec.Struct, frozen=True, kw_only=True):
    """What is wrong, and with what. `headline` says it in a few words, and `text` explains it.

    `job` is empty if the cause concerns several jobs, or none. `jobs` names all affected jobs. `error` is
    what the tasks of these jobs or the verdicts of their runs say. `lock_id` releases the run that is in the
    way. If `by_hosts`, hosts start these jobs themselves, so no beat can start them again. `started_by`
    and `route` are as in JobHealth. `fix` says what to do. The `paused_` fields are set if all of its jobs
    are paused.

    `cause` identifies the concern for as long as its cause lasts, also while jobs join and leave it.
    """

    cause: str = ""
    urgent: bool
    subject: str
    state: str
    headline: str = ""
    text: str
    since: datetime | None = None
    job: str = ""
    jobs: list[str] = []
    run_id: str = ""
    lock_id: str = ""
    error: str = ""
    by_hosts: bool = False
    started_by: str = ""
    route: Route | None = None
    paused_by: str = ""
    paused_why: str = ""
    paused_until: datetime | None = None
    fix: str = ""
    acknowledged: Acknowledged | None = None

    @property
    def is_about_jobs(self) -> bool:
        """Whether the problem is the jobs' own, and not one of the store, the beats or the schedule."""
        return self.subject in (self.job, f"{len(self.jobs)} jobs")

    @property
    def needs_attention(self) -> bool:
        """Whether it is urgent, or a job's work was not done. Any other concern is only advice."""
        return self.urgent or self.state in ENDED
