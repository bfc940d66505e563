"""Work out from a ledger which work was owed, and when it was done.

A piece of work is known by its planned time. It is owed when it is due, or when an operator asks for it.
"""

from collections.abc import Iterator
from itertools import groupby, pairwise
from math import inf

from tests.simulation.owed.excuses import Excuse
from tests.simulation.owed.ledger import Call, Ledger
from tests.simulation.owed.script import DAY, FIRST_DUE, Script

# jobguard gets this long to notice an outcome, and a dead process or a lost message.
NOTICE_S, LOSS_S = 10, 60
# It gets this long to count a killed worker as dead, and to give up the subtasks that were running there.
DEATH_S = 80
# Other subtasks may come again after the broker's visibility timeout, and may then be silent for an hour.
_SILENCE_S = 2 * 3600 + 300
OUTAGES = ("no beat", "no store", "restore")
DELAYS = (*OUTAGES, "no worker", "busy", "hold")


class Work:
    def __init__(self, script: Script, ledger: Ledger) -> None:
        self.script, self.ledger, self.calls, self.meets = script, ledger, ledger.calls, ledger.meets
        self.overlap = script.policy.get("overlap", "skip")
        self.pieces = {1, 2} if "subtasks" in script.shape else {0}
        self.runs = [each for each in self.calls if not each.piece]
        self.excuses: set[Excuse] = set()
        started = {each.due for each in self.calls if each.is_regular}
        self.planned = sorted({*self._times(), *started})
        if script.every == DAY:
            # A day is owed one run, however its time was moved.
            days = [list(each) for _, each in groupby(self.planned, lambda due: due // DAY)]
            self.planned = [due for day in days for due in sorted(started & {*day}) or day[-1:]]

    def _times(self) -> Iterator[float]:
        every, end = self.script.every, self.ledger.end - NOTICE_S
        for (since, offset), (until, _) in pairwise([*self.ledger.moves, (end, 0)]):
            after = since // DAY * DAY if every == DAY else since + NOTICE_S
            times = [each for each in range(FIRST_DUE + offset, int(until), every) if each > after]
            # The first of the new times stands for the last of the old ones, if that has not started.
            times = times if until == end or every == DAY else times[:-1]
            yield from (each for each in times if not self.meets(each, each, "no work"))

    def excused(self, excuse: Excuse, applies: object) -> bool:
        if applies:
            self.excuses.add(excuse)
        return bool(applies)

    def is_forgotten(self, since: float, until: float) -> bool:
        """Whether jobguard may have lost its knowledge of this time."""
        if self.excused(Excuse.RESTORED, self.meets(since - LOSS_S, until, "restore")):
            return True
        is_renamed = self.meets(since - NOTICE_S, until, "rename job")
        return self.excused(Excuse.NEW_JOB, is_renamed and not self._is_left_out(since))

    def _is_left_out(self, due: float) -> bool:
        """Whether a planned time has neither a call nor a verdict."""
        has_verdict = any(run.due == due for run in self.ledger.listed)
        return due in self.planned and not (self.of(due) or has_verdict)

    # --- one piece of work ---

    def of(self, due: float, after: float = -inf) -> list[Call]:
        return [each for each in self.calls if each.due == due and each.ended > after]

    def asked(self, due: float, *acts: str) -> list[float]:
        return [each.at for each in self.ledger.asks if each.due == due and each.act in acts]

    def was_stopped(self, due: float, since: float) -> bool:
        """Whether a person has stopped the run that was planned or asked for at `since`.

        A stop excuses no repeat that follows it. The stop of a repeat does not excuse the regular run.
        """
        until = min(self.asked(due, "repeat"), default=inf) if since == due else inf
        return self.excused(Excuse.STOPPED, any(since <= at < until for at in self.asked(due, "stop")))

    def may_be_silent(self, due: float, at: float) -> bool:
        """Whether jobguard may still be waiting for a period's subtasks, because their worker was killed."""
        if self.pieces == {0}:
            return False
        subtasks = [call for call in self.of(due) if call.piece]
        # A worker reports once a second which subtasks it is running.
        was_running = any(call.how == "killed" and call.began + 2 < call.ended < at for call in subtasks)
        wait_s = DEATH_S if was_running else _SILENCE_S
        kills = [span for span in self.ledger.spans if span.what == "kill" and span.since < at]
        is_waiting = any(
            due - 20 < kill.until and at < self.calm_after(kill.until, wait_s, *OUTAGES) for kill in kills
        )
        return self.excused(Excuse.SILENT_SUBTASK, is_waiting)

    def done_at(self, due: float, after: float = -inf) -> float:
        done = [each for each in self.of(due, after) if each.how == "done"]
        return max(min((e.ended for e in done if e.piece == piece), default=inf) for piece in self.pieces)

    def is_settled(self, due: float, at: float) -> bool:
        """Whether the work is done as often as it was asked for, and its last calls have succeeded."""
        asked = [each for each in self.asked(due, "repeat") if each < at]
        setbacks = [e.ended for e in self.of(due) if e.began < at and e.how not in ("done", "sent")]
        repeats = [e.began for e in self.of(due) if e.is_repeat and not e.piece and e.began < at]
        has_started = len(repeats) >= len(asked)
        return has_started and self.done_at(due, max([-inf, *asked, *setbacks, *repeats])) < at

    def occupies_until(self, run: Call) -> float:
        """Return until when a call's run counts as running, which includes the wait for its next call."""
        if run.how in ("done", "sent", "failed"):
            return run.ended + 1
        later = (
            e for e in self.runs if (e.due, e.is_repeat) == (run.due, run.is_repeat) and e.began > run.began
        )
        if (run.how == "retry" or "on_lost" in self.script.policy) and (following := next(later, None)):
            return following.began
        return self.calm_after(run.ended, 1.5 * LOSS_S if run.how == "retry" else LOSS_S, *DELAYS)

    def calm_after(self, moment: float, seconds: float, *whats: str) -> float:
        """Return when so many `seconds` have first passed without any of these spans."""
        for span in self.ledger.spans:
            if span.what in whats and span.since < moment + seconds:
                moment = max(moment, span.until)
        return moment + seconds

    def turn_of(self, due: float) -> float:
        """Return when the job was first idle and free to start, after a planned time."""
        spans = [(each.since, each.until) for each in self.ledger.spans if each.what in DELAYS]
        spans += [
            (e.began, e.ended if e.piece else self.occupies_until(e)) for e in self.calls if e.due != due
        ]
        for since, until in sorted(spans):
            due = max(due, until) if since < due + 5 else due
        return due

    def is_locked_out(self, due: float, since: float, *, is_repeat: bool = False) -> bool:
        """Whether a subtask may have met the lock of another one that does the same period's work."""
        is_present = not is_repeat or due % 1
        same = (e for e in self.calls if e.due == due or (is_present and (e.due % 1 or not e.is_repeat)))
        until = self.turn_of(self.of(due, since)[0].began) + NOTICE_S
        holders = (e for e in same if e.piece and (e.due, e.is_repeat) != (due, is_repeat))
        is_held = any(each.began < until and since < each.ended for each in holders)
        return self.excused(Excuse.LOCKED, "locked" in self.script.shape and is_held)

    def is_overlapped(self, due: float) -> bool:
        """Whether another call was doing the present work, so that the manual lets this work be skipped."""
        others = [each for each in self.calls if each.due != due and not each.is_repeat]
        if self.of(due):
            return self.is_locked_out(due, due)
        if self.calm_after(due, 0, "no beat", "hold") > due + self.script.every:
            return False
        runs, turn = [each for each in others if not each.piece], self.turn_of(due)
        is_delayed = self.meets(due - LOSS_S, turn + 1, *DELAYS) or self.pieces != {0}
        arrives = turn + LOSS_S if is_delayed else due + 2
        if self.overlap == "queue-one":
            is_backlog = any(e.is_repeat and e.began < due < e.ended + 1 for e in self.runs)
            waits = any(each.due < arrives and due < each.began for each in runs)
            return self.excused(Excuse.ONE_WAITS, waits and not is_backlog)
        is_running = any(each.began < arrives and due < self.occupies_until(each) for each in runs)
        return self.excused(Excuse.OVERLAP, self.overlap == "skip" and is_running)

    # --- the job as a whole ---

    def owed(self, at: float) -> set[float]:
        asked = (each.due for each in self.ledger.asks if each.at < at and each.act != "stop")
        return {*asked, *(due for due in self.planned if due < at)}

    def undone(self, at: float) -> list[float]:
        """Return the last day's periods whose work was neither done nor given up by an operator."""
        over = (due for due in self.planned if at - DAY + 60 < due < at - 60 and self.done_at(due) > at)
        return [due for due in over if not self.was_stopped(due, due)]

    def standing_failure(self, at: float, known_for_s: float) -> Call | None:
        """Return a regular run's failure after which neither that work nor the present work was tried."""
        for call in (each for each in self.calls if each.is_regular and each.how in ("failed", "killed")):
            is_killed = call.how == "killed"
            if at < self.calm_after(call.ended, known_for_s + LOSS_S * is_killed, *OUTAGES):
                continue
            later = (e for e in self.calls if e.due >= call.due or not e.is_repeat)
            if any(e.how == "done" and e.piece == call.piece and call.ended < e.ended < at for e in later):
                continue
            is_stopped = any(call.began < each < call.ended + LOSS_S for each in self.asked(call.due, "stop"))
            if not (
                self.excused(Excuse.STOPPED, is_killed and is_stopped)
                or self.excused(Excuse.RERUN, is_killed and "on_lost" in self.script.policy)
                or (call.piece and self.may_be_silent(call.due, at))
                or self.is_forgotten(call.due, at)
            ):
                return call
        return None
