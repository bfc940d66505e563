"""Record which jobs an outage of the store has held up, so that `jobguard status` can say so afterwards.

A run that starts late after an outage ends as *ran*, and a later success hides the runs that were missed. But
a job that looks back from the present has lost work then.

Every beat notes when it cannot use the store, because any of them may lead afterwards. The one that does sees
the runs that were due meanwhile: it plans them, or finds them waiting.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Done, Ground, Open
from jobguard.runs.records.schedule import Outage, Outages
from jobguard.runs.state import states_of
from jobguard.runs.transaction_parts import put_as_leader

_MARGIN = timedelta(seconds=30)
"""A beat may notice an outage only after a timeout, and an election follows it."""
# A shorter delay is not reported, because an ordinary change of leader takes almost as long.
_DELAY_MIN = timedelta(seconds=5)


class OutageReport:
    """Knows this beat's latest outage. It outlasts a term, because an outage usually ends one."""

    def __init__(self) -> None:
        self._since: datetime | None = None
        # `_until` is None while the outage lasts. `_delays` has the longest delay of each job, in seconds.
        self._until: datetime | None = None
        self._delays: dict[str, float] = {}
        self._dropped: set[str] = set()
        self._has_news = False
        self._has_seen_waiting = False

    def note_store_down(self, at: datetime) -> None:
        # If the last outage covers this moment, the store was back only briefly, and that outage continues.
        if not self._covers(at):
            self._since = at
            self._delays = {}
            self._dropped = set()
            self._has_news = False
        self._until = None
        self._has_seen_waiting = False

    def note_store_up(self, at: datetime) -> None:
        self._until = self._until or at

    def note_planned(self, opens: Iterable[Open], dones: Iterable[Done], now: datetime) -> None:
        for run in opens:
            # A run that is already published was sent without the store, so it was not delayed.
            if self._covers(run.eta or run.nominal) and not run.published:
                self._note_delay(run.job, now - (run.eta or run.nominal))
        for done in dones:
            if self._covers(done.until or done.nominal) and done.read_reason()[0] is Ground.NO_BEAT:
                self._note_dropped(done.job)

    def note_waiting(self, store: LeaderStore) -> None:
        """Note the runs that were planned before the outage, and that no worker could claim during it."""
        now = store.clock()
        if self._since is None or self._has_seen_waiting or not self._covers(now):
            return
        opened, running = (store.client.prefix(store.keys.prefix(part)).kvs for part in ("open", "running"))
        states = states_of(store.keys, opened, running, unreadable=lambda *_: None)
        # Look only once, because runs that wait later may wait for other reasons.
        self._has_seen_waiting = True
        busy = {run.job for run, state in states.items() if state.begun}
        for run in (state.open.record for state in states.values() if state.open):
            if run.job in busy or run.waiting or run.unguarded:
                continue
            if run.deadline and self._since < run.deadline < now and not run.claimed:
                self._note_dropped(run.job)
            else:
                self._note_delay(run.job, now - max(run.due, run.eta or run.due, self._since))

    def write(self, store: LeaderStore) -> None:
        if self._since is None or not self._has_news:
            return
        outage = Outage.of(self._since, self._until or store.clock(), self._delays, self._dropped)
        stored = first_readable([store.client.get(store.keys.outages())], Outages) or Outages()
        store.send(put_as_leader(store.fence, store.keys.outages(), stored.including(outage), ()))
        self._has_news = False

    def _covers(self, moment: datetime) -> bool:
        if self._since is None:
            return False
        return self._since - _MARGIN <= moment and (self._until is None or moment <= self._until + _MARGIN)

    def _note_delay(self, job: str, delay: timedelta) -> None:
        if delay >= _DELAY_MIN and delay.total_seconds() > self._delays.get(job, 0.0):
            self._delays[job] = delay.total_seconds()
            self._has_news = True

    def _note_dropped(self, job: str) -> None:
        self._dropped.add(job)
        self._has_news = True
