"""Say what is known of a message that no worker has claimed, so that `runs.recovery` can decide about it.

The facts come from message_search.py. They count for ten seconds, and only in the term in which they were
asked for.

Invariant: the loop never waits for the workers, which take a second to answer. A `Probe` searches, and
returns a frozen `Findings`.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial

from celery import Celery

from jobguard.celery.ask_workers import WorkerNode
from jobguard.celery.beat.probe import Probe
from jobguard.celery.beat.recover.message_search import UNANSWERED_MAX_S, Findings, MessageSearch
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.beat.send.routes import Routes
from jobguard.client import Client
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open
from jobguard.runs.transaction_parts import Fence
from jobguard.runs.whereabouts import Workers, whereabouts

_FRESH_S = 10.0
# This is the shortest time between two questions.
_GAP_S = 2.0


def _is_time_to_ask(last: Findings, now: float, *, has_messages: bool) -> bool:
    if has_messages:
        return now - last.at >= _GAP_S
    # With no message to look for, the question is only which workers there are. A worker without jobguard may
    # have taken a message that seems lost, so the beat must know when that worker has stopped.
    has_doubts = last.state is Workers.UNKNOWN or bool(last.unguarded or last.unclear)
    return has_doubts and now - last.at >= _FRESH_S


def _workers_for(record: Open, answer: Findings, now: float, *, unguarded: bool, unclear: bool) -> Workers:
    """Return what an answer says of a run's message.

    `unguarded` says that a worker without jobguard could run it, and `unclear` that a worker could which has
    not yet said whether it guards its tasks.
    """
    if now - answer.at >= _FRESH_S or answer.state is Workers.UNKNOWN:
        return Workers.UNKNOWN
    state: Workers = answer.state
    trail = answer.trail_of(record)
    place = whereabouts(trail) if trail and now - trail.last.at < _FRESH_S else None
    if state is Workers.UNASKED:
        # Without remote control, only the message's trail shows whether an unguarded worker may have it.
        state = place or (Workers.UNKNOWN if answer.blind else Workers.UNASKED)
    # While no worker answers, a message may be found, but it never counts as lost.
    elif place in (Workers.RECEIVED, Workers.QUEUED):
        state = place
    if state is Workers.RECEIVED:
        return state
    if unguarded:
        # Once the run's record names the unguarded workers, all that is left is to ask the guarded ones.
        return state if record.unguarded and state is Workers.UNASKED else Workers.MIXED
    return Workers.UNKNOWN if unclear else state


class LostMessages:
    """Has the workers asked which messages they have, and keeps their answers for ten seconds."""

    def __init__(self, app: Celery, client: Client, keys: Keys, *, all_guarded: bool = False) -> None:
        self._routes = Routes(app)
        self._search = MessageSearch(app, client, keys, all_guarded=all_guarded)
        self._probe = Probe[Findings]("workers")
        self._findings = Findings()
        # This is the time of the first question since the last answer.
        self._unanswered_since: float | None = None
        self._fence: Fence | None = None

    def begin_term(self, fence: Fence) -> None:
        """Forget the last findings, because another beat may have led since, and has met other workers."""
        self._findings = Findings(trails=self._collect().trails)
        self._fence = fence
        self._unanswered_since = None

    @property
    def a_worker_stops(self) -> bool:
        return self._collect().a_worker_stops

    @property
    def joined_at(self) -> datetime | None:
        return self._collect().joined_at

    def state_for(self, record: Open, job: ScheduledJob | None) -> Workers:
        """Return what is known of the workers that may have the message of the run's present attempt."""
        findings = self._collect()
        now = time.monotonic()
        unguarded = bool(self._may_run(findings.unguarded, record, job))
        is_overdue = self._unanswered_since is not None and now - self._unanswered_since >= UNANSWERED_MAX_S
        keeps_trying = self._probe.is_open() or now - findings.at < UNANSWERED_MAX_S
        if is_overdue and keeps_trying:
            # The workers have been silent for too long, so the run stops waiting for their answer.
            return Workers.MIXED if unguarded else Workers.NONE
        unclear = bool(self._may_run(findings.unclear, record, job))
        return _workers_for(record, findings, now, unguarded=unguarded, unclear=unclear)

    def is_held_up(self, record: Open) -> bool:
        """Return whether a run's message is waiting: in a worker, for a busy worker, or in a queue that
        moves.
        """
        look = trail.last if (trail := self._collect().trail_of(record)) else None
        return bool(look and (look.held or look.busy or (look.length and any(look.taken.values()))))

    def new_queue(self, record: Open, job: ScheduledJob) -> str:
        """Return the job's queue if it has changed since the run was sent, and all workers can be seen."""
        trail = self._collect().trail_of(record)
        queue = self._routes.of_job(job).queue
        return queue if trail and trail.last.sees_all and queue and queue != record.routed_to else ""

    def who_may_have_run(self, record: Open, job: ScheduledJob | None) -> tuple[str, ...]:
        """Return the names of unguarded workers that know the run's task and take messages from its queue."""
        return self._may_run(self._collect().unguarded, record, job)

    def ask_about(self, jobs: Mapping[str, ScheduledJob], due: Sequence[Open]) -> None:
        """Have the workers asked whether they have the messages of the runs in `due`."""
        if self._probe.is_open():
            return
        last = self._collect()
        now = time.monotonic()
        if not _is_time_to_ask(last, now, has_messages=bool(due)):
            return
        continues_failure = last.failed and now - last.at < UNANSWERED_MAX_S
        if not continues_failure:
            self._unanswered_since = now
        self._probe.ask(partial(self._search.run, dict(jobs), tuple(due), self._fence, last))

    def _collect(self) -> Findings:
        """Take over what the search has found since the last call, and return the findings that count."""
        if new := self._probe.take():
            # These findings are from an earlier term. Only their trails of the messages are still true.
            if new.fence != self._fence:
                new = replace(self._findings, trails=new.trails)
            elif not new.failed:
                self._unanswered_since = None
            self._findings = new
        return self._findings

    def _may_run(
        self, nodes: Sequence[WorkerNode], record: Open, job: ScheduledJob | None
    ) -> tuple[str, ...]:
        return tuple(node.name for node in nodes if node.may_run(self._routes.of_run(record, job)))
