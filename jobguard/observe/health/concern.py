"""One thing that needs an operator's attention."""

from datetime import datetime

import msgspec


class Concern(msgspec.Struct, frozen=True, kw_only=True):
    """What is wrong, and with what. `headline` says it in a few words, and `text` explains it.

    `job` is empty if the cause concerns several jobs, or none. `jobs` names all that it concerns. `error` is
    what the tasks of these jobs or the verdicts of their runs say. `lock_id` releases the run that is in the
    way. If `by_hosts`, hosts start these jobs themselves, so no beat can start them again. `started_by`
    is as in JobHealth.
    """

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
