"""Say for each moment which work may be reported as a problem, and which work must be.

A piece is *suspect* from the earliest time at which jobguard may report it, until it must have noticed that
the problem is over. It is *overdue* from the latest time by which jobguard must report it, until it is done.
"""

from collections.abc import Sequence
from functools import cache
from math import inf

from tests.simulation.truth.exceptions import Excuse
from tests.simulation.truth.history import TIMEOUT_S, History
from tests.simulation.truth.ledger import Ledger, Outcome, Piece, Run
from tests.simulation.truth.patience import REPORT_S, Patience


class Facts:
    def __init__(self, history: History, ledger: Ledger, excuses: Sequence[Excuse]) -> None:
        self.history, self.ledger, self._excuses = history, ledger, excuses
        self.patience = Patience(history, ledger)
        # Pages ask about all pages before them.
        self.is_hidden, self.suspect_from = cache(self._is_hidden), cache(self._suspect_from)
        self.over_from, self._over_by = cache(self._over_from), cache(self._latest_over)

    # --- runs ---

    def runs(self, job: str) -> list[Run]:
        return [each for each in self.ledger.runs if each.job.name == job]

    def later_runs(self, run: Run) -> list[Run]:
        return [each for each in self.runs(run.job.name) if each.began > run.began and each.due != run.due]

    def is_tolerated(self, run: Run, undone: Sequence[Piece]) -> bool:
        """Whether `subtasks_may_fail` allows that these pieces are not done."""
        allowed = run.job.may_fail
        most = len(run.pieces) * float(allowed.rstrip("%")) / 100 if isinstance(allowed, str) else allowed
        return len(undone) <= most and not any(each.is_callback and not each.sends for each in undone)

    def earliest_end(self, run: Run) -> float:
        """Return when all pieces of a run have ended, or may have been given up."""
        ends = (min(each.end.at, self.suspect_from(each)) for each in run.pieces.values())
        return max([run.returned, *ends])

    def latest_end(self, run: Run) -> float:
        """Return when all pieces that a run has sent have ended, or must have been given up."""
        sent = [each for each in run.pieces.values() if each.sends]
        ends = (inf if self.is_hidden(each) else each.end.at for each in sent)
        given_up = (self.patience.latest(each, inf) + self.patience.notice_s for each in sent)
        return max(
            [
                run.returned,
                *(end if end < inf else latest for end, latest in zip(ends, given_up, strict=True)),
            ]
        )

    # --- what the exceptions allow ---

    def _is_hidden(self, piece: Piece) -> bool:
        return any(each.hides(self, piece) for each in self._excuses)

    def is_muted(self, piece: Piece) -> bool:
        """Whether a piece that is not done needs no alarm."""
        return self.is_loss(piece) and any(each.mutes(self, piece) for each in self._excuses)

    def may_alarm(self, piece: Piece) -> bool:
        """Whether a suspect piece may raise an alarm."""
        if not piece.is_fine or piece.end.at + REPORT_S > self.suspect_from(piece):
            return True
        hiding = [each for each in self._excuses if each.hides(self, piece)]
        if not hiding:  # it is suspect only because of a piece before it
            return any(self.may_alarm(each) for each in piece.after if self.suspect_from(each) < inf)
        return all(each.alarms(self, piece) for each in hiding)

    # --- what may be reported ---

    def is_loss(self, piece: Piece) -> bool:
        """Whether a suspect piece is silent, or waits for a silent one. Otherwise it is a failure."""
        if self.is_hidden(piece):
            return True
        if not piece.sends:
            return any(self.is_loss(each) for each in piece.after if self.suspect_from(each) < inf)
        return self.suspect_from(piece) < piece.end.at

    def _suspect_from(self, piece: Piece) -> float:
        heard_at = inf if self.is_hidden(piece) else piece.end.at
        blocked = min(map(self.suspect_from, piece.after), default=inf)
        if piece.sends:
            silent = self.patience.earliest(piece, self.is_hidden)
            is_unheard = any(map(self.is_hidden, piece.after))
            silent = min(silent, blocked if blocked < piece.sends[0].at or is_unheard else inf)
        else:
            silent = min(blocked, max(each.end.at for each in piece.after) if piece.after else inf)
        if piece.outcome is Outcome.WAIVED and not piece.sends and not self.is_hidden(piece):
            return blocked if blocked < heard_at else inf
        if not piece.is_fine:  # its failure may arrive even if its worker is killed just afterwards
            return min(silent, piece.end.at)
        return silent if silent < heard_at + REPORT_S else inf

    def _suspect_by(self, run: Run, now: float) -> list[Piece]:
        return [each for each in run.pieces.values() if max(each.owed_at, self.suspect_from(each)) <= now]

    def suspects(self, run: Run, now: float) -> list[Piece]:
        notice_s = self.patience.notice_s
        pieces = self._suspect_by(run, now)
        found = [each for each in pieces if now < self._over_by(each) + notice_s]
        return list(filter(self.is_muted, found)) if self.is_tolerated(run, found) else found

    def causes(self, run: Run, now: float) -> list[Piece]:
        """Return the suspects that may raise an alarm."""
        found = list(filter(self.may_alarm, self.suspects(run, now)))
        return [] if self.is_tolerated(run, found) else found

    def is_excused(self, run: Run, now: float) -> bool:
        """Whether the run may be reported, whatever the state of its work."""
        return any(each.reports(self, run, now) for each in self._excuses)

    def _latest_over(self, piece: Piece) -> float:
        """Return when jobguard has all that it needs to end the problem of a piece."""
        run = piece.run
        repeats = (each.run for each in self.ledger.twins(piece) if self._redoes(each, piece))
        ends = [self.clean_end(each) for each in repeats if not self._outlasts(piece, each)]
        if piece.is_fine and not self.is_hidden(piece):
            ends.append(piece.end.at)
        if not self.may_alarm(piece):
            ends.append(self.ledger.acknowledged.get((run.job.name, run.due), inf))
        for later in self.later_runs(run):
            end = self.clean_end(later)
            is_complete = any(
                (each.task, each.outcome) == (piece.task, Outcome.DONE) for each in later.pieces.values()
            )
            if is_complete and not later.is_repeat and end < inf and self._has_settled(run, end - TIMEOUT_S):
                ends.append(end)
        return min(ends, default=inf)

    def _redoes(self, twin: Piece, piece: Piece) -> bool:
        return twin.run.began > piece.run.began and twin.outcome is Outcome.DONE

    def _outlasts(self, piece: Piece, repeat: Run) -> bool:
        return any(each.outlasts(self, piece, repeat) for each in self._excuses)

    def clean_end(self, run: Run) -> float:
        """Return when a run has ended, if all of its work was done and none was suspect."""
        pieces = run.pieces.values()
        is_clean = all(each.is_fine and self.suspect_from(each) == inf for each in pieces)
        return self.earliest_end(run) if is_clean else inf

    # --- what must be reported ---

    def overdue(self, run: Run, now: float, *, excused: bool = True) -> list[Piece]:
        """Return the work of a run that must be reported. Unless `excused`, no later run ends that."""
        if (run.job.waits or isinstance(run.job.may_fail, str)) and not self._has_settled(run, now):
            return []
        ends = self.over_from if excused else self._done_at
        pieces = (each for each in self._suspect_by(run, now) if now < ends(each))
        found = [each for each in pieces if self._is_noticed(each, now)]
        return [] if self.is_tolerated(run, found) else found

    def _done_at(self, piece: Piece) -> float:
        """Return when the work was done, by the piece itself or by a repeat."""
        ends = [each.end.at for each in self.ledger.twins(piece) if self._redoes(each, piece)]
        if piece.is_fine:
            ends.append(piece.end.at)
        if self.is_muted(piece):
            ends.append(self.ledger.acknowledged.get((piece.run.job.name, piece.run.due), inf))
        return min(ends, default=inf)

    def _over_from(self, piece: Piece) -> float:
        return min([self._done_at(piece), *(each.ends(self, piece) for each in self._excuses)])

    def _is_noticed(self, piece: Piece, now: float) -> bool:
        """Whether jobguard must know how a piece has ended, or must have given it up."""
        then = now - self.patience.notice_s
        if piece.end.at <= then and not self.is_hidden(piece):
            return True
        if piece.sends and piece.sends[0].at <= now:
            return self.patience.latest(piece, now) <= then
        others = (each for each in piece.run.pieces.values() if each.sends)
        awaited = others if piece.is_callback else piece.after
        return piece.run.returned <= then and all(
            self._is_noticed(each, now) for each in awaited if each is not piece
        )

    def _has_settled(self, run: Run, now: float) -> bool:
        has_returned = run.returned <= now - self.patience.notice_s
        return has_returned and all(self._is_noticed(each, now) for each in run.pieces.values())
