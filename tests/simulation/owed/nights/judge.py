"""The rules for jobs that follow each other.

Invariant: a call's night follows from how the script has placed its job, and not from jobguard's matching.
"""

from collections import Counter
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from math import inf

from tests.simulation.owed.ledger import Call, Ledger, Said
from tests.simulation.owed.nights.script import Script, begin_of, night_of

Looks = Sequence[tuple[Said, Set[tuple[str, int]]]]


@dataclass(frozen=True)
class _Nights:
    script: Script
    ledger: Ledger
    looks: Looks

    def calls(self, job: str, night: int) -> list[Call]:
        """A triggered run has a time of its own, and belongs to no night."""
        return [
            call for call in self.ledger.calls if (call.job, call.due) == (job, self.script.due(job, night))
        ]

    def done_at(self, job: str, night: int) -> float:
        """Return when all pieces of a night's work had been done."""
        done = [call for call in self.calls(job, night) if call.how == "done"]
        pieces = (1, 2) if job == self.script.with_subtasks else (0,)
        return max(min((call.ended for call in done if call.piece == piece), default=inf) for piece in pieces)

    def ready_at(self, job: str, night: int) -> float:
        by_leaders = max(self.done_at(leader, night) for leader in self.script.leaders[job])
        return min([by_leaders, *self.asked(f"proceed {job}", night)])

    def asked(self, act: str, night: int) -> list[float]:
        return [ask.at for ask in self.ledger.asks if ask.act == act and night_of(ask.due) == night]

    def of_followers(self, until: float = inf) -> Iterator[tuple[str, int]]:
        nights = (night for night in range(self.script.nights) if begin_of(night) < until)
        return ((job, night) for night in nights for job, after in self.script.leaders.items() if after)


def judge(script: Script, ledger: Ledger, looks: Looks) -> Iterator[str]:
    nights = _Nights(script, ledger, looks)
    for rule in (in_order, once, continues, not_forgotten, one_alarm, true_advice, quiet_in_migration):
        yield from (f"{rule.__name__}: {text}" for text in rule(nights))


def in_order(nights: _Nights) -> Iterator[str]:
    """No follower starts before its night's work is done, unless a person has let it."""
    for job, night in nights.of_followers():
        for call in nights.calls(job, night):
            if call.began < nights.ready_at(job, night):
                yield f"{call} began at {call.began:.0f}"


def once(nights: _Nights) -> Iterator[str]:
    """A night's task starts once, and once more for each repeat that the team has asked for."""
    starts = Counter((call.job, call.due) for call in nights.ledger.calls if call.piece == 0)
    for (job, due), count in starts.items():
        if count > 1 + sum(ask.act == f"repeat {job}" and ask.due == due for ask in nights.ledger.asks):
            yield f"{job} {due} started {count} times"


def continues(nights: _Nights) -> Iterator[str]:
    """A follower starts once its night's work is done. Only a pause, or a report that is lost, excuses it."""
    ledger = nights.ledger
    for look, _ in nights.looks:
        for job, night in nights.of_followers(look.at):
            if nights.ready_at(job, night) > look.at or nights.calls(job, night):
                continue
            is_in_doubt = look.kind != "well" and ledger.meets(begin_of(night), look.at, "kill", "no store")
            # Two runs may each have done one piece. Then no run of the leader has succeeded.
            failures = nights.calls(nights.script.with_subtasks, night) if nights.script.with_subtasks else ()
            is_patched = look.kind != "well" and sum(call.how == "failed" for call in failures) > 1
            if not (is_in_doubt or is_patched or ledger.meets(begin_of(night), look.at, f"pause {job}")):
                yield f"{job} of night {night} has not started by {look.at:.0f}"


def not_forgotten(nights: _Nights) -> Iterator[str]:
    """A follower that has no verdict after two hours makes `status` fail, and an alarm has named it."""
    for look, ended in nights.looks:
        for job, night in nights.of_followers(look.at):
            if (job, night) in ended:
                continue
            alarms = (mail for mail in nights.ledger.mails if mail.kind == "failure" and mail.at <= look.at)
            if look.kind == "well" or not any(job in mail.text for mail in alarms):
                yield f"{job} of night {night} waits in silence at {look.at:.0f}"


def one_alarm(nights: _Nights) -> Iterator[str]:
    """In the first night, billing's failure raises no alarm about its followers."""
    failed = [call for call in nights.calls("billing", 0) if call.how == "failed"]
    later = [call for call in nights.ledger.calls if call.job == "billing" and call.how == "done"]
    if failed and not any(failed[0].began < call.began < begin_of(1) for call in later):
        for mail in nights.ledger.mails:
            if mail.kind == "failure" and mail.at < begin_of(1) and "without billing" in mail.text:
                yield mail.text


def true_advice(nights: _Nights) -> Iterator[str]:
    """`status` never advises the repeat of a job's only run for a night if that has done the work."""
    for job in nights.script.leaders:
        for night in range(nights.script.nights):
            calls = nights.calls(job, night)
            is_clean = all(call.how in ("done", "sent") for call in calls)
            for at in nights.asked(f"advice {job}", night):
                if (
                    is_clean
                    and nights.done_at(job, night) < at - 5
                    and not nights.ledger.meets(0, at, "kill")
                ):
                    yield f"a repeat of {job} for night {night} was advised at {at:.0f}"


def quiet_in_migration(nights: _Nights) -> Iterator[str]:
    """No follower starts in a hold that has reached its standstill."""
    for call in nights.ledger.calls:
        if call.piece == 0 and nights.ledger.meets(call.began, call.began + 0.001, "migration"):
            yield str(call)
