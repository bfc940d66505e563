"""Say whether a job's present problem raises an alarm, and why not, by the sender's own rules.

An operator sees a failed job on its page, and wonders why no mail has come. The page then asks `explain`,
which may answer that the job is silenced, or that its failure is routine.
"""

from jobguard.alarms.incidents import Causes
from jobguard.alarms.rules import UNSERVED
from jobguard.client import Client
from jobguard.observe.health.attention import cause_of
from jobguard.observe.reader import Reader
from jobguard.observe.views.overview import Overview
from jobguard.runs.records.alarm import WEBHOOK, Alarm

NO_SENDER = "No alarm for people, because no running process has JOBGUARD_NOTIFY."


def explain(client: Client, view: Overview, job: str, *, stale: bool = False) -> str:
    """Return one sentence, or an empty text if the job has no problem."""
    if job not in view.troubled or (concern := view.problem_of(job)) is None:
        return ""
    if all(receiver.name == WEBHOOK for receiver in view.alarms.receivers):
        return NO_SENDER
    alarms = {alarm.cause: alarm for alarm in Reader(client, stale).records("alarms", Alarm)}
    causes = Causes()
    jobs = {health.job: health for health in view.health}
    held = view.may_restart
    # Only the sender knows how long it has seen a problem. So play two rounds, as if that were a minute.
    for now in (view.at - UNSERVED, view.at):
        causes.steps(view.attention, jobs, alarms, now, settled=not held, held=held, unended=view.unended)
    # A job that a problem of the beats holds up has no concern of its own.
    case = causes.cases.get(cause_of(view.troubled[job])) or causes.cases[concern.cause]
    outcome = case.outcome_for(job)
    assert outcome
    return str(outcome.value)
