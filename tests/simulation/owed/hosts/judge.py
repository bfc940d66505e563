"""Compare what a job has done with what was owed, and with what jobguard has said. Each rule is a method."""

import re
from collections.abc import Iterator
from datetime import datetime
from itertools import combinations, pairwise
from math import inf

from tests.simulation.owed.hosts.application import JOB
from tests.simulation.owed.hosts.excuses import Excuse
from tests.simulation.owed.hosts.reminder import SENT_AT
from tests.simulation.owed.hosts.script import PERIOD, PIECES, REPORT_AT, Script
from tests.simulation.owed.ledger import AGAIN, Call, Ledger, Said, Span, due_of

# Undone work is reported within the first time, and a lease's end is dealt with within the second.
_REPORTED_S, _SETTLES_S = 150, 30
# A call that comes this long before a planned time belongs to that run.
_EARLY_S = 30
# An alarm follows its problem within this time: three rounds of its sender, and two jumps of the calendar.
_ALARM_S = 135


class Judge:
    def __init__(self, script: Script, ledger: Ledger, dues: list[int], reminder_verdicts: list[str]) -> None:
        self._reminder_verdicts = reminder_verdicts
        self._script, self._ledger, self._calls = script, ledger, ledger.calls
        self.excuses: set[Excuse] = set()
        self._dues = [due for due in dues if not self._excused(SAME_PERIOD=self._has_had_its_run(due))]

    def breaks(self) -> Iterator[str]:
        rules = (
            self.once,
            self.alone,
            self.work_is_done,
            self.true_ran,
            self.reported,
            self.quiet,
            self.advice,
            self.has_verdict,
            self.alarm_comes,
            self.true_recovery,
            self.calm_deploys,
            self.one_alarm,
            self.report_adds_up,
            self.one_off,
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
                RESTORED=self._restored(since - 1, self._servers_back(last) + 2 * _SETTLES_S),
                EDITED=is_unstarted and self._edited(due - 2, due + 1),
            ):
                yield f"the work of {due}, which is owed since {since:.0f}, was not done"

    def true_ran(self) -> Iterator[str]:
        for run in self._ledger.listed:
            done = {each.piece for each in self._calls if each.due == run.due and each.how == "done"}
            if run.shown_as == "ran" and len(done) < PIECES:
                yield f"{run} has done only the pieces {done}"

    def reported(self) -> Iterator[str]:
        """While the latest planned run is undone, the job has a problem."""
        for look in self._ledger.looks:
            if look.kind != "trouble" and (due := self._due_to_report(look.at)) is not None:
                yield f"at {look.at:.0f} all is well, and the work of {due} is undone"

    def quiet(self) -> Iterator[str]:
        """A job has no problem and no alarm unless some work has gone wrong since its last success."""
        troubles = [look for look in self._ledger.looks if look.kind == "trouble"]
        for look in (*troubles, *self._alarms()):
            since = self._success_before(look.at - _SETTLES_S)
            calls = self._between(since, look.at)
            begun = {each.due for each in self._calls if each.began < each.due + _SETTLES_S}
            is_left = "to abandon the run" in look.text or "[replaced] Its process was shut down" in look.text
            is_missed = any(since < due < look.at and due not in begun for due in self._dues)
            if not (is_missed or any(each.how == "failed" for each in calls)) and not self._excused(
                NO_STANDBY=any(map(self._may_be_lost, calls)),
                UNSAVED=any(map(self._has_no_checkpoint, calls)),
                IN_DOUBT=self._restored(since, look.at),
                NO_SUCCESSOR=is_left and self._was_down_for_long(look.at),
                # Only the sender of alarms reaches the store in a hang, and it sees the hosts' leases end.
                CUT_OFF=look.kind == "failure" and self._ledger.meets(look.at - _SETTLES_S, look.at, "hang"),
            ):
                yield f"at {look.at:.0f}: {look.text!r}"

    def advice(self) -> Iterator[str]:
        """A command that jobguard advises works, and repeats no work that is done."""
        for refused in self._ledger.refused_advice:
            yield f"{refused.kind} was refused: {refused.text}"
        for said in (*self._ledger.looks, *self._ledger.mails):
            for _, stamp in AGAIN.findall(said.text):
                due = due_of(datetime.fromisoformat(stamp))
                is_done = self._ledger.meets(-inf, said.at - _SETTLES_S, f"return of {due:.0f}")
                if is_done and not self._excused(
                    STOPPED=self._asked(due - _EARLY_S, said.at, "stop", "repeat"),
                    IN_DOUBT=self._restored(due, said.at),
                ):
                    yield f"the work of {due} is done, but at {said.at:.0f}: {said.text!r}"

    def has_verdict(self) -> Iterator[str]:
        """Each planned time of APScheduler's job is listed, once no process can start it any more."""
        ledger = self._ledger
        listed = {run.due for run in ledger.listed}
        wait_s = _REPORTED_S + (self._script.grace or PERIOD)
        for due in self._dues if self._script.starter == "apscheduler" else ():
            if (
                due not in listed
                and due + wait_s < ledger.end
                and not self._excused(
                    PAUSED=ledger.meets(due - 1, due + 1, "pause"),
                    EDITED=self._edited(due - PERIOD, due + wait_s),
                    RESTORED=self._restored(due, inf) and self._edited(-inf, inf),
                )
            ):
                yield f"the run of {due} has no verdict"

    def alarm_comes(self) -> Iterator[str]:
        """While the latest planned run stays undone, an alarm has come, and no all-clear since."""
        for look in self._ledger.looks:
            due = self._due_to_report(look.at)
            if due is None or due != self._due_to_report(look.at - _ALARM_S) or self._has_open_alarm(look.at):
                continue
            own = [call for call in self._between(-inf, look.at) if call.due == due]
            is_by_deploy = not own or own[-1].how == "done" or self._is_shut_down(own[-1])
            has_gone_wrong_before = any(
                call.how in ("failed", "killed")
                for call in self._between(-inf, self._success_before(look.at))
            )
            if not self._excused(
                NEWER_RUN=is_by_deploy and self._is_frequent_in_apscheduler(),
                ROUTINE=own and not is_by_deploy and has_gone_wrong_before,
                # The restore has brought back an alarm's absence, or taken its record.
                RESTORED=self._restored(look.at - _ALARM_S, look.at),
            ):
                yield f"at {look.at:.0f} no alarm is open, and the work of {due} is undone"

    def true_recovery(self) -> Iterator[str]:
        """No "Recovered" comes unless the job's function has returned since the alarm."""
        for mail in self._ledger.mails:
            alarms = [alarm.at for alarm in self._alarms() if alarm.at < mail.at]
            if "Recovered: " not in mail.text or not alarms:
                continue
            returns = [span for span in self._ledger.spans if span.what.startswith("return of")]
            if not any(min(alarms) - _SETTLES_S < self._store_back(span.since) < mail.at for span in returns):
                yield f"at {mail.at:.0f}: {mail.text!r}"
            elif (due := self._due_to_report(mail.at)) is not None:
                yield f"the work of {due} is undone, but at {mail.at:.0f}: {mail.text!r}"

    def calm_deploys(self) -> Iterator[str]:
        """Short, orderly deploys raise no alarm for a job that is due again soon."""
        for alarm in self._alarms() if self._is_frequent_in_apscheduler() else ():
            calls = self._between(-inf, alarm.at)
            has_gone_wrong = any(
                call.how != "done" and call.ended < alarm.at and not self._is_shut_down(call)
                for call in calls
            )
            # A run that no process may have started yet is late after two minutes.
            is_late = " is late" in alarm.text and (
                self._script.grace != 1 or self._was_down_for_long(alarm.at)
            )
            is_waiting = "No process has taken it up" in alarm.text and self._was_down_for_long(alarm.at)
            has_other_cause = self._ledger.meets(-inf, alarm.at, "hang", "restore")
            if not (has_gone_wrong or is_late or is_waiting or has_other_cause):
                yield f"at {alarm.at:.0f}: {alarm.text!r}"

    def one_alarm(self) -> Iterator[str]:
        """The loss of a run raises one alarm, also if the run is repeated or gets its verdict later."""
        losses = [alarm for alarm in self._alarms() if "was lost" in alarm.text.splitlines()[0]]
        for first, second in pairwise(losses):
            is_new_loss = self._ended(first.at - _SETTLES_S, second.at, "killed")
            is_new_run = self._asked(first.at, second.at - _REPORTED_S / 2, "repeat")
            if not (
                is_new_loss
                or is_new_run
                or self._excused(
                    CUT_OFF=any(first.at < hang.since < second.at for hang in self._hangs()),
                    RESTORED=self._restored(first.at, second.at),
                )
            ):
                yield f"at {second.at:.0f}, after the alarm of {first.at:.0f}: {second.text!r}"

    def report_adds_up(self) -> Iterator[str]:
        """The daily report counts each run that was lost or missed, and that no repeat has made up for."""
        text = next((mail.text for mail in self._ledger.mails if "Daily report" in mail.text), "")
        counts = re.search(r"(\d+) of (\d+) runs? succeeded", text)
        reported = int(counts[2]) - int(counts[1]) if counts else 0
        # Such a run has its verdict at the latest when the job's next run begins.
        settled = max((call.due for call in self._calls if call.began < REPORT_AT - _ALARM_S), default=0)
        undone = {run.due for run in self._ledger.listed if run.shown_as in ("lost", "missed", "failed")}
        undone = {due for due in undone if due < settled and self._done_at(due) == inf}
        if reported < len(undone) and not self._excused(RESTORED=self._restored(REPORT_AT - PERIOD, inf)):
            yield f"{sorted(undone)} are undone, but the report says {text!r}"

    def one_off(self) -> Iterator[str]:
        """A stored one-off job runs once or is missed, and has one verdict that says which."""
        due = self._script.reminder
        if due is None or self._script.starter != "apscheduler":
            return
        verdicts = self._reminder_verdicts
        if (len(SENT_AT), verdicts) in ((1, ["ran"]), (0, ["missed"])):
            return
        is_unknown = not (SENT_AT or verdicts)
        recorded_by = max(due + _REPORTED_S, self._servers_back(due) + _SETTLES_S)
        if not self._excused(
            ENDS_SOON=is_unknown and self._ledger.meets(due - 1, recorded_by, "server ends"),
            IN_DOUBT=len(SENT_AT) <= 1 and self._ledger.meets(due, recorded_by, "restore"),
        ):
            yield f"the reminder of {due} was sent at {SENT_AT}, and is listed as {verdicts}"

    # --- facts ---

    def _due_to_report(self, at: float) -> float | None:
        """Return the latest planned time, if its work has been undone for long enough to be reported."""
        ledger = self._ledger
        begun = [call for call in self._calls if call.began < at]
        due = max([*(due for due in self._dues if due < at), *(call.due for call in begun)], default=inf)
        is_early = at - due < _REPORTED_S or self._between(at - _REPORTED_S, at)
        if is_early or self._done_at(due) < at:
            return None
        own = [call for call in begun if call.due == due]
        failures = (call.ended for call in own if call.how == "failed")
        # A restore erases the failures since its backup.
        restores = [span for span in ledger.spans if span.what == "restore" and span.until < at]
        kept = (end for end in failures if not any(span.since < end < span.until for span in restores))
        failed_at = min(kept, default=at)
        is_continued = self._script.starter == "apscheduler" and self._script.resumable
        is_excused = self._excused(
            PAUSED=ledger.meets(due - 1, due + 1, "pause") or ledger.meets(at - 1, at, "pause"),
            NEXT_LOOK=own and is_continued and ledger.meets(at - 6, at, "pause"),
            OVERLAP=not own and self._between(due - _SETTLES_S, due + _SETTLES_S),
            STOPPED=self._asked(due - _EARLY_S, failed_at, "stop"),
            # A claim in the backup looks alive until its lease ends.
            IN_DOUBT=self._restored(at - _SETTLES_S, at),
            REMOVED=ledger.meets(self._success_before(at), at, "removed"),
            EDITED=not own and self._edited(due - 2, due + 1),
        )
        return None if is_excused else due

    def _has_had_its_run(self, due: int) -> bool:
        """Whether an interval has left out a run, because that period had one before it got its start."""
        is_interval = (self._script.starter, self._script.trigger) == ("apscheduler", "interval")
        known = {run.due for run in self._ledger.listed} | {call.due for call in self._calls}
        return is_interval and due not in known and due - due % PERIOD in known

    def _alarms(self) -> list[Said]:
        return [mail for mail in self._ledger.mails if mail.kind == "failure" and JOB in mail.text]

    def _has_open_alarm(self, at: float) -> bool:
        kinds = [mail.kind for mail in self._ledger.mails if mail.at < at and mail.kind != "info"]
        return kinds[-1:] == ["failure"] or kinds.count("failure") > kinds.count("success")

    def _is_frequent_in_apscheduler(self) -> bool:
        return self._script.starter == "apscheduler" and not self._script.is_rare

    def _is_shut_down(self, call: Call) -> bool:
        return call.how == "killed" and self._ledger.meets(call.ended - 0.1, call.ended + 0.1, "shutdown")

    def _was_down_for_long(self, at: float) -> bool:
        """Whether no server was up for most of two minutes, shortly before this time."""
        outages = [span for span in self._ledger.spans if span.what == "down" and span.until > at - PERIOD]
        return sum(min(span.until, at) - span.since for span in outages if span.since < at) > 100

    def _servers_back(self, at: float) -> float:
        """Return when servers were up again, if they were down at this time."""
        outages = sorted((span.since, span.until) for span in self._ledger.spans if span.what == "down")
        for since, until in outages:
            if since - 1 < at < until:
                at = until
        return at

    def _store_back(self, at: float) -> float:
        """Return when hosts could record what happened at this time."""
        return next((hang.until for hang in self._hangs() if hang.since < at < hang.until), at)

    def _hangs(self) -> list[Span]:
        return [span for span in self._ledger.spans if span.what == "hang"]

    def _edited(self, since: float, until: float) -> bool:
        return any(since < at < until for at, _ in self._ledger.moves[1:])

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

    def _asked(self, since: float, until: float, *acts: str) -> bool:
        return any(each.act in acts and since < each.at < until for each in self._ledger.asks)

    def _restored(self, since: float, until: float) -> bool:
        return any(each.what == "restore" and since < each.until < until for each in self._ledger.spans)
