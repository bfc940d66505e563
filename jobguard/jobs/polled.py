"""Find the times of schedules that can only be asked whether a job is due, such as Celery's solar.

Some of these schedules depend on the time alone, such as the sun. They can be asked about a past moment, so a
beat that takes over finds out what was due before. Others look into a database, for example, and always
answer about the present.

To tell the two apart, jobguard watches whether a schedule reads its clock, which shows the moment in
question. An answer that was given without reading it is about the present, and is called timeless.

A schedule may also read both its clock and a database. So the leader notes in the store when the answer was
last "not due", and its successor continues from there, by asking about that moment again. If the answer has
changed, it does not depend on the time alone, and counts as timeless too. If the schedule has been due since,
the same question shows whether its answers about the past can be believed.

Invariant: an answer about a moment is final, because a database may have changed since.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

from jobguard.jobs.window import ALWAYS, TimeBounds

_SECOND = timedelta(seconds=1)
_MICROSECOND = timedelta(microseconds=1)
# After this many questions in a row about the past without a run, ask about the present instead.
_LOOKS = 5000
# A run's period is searched with this many questions, each of which may query a database in the beat's loop.
_LOOKS_AHEAD = 100
# A beat may need this many questions if no beat led for weeks. They take some seconds.
_LOOKS_IN_ALL = 100_000
# This many nominal times are kept, for a beat that continues while the store is unreachable.
_REMEMBERED = 10_000
_NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class PollAnswer:
    """Whether a schedule is due, and in how many seconds to ask again.

    `timeless` is True if the schedule would have given this answer for any moment.
    """

    due: bool
    wait: float
    timeless: bool = False


Ask = Callable[[datetime, datetime], PollAnswer]
"""Ask whether a schedule is due at the second moment, if its last run was due at the first."""


@dataclass(slots=True)
class _Answers:
    """What a schedule has answered so far.

    `times` has the moment where the search began, and then the nominal times. `next` is the moment to ask
    about next. `timeless` is about the last answer, and `not_due_at` is its moment if it was "not due" by the
    clock. `following` has the prediction of the time after one nominal time.
    """

    times: list[datetime] = field(default_factory=list)
    next: datetime = _NEVER
    timeless: bool = False
    not_due_at: datetime | None = None
    denied: tuple[datetime, datetime] | None = None
    following: dict[datetime, datetime | None] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Polled:
    """A schedule that can only be asked whether it is due, such as Celery's solar or a user's own class.

    Each answer also says when to ask again. Every beat rounds this moment up to a whole second, so all beats
    ask about the same moments. The nominal times are those at which the schedule was due.

    `identity` tells it from other schedules.
    """

    described: str
    identity: str
    ask: Ask = field(compare=False)
    window: TimeBounds = ALWAYS
    _answers: _Answers = field(default_factory=_Answers, compare=False, repr=False)

    @property
    def text(self) -> str:
        return self.described + self.window.text

    @property
    def fingerprint(self) -> str:
        """A text that schedules share only if their nominal times are equal. It does not reveal them."""
        return f"asked {quote(self.identity)}{self.window.fingerprint}"

    def after(self, moment: datetime, looks: int = _LOOKS) -> Iterator[datetime]:
        """Yield the planned times after `moment`. Stop early if the schedule cannot predict future times."""
        last = at = self._not_before_start(moment)
        for _ in range(looks):
            if self.window.has_ended(at):
                return
            answer = self.ask(last, at)
            if answer.timeless:
                return
            if answer.due and at > last:
                yield at
                last = at
            at = _following(at, answer)

    def until(self, moment: datetime, now: datetime) -> list[datetime]:
        """Return the nominal times later than `moment`, up to `now`."""
        moment = self._not_before_start(moment)
        answers = self._since(moment)
        if answers.not_due_at and now - answers.next >= answers.next - answers.not_due_at:
            # Several questions are overdue, so first see whether the last answer still holds.
            answers.next = answers.not_due_at
        looks = fruitless = 0
        known = answers.times[-1]
        denied = answers.denied
        while answers.next <= now and not self.window.has_ended(answers.next):
            looks = looks + 1
            fruitless = fruitless + 1
            too_many = fruitless > _LOOKS or looks > _LOOKS_IN_ALL
            if self._look(now.replace(microsecond=0) if too_many else answers.next, now):
                fruitless = 0
        # If an old answer has changed, today's data says nothing about the past. Only the latest time counts.
        overdue = slice(bisect_right(answers.times, known), -1)
        if answers.times[overdue] and denied and self.ask(*denied).due:
            del answers.times[overdue]
        times = answers.times[bisect_right(answers.times, moment) : bisect_right(answers.times, now)]
        return [due for due in times if due in self.window]

    def look(self, last: datetime) -> datetime | None:
        """Return the nominal time after `last` if it is known, or else when to ask again. None at the end."""
        last = self._not_before_start(last)
        answers = self._since(last)
        known = answers.times[bisect_right(answers.times, last) :]
        following = known[0] if known else answers.next
        return None if self.window.has_ended(following) else following

    def not_due_at(self, last: datetime) -> datetime | None:
        """Return up to which moment the schedule has said that it was not due after its run at `last`."""
        answers = self._answers
        return answers.not_due_at if answers.times[-1:] == [self._not_before_start(last)] else None

    @property
    def denied(self) -> tuple[datetime, datetime] | None:
        """The latest question to which the schedule has answered "not due", after reading its clock."""
        return self._answers.denied

    def resume(
        self, last: datetime, not_due_at: datetime | None, denied: tuple[datetime, datetime] | None = None
    ) -> None:
        """Continue from another beat's `not_due_at`, unless this beat has got further."""
        answers = self._since(self._not_before_start(last))
        answers.denied = answers.denied or denied
        if not_due_at and not_due_at >= answers.next:
            answers.next = answers.not_due_at = not_due_at

    def period(self, nominal: datetime) -> timedelta | None:
        """Return the time from `nominal` to the next nominal time, or to the next question if timeless."""
        answers = self._answers
        position = bisect_right(answers.times, nominal)
        if position < len(answers.times):
            return answers.times[position] - nominal
        if answers.timeless and answers.times[-1:] == [nominal]:
            return answers.next - nominal
        if nominal not in answers.following:
            answers.following = {nominal: next(self.after(nominal, _LOOKS_AHEAD), None)}
        following = answers.following[nominal]
        return following - nominal if following else None

    def _not_before_start(self, last: datetime) -> datetime:
        """Return `last`, or the last whole second before the start date if that is later."""
        start = self.window.start
        return (start - _MICROSECOND).replace(microsecond=0) if start and start > last else last

    def _since(self, nominal: datetime) -> _Answers:
        answers = self._answers
        position = bisect_left(answers.times, nominal)
        if answers.times[position : position + 1] != [nominal]:
            # Another beat found this nominal time, so the search continues from there.
            answers.times = [nominal]
            answers.next = nominal
            answers.timeless = False
            answers.not_due_at = None
        return answers

    def _look(self, at: datetime, now: datetime) -> bool:
        """Ask whether the schedule was due at `at`. Return True if that is a new nominal time."""
        answers = self._answers
        last = answers.times[-1]
        answer = self.ask(last, at)
        timeless = answer.timeless or (answer.due and at == answers.not_due_at)
        if timeless:
            at = max(at, now.replace(microsecond=0))
        due = answer.due and at > last
        if due:
            answers.times.append(at)
            if len(answers.times) > 2 * _REMEMBERED:
                del answers.times[:-_REMEMBERED]
        # If it is due again within the second of the last run, ask again in the next second.
        answers.next = at + _SECOND if timeless and answer.due and not due else _following(at, answer)
        answers.timeless = timeless
        answers.not_due_at = None if timeless or answer.due else at
        if answers.not_due_at and at > last:
            answers.denied = last, at
        return due


def _following(at: datetime, answer: PollAnswer) -> datetime:
    moment = at + max(timedelta(seconds=answer.wait), _SECOND)
    # Round up, because two hosts may compute the sun's times a fraction of a second apart.
    return (moment + (_SECOND - _MICROSECOND)).replace(microsecond=0)
