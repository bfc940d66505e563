"""Compare what a job has done with what was owed, and with what jobguard has said. Each rule is a method."""

from collections.abc import Iterator
from itertools import combinations
from math import inf

from tests.simulation.owed.hosts.excuses import Excuse
from tests.simulation.owed.hosts.script import PIECES, Script
from tests.simulation.owed.ledger import Call, Ledger

# Undone work is reported within the first time, and a lease's end is dealt with within the second.
_REPORTED_S, _SETTLES_S = 150, 30
# A call that comes this long before a planned time belongs to that run.
_EARLY_S = 30


class Judge:
    def __init__(self, script: Script, ledger: Ledger, dues: list[int]) -> None:
        self._script, self._ledger, self._calls, self._dues = script, ledger, ledger.calls, dues
        self.excuses: set[Excuse] = set()

    def breaks(self) -> Iterator[str]:
        rules = (
            self.once,
            self.alone,
            self.work_is_done,
            self.true_ran,
            self.reported,
            self.quiet,
            self.advice,
        )
        return (f"{rule.__name__}: {found}" for rule in rules if (found := next(rule(), None)))

    def once(self) -> Iterator[str]:
        """No piece is done twice, unless an operator asks for that."""
        script, latest = self._script, dict[tuple[float, int], Call]()
        for call in self._calls:
            before, latest[call.due, call.piece] = latest.get((call.due, call.piece)), call
            if before is None or before.how != "done":
                continue
            span, was_whole = (before.began, call.began), self._done_at(call.due, before.began) < call.began
            is_asked = call.is_repeat or self._asked(before.began - _SETTLES_S, call.began, "again")
            if is_asked and (was_whole or not script.resumable):
                continue
            has_later = any(each.due > call.due for each in self._between(*span))
            is_killed = self._ended(*span, "killed") and not script.resumable
            end = self._done_at(call.due, before.began)
            if not self._excused(
                TAKEN_OVER=is_killed and (script.stand_by or script.starter == "cron"),
                OLD_CHECKPOINT=is_asked and has_later,
                RESTORED=self._restored(before.began, call.began if is_asked else min(end, call.began)),
            ):
                yield f"{call} repeats {before}"

    def alone(self) -> Iterator[str]:
        """No two pieces are worked on at once."""
        for one, other in combinations(self._calls, 2):
            span = one.began - _SETTLES_S, one.ended
            if other.began < one.ended and not self._excused(
                STOPPED=self._asked(*span, "stop"), RESTORED=self._restored(*span)
            ):
                yield f"{other} runs alongside {one}"

    def work_is_done(self) -> Iterator[str]:
        """Each planned run and each repeat is worked through, unless the job's own code fails."""
        ledger = self._ledger
        owed = [(due, due) for due in self._dues] + [(e.due, e.at) for e in ledger.asks if e.act == "repeat"]
        for due, since in owed:
            own = [each for each in self._calls if each.due == due and each.ended > since - _SETTLES_S]
            if any(each.how == "failed" or self._is_last(each) for each in own):
                continue
            is_unstarted, last = due == since and not own, max([since, *(each.ended for each in own)])
            if not self._excused(
                NO_STANDBY=any(map(self._may_be_lost, own)),
                UNSAVED=any(map(self._has_no_checkpoint, own)),
                NO_PROCESS=is_unstarted and ledger.meets(due - 1, due + 1, "down"),
                NO_STORE=is_unstarted and ledger.meets(due - 1, due + 1, "hang"),
                OVERLAP=is_unstarted and self._between(due - _SETTLES_S, due + _SETTLES_S),
                PAUSED=is_unstarted and ledger.meets(due - 1, due + 1, "pause"),
                STOPPED=any(
                    e.act == "stop" and e.due == due and e.at > since - _EARLY_S for e in ledger.asks
                ),
                RESTORED=self._restored(since - 1, last + 2 * _SETTLES_S),
            ):
                yield f"the work of {due}, which is owed since {since:.0f}, was not done"

    def true_ran(self) -> Iterator[str]:
        for run in self._ledger.listed:
            done = {each.piece for each in self._calls if each.due == run.due and each.how == "done"}
            if run.shown_as == "ran" and len(done) < PIECES:
                yield f"{run} has done only the pieces {done}"

    def reported(self) -> Iterator[str]:
        """While the latest planned run is undone, the job has a problem."""
        ledger = self._ledger
        for look in ledger.looks:
            begun = (each.due for each in self._calls if each.began < look.at)
            due = max([*(each for each in self._dues if each < look.at), *begun], default=inf)
            is_early = look.at - due < _REPORTED_S or self._between(look.at - _REPORTED_S, look.at)
            if look.kind == "trouble" or is_early or self._done_at(due) < look.at:
                continue
            own = [each for each in self._calls if each.due == due and each.began < look.at]
            failed_at = min((each.ended for each in own if each.how == "failed"), default=look.at)
            if not self._excused(
                PAUSED=ledger.meets(due - 1, due + 1, "pause") or ledger.meets(look.at - 1, look.at, "pause"),
                OVERLAP=not own and self._between(due - _SETTLES_S, due + _SETTLES_S),
                STOPPED=self._asked(due - _EARLY_S, failed_at, "stop"),
                # A claim in the backup looks alive until its lease ends.
                IN_DOUBT=self._restored(look.at - _SETTLES_S, look.at),
                REMOVED=ledger.meets(self._success_before(look.at), look.at, "removed"),
            ):
                yield f"at {look.at:.0f} all is well, and the work of {due} is undone"

    def quiet(self) -> Iterator[str]:
        """A job has no problem unless some work has gone wrong since its last success."""
        for look in (each for each in self._ledger.looks if each.kind == "trouble"):
            since = self._success_before(look.at - _SETTLES_S)
            calls = self._between(since, look.at)
            begun = {each.due for each in self._calls if each.began < each.due + _SETTLES_S}
            is_missed = any(since < due < look.at and due not in begun for due in self._dues)
            if not (is_missed or any(each.how == "failed" for each in calls)) and not self._excused(
                NO_STANDBY=any(map(self._may_be_lost, calls)),
                UNSAVED=any(map(self._has_no_checkpoint, calls)),
                IN_DOUBT=self._restored(since, look.at),
            ):
                yield f"at {look.at:.0f}: {look.text!r}"

    def advice(self) -> Iterator[str]:
        return (f"{each.kind} was refused: {each.text}" for each in self._ledger.refused_advice)

    # --- facts ---

    def _excused(self, **holds: object) -> bool:
        found = [Excuse[name] for name in holds if holds[name]]
        self.excuses.update(found[:1])
        return bool(found)

    def _may_be_lost(self, call: Call) -> bool:
        """Whether a piece was killed, and no other process has to continue its run."""
        script, ledger = self._script, self._ledger
        if call.how != "killed":
            return False
        if script.starter == "apscheduler" and script.resumable and call.piece:
            return False
        kills = sum(each.how == "killed" for each in self._between(call.due - _SETTLES_S, call.ended))
        is_replaced = ledger.meets(call.due - 1, call.ended + _SETTLES_S, "down", "deploy")
        is_asked = call.is_repeat or self._asked(call.due - _SETTLES_S, call.ended, "again")
        return not script.stand_by or kills >= script.hosts or is_replaced or is_asked

    def _has_no_checkpoint(self, call: Call) -> bool:
        """Whether the store hung at a run's first checkpoint, so that the run cannot be resumed."""
        return (call.piece, call.how) == (0, "unsaved") and self._ledger.meets(call.began, call.ended, "hang")

    def _is_last(self, call: Call) -> bool:
        return call.piece == PIECES - 1 and call.how == "done"

    def _done_at(self, due: float, since: float = -inf) -> float:
        ends = (each.ended for each in self._between(since, inf) if each.due == due and self._is_last(each))
        return min(ends, default=inf)

    def _success_before(self, at: float) -> float:
        """Return the latest planned time whose function had returned by then, and was not stopped."""
        stopped = {each.due for each in self._ledger.asks if each.act == "stop"}
        returned = {due for due in self._dues if self._ledger.meets(-inf, at, f"return of {due}")}
        return max(returned - stopped, default=0)

    def _between(self, since: float, until: float) -> list[Call]:
        return [each for each in self._calls if each.began < until and since < each.ended]

    def _ended(self, since: float, until: float, how: str) -> bool:
        return any(each.how == how for each in self._between(since, until))

    def _asked(self, since: float, until: float, act: str) -> bool:
        return any(each.act == act and since < each.at < until for each in self._ledger.asks)

    def _restored(self, since: float, until: float) -> bool:
        return any(each.what == "restore" and since < each.until < until for each in self._ledger.spans)
