"""What happens to the beats in each scene, and what must follow from it."""

import time
from collections import Counter
from collections.abc import Callable
from datetime import datetime
from functools import partial
from unittest import mock

from celery.schedules import crontab

from jobguard.celery.beat.leader_store import Stale
from jobguard.celery.beat.plan import planner
from jobguard.celery.beat.schedule.definitions import Definitions, Installation
from jobguard.celery.beat.term import Term
from jobguard.observe.problems import Kind
from jobguard_store.errors import TooManyRequests
from jobguard_store.machine.commands import Command, ExpireLease
from jobguard_store.node.answers import Answer
from tests.simulation.beat_faults import outside
from tests.simulation.beat_faults.outside import BROKEN, REFUSED
from tests.simulation.beat_faults.stage import Stage
from tests.simulation.beat_faults.table import ALL, CASES, EXIT_CODES, JOBS, Call, How, Row
from tests.simulation.fleet import store
from tests.simulation.fleet.records import KEYS

_FAULT_S, _RECOVERY_S = 75.0, 45.0


def expect(found: object, wanted: object) -> None:
    assert found == wanted, f"{found!r}, and not {wanted!r}"


def expect_health(stage: Stage, **states: str) -> None:
    found = {beat: stage.health(beat) for beat in states}
    expect({beat: each.state for beat, each in found.items()}, states)
    expect([each.exit_code for each in found.values()], [EXIT_CODES[each] for each in states.values()])


def expect_all_well(stage: Stage) -> None:
    expect(stage.problems(), {})
    expect_health(stage, **dict.fromkeys(stage.hosts, "follower") | {stage.terms()[-1]: "leader"})
    expect(sorted(stage.candidates()), sorted(stage.hosts))
    expect(stage.lately(), ALL)
    expect(max(stage.starts.values()), 1)


def case(row: Row, how: How, stage: Stage) -> None:
    """Play a row of the table, and then end its fault."""
    stage.start("ab", row.call)
    stage.fail(row.call, how, row.faulty)
    stage.wait(_FAULT_S)
    problems = stage.problems()
    expect(stage.terms(), row.terms)
    expect([*problems], [row.status] if row.status else [])
    expect_health(stage, a=row.health_of_a, b=row.health_of_b)
    expect(stage.lately(), row.goes_on)
    expect(len(stage.alarms), row.alarms)
    expect([stage.logged(beat, "healthy again") for beat in "ab"], [0, 0])
    if how is not How.HANGS:
        _expect_cause(stage, row, BROKEN if how is How.RAISES else REFUSED)
    if row.call is Call.SCHEDULE:
        expect(problems[Kind.NOT_SENT].jobs, ["sync"])

    stage.repair()
    stage.wait(_RECOVERY_S)
    expect_all_well(stage)
    expect(stage.terms()[:-1], row.terms[:-1])  # only a vacant lead is taken
    expect([each.kind == "success" for each in stage.alarms], [False, True] * row.alarms)


def _expect_cause(stage: Stage, row: Row, cause: str) -> None:
    said = [each.summary for each in map(stage.health, "ab") if each.exit_code]
    if row.call is not Call.STORE:  # there, a beat cannot leave a reason
        said += [each.text for each in stage.problems().values()]
    expect([text for text in said if cause not in text], [])


# --- the lead ---


def only_the_third_beat_reaches_the_broker(stage: Stage) -> None:
    stage.start("abc")
    stage.fail(Call.BROKER, How.RAISES, "ab")
    stage.wait(40)
    expect(stage.terms(), "abc")  # the lead passes along the queue
    expect((stage.problems(), stage.lately(), stage.alarms), ({}, ALL, []))
    expect_health(stage, a="no broker", b="no broker", c="leader")


def a_beat_whose_database_is_back_takes_over_again(stage: Stage) -> None:
    """It made no offer, as if only a leader could find out whether it can read its table."""
    stage.start("ab", Call.DATABASE)
    stage.fail(Call.DATABASE, How.HANGS, "a")
    stage.wait(40)
    assert Kind.UNFIT_STANDBY in stage.advice()
    stage.repair()
    stage.wait(20)
    assert Kind.UNFIT_STANDBY not in stage.advice()
    stage.fail(Call.DATABASE, How.REFUSES, "b")
    stage.wait(30)
    expect((stage.terms(), stage.problems()), ("aba", {}))
    assert REFUSED in stage.advice()[Kind.UNFIT_STANDBY].text
    expect_health(stage, a="leader", b="no schedule")


def a_refused_login_shows_in_a_single_job(stage: Stage) -> None:
    """It looked like a fault of that job's message, as long as no other job was due."""
    yearly = {"task": "work", "schedule": crontab(0, 0, day_of_month=1, month_of_year=1)}
    stage.start("ab", beat_schedule={"mail": {"task": "work", "schedule": 10}, "sync": yearly})
    stage.fail(Call.BROKER, How.REFUSES, "a")
    stage.wait(35)
    expect((stage.terms(), stage.problems(), stage.lately()), ("ab", {}, {"mail", "heartbeat"}))
    expect_health(stage, a="no broker", b="leader")


def a_beat_is_no_candidate_while_its_tick_hangs(stage: Stage) -> None:
    stage.start("a")
    stage.fail(Call.BROKER, How.HANGS, "a")
    stage.wait(28)
    expect(stage.candidates(), "a")
    stage.wait(22)
    expect((stage.terms(), [*stage.problems()]), ("a-", [Kind.NO_LEADER]))
    expect(stage.logged("a", "has not finished a tick for 30 s"), 1)
    expect_health(stage, a="stalled")
    stage.repair()
    stage.wait(25)
    expect_all_well(stage)


def a_new_leader_may_take_long_to_read_many_jobs(stage: Stage) -> None:
    """It resigned after 30 s, and so did each successor. Each job here stands for a thousand."""
    reconcile = Definitions.reconcile

    def slowly(definitions: Definitions, name: str, now: datetime) -> Installation | None:
        time.sleep(25)
        return reconcile(definitions, name, now)

    stage.start("ab")
    with mock.patch.object(Definitions, "reconcile", slowly), mock.patch.object(planner, "_TICK", 1):
        stage.kill("a")
        stage.wait(45)
        expect((stage.terms(), stage.lately()), ("ab", set()))
        expect_health(stage, b="leader")
        stage.wait(75)
    expect(stage.terms(), "ab")
    expect_all_well(stage)


def only_finished_ticks_count(stage: Stage) -> None:
    """A bug fails each tick of both beats. Each leads once, and the heartbeat is silent."""
    stage.start("ab")
    with mock.patch.object(Term, "step", side_effect=ZeroDivisionError(BROKEN)):
        stage.wait(200)
        expect((stage.terms(), stage.lately()), ("ab", set()))
        expect(
            [(kind, BROKEN in each.text) for kind, each in stage.problems().items()],
            [(Kind.CANNOT_PLAN, True)],
        )
        expect_health(stage, a="follower", b="failing")
        expect([stage.logged(beat, "this tick of the scheduler failed") for beat in "ab"], [1, 1])
    stage.wait(25)
    expect_all_well(stage)


def a_beat_starts_while_its_questions_to_the_workers_hang(stage: Stage) -> None:
    stage.fail(Call.WORKERS, How.HANGS, "ab")
    stage.start("ab")
    stage.wait(15)
    expect_all_well(stage)
    stage.kill(stage.terms())
    stage.wait(25)
    expect((len(stage.terms()), stage.problems(), stage.lately()), (2, {}, ALL))
    expect_health(stage, **{stage.terms()[-1]: "leader"})


# --- the clock and the store ---


def a_wrong_clock_is_logged_once(stage: Stage) -> None:
    """The offset is known to a second, so it differs from one look to the next."""
    stage.start("ab")
    stage.hosts["a"].clock_ahead_s = 3600.5
    stage.wait(50)
    expect((stage.terms(), stage.candidates(), stage.problems()), ("ab", "b", {}))
    expect_health(stage, a="wrong clock", b="leader")
    expect(stage.logged("a", "ahead of the store's"), 1)
    expect([due for _, due in stage.starts if due > stage.now()], [])
    stage.hosts["a"].clock_ahead_s = 0.0
    stage.wait(10)
    expect_all_well(stage)


def a_missing_store_is_logged_once(stage: Stage) -> None:
    stage.fail(Call.STORE, How.RAISES, "a")
    stage.start("a")
    stage.wait(40)
    expect(stage.logged("a", "cannot stand for election"), 1)
    expect(stage.logged("a", "start the store, or ask `jobguard doctor`"), 1)
    expect_health(stage, a="no quorum")
    stage.repair()
    stage.wait(20)
    expect_all_well(stage)


def a_store_that_only_reads_is_one_outage(stage: Stage) -> None:
    stage.start("a")
    propose = stage.store.propose

    async def refuse_clients(command: Command) -> Answer:
        if not isinstance(command, ExpireLease):
            raise TooManyRequests
        return await propose(command)

    with mock.patch.object(stage.store, "propose", refuse_clients):
        stage.wait(150)
        expect([alarm.kind for alarm in stage.alarms], ["failure"])
        expect(stage.logged("a", "the store is reachable again"), 0)
    stage.wait(_RECOVERY_S)
    expect([alarm.kind for alarm in stage.alarms if not alarm.is_report], ["failure", "success"])
    expect_all_well(stage)


def a_former_leader_sends_without_the_store_only_until_that_answers(stage: Stage) -> None:
    stage.start("ab", jobguard_jobs={"mail": {"no_quorum": "run-unguarded"}})
    stage.fail(Call.STORE, How.RAISES, "a")
    stage.wait(30)
    expect(stage.terms(), "ab")
    assert stage.logged("a", "Sending due task mail") > 2
    stage.repair()
    stage.wait(3)
    sent = stage.logged("a", "Sending due task")
    stage.wait(25)
    expect(stage.logged("a", "Sending due task"), sent)
    expect_all_well(stage)


def runs_that_were_sent_without_the_store_are_planned_by_a_new_beat(stage: Stage) -> None:
    """The scheduler had counted them, so they looked like runs from a time when jobguard was off."""
    stage.start("a", Call.SCHEDULER, jobguard_jobs={"mail": {"no_quorum": "run-unguarded"}})
    stage.fail(Call.STORE, How.RAISES, "a")
    stage.wait(10)
    expect(stage.logged("a", "is sent without the store"), 1)
    stage.kill("a")
    stage.repair()
    stage.start_beat("b")
    stage.wait(25)
    expect(sorted(due.second for job, due in stage.starts if job == "mail"), [10, 20, 30, 40, 50])
    expect_all_well(stage)


def a_leader_that_loses_the_store_while_it_reads_the_schedule_again_still_sends(stage: Stage) -> None:
    """It had dropped its plan in order to read it again, and so sent nothing during the whole outage."""
    stage.start("a", jobguard_jobs={"mail": {"no_quorum": "run-unguarded"}})

    def cut_off(*_: object) -> None:
        stage.fail(Call.STORE, How.RAISES, "a")
        raise Stale("the schedule")

    with mock.patch.object(Term, "report", cut_off):
        stage.wait(2)
    stage.wait(35)
    assert stage.logged("a", "is sent without the store") >= 3
    stage.repair()
    stage.wait(25)
    expect_all_well(stage)


def a_request_for_a_successor_from_newer_code_stops_nothing(stage: Stage) -> None:
    stage.start("ab")
    stage.put(KEYS.unfit(), b'{"v":1,"leader":1,"error":"?","obstacle":"newer"}')
    stage.kill("a")
    stage.wait(30)
    expect((stage.logged("b", "this tick of the scheduler failed"), stage.lately()), (0, ALL))
    expect_health(stage, b="leader")


def a_follower_forgets_an_outage(stage: Stage) -> None:
    """The outage ends the term of a before that has begun. `health` must not repeat it while a follows."""
    stage.start("ba")
    step = Term.step

    def cut_off(*args: object, **kwargs: object) -> float:
        stage.fail(Call.STORE, How.RAISES, "a")
        return step(*args, **kwargs)  # type: ignore[arg-type]

    stage.beats["b"].stopped_until = stage.kernel.now + 10
    with mock.patch.object(Term, "step", cut_off):
        stage.wait(9)
    stage.wait(20)
    expect(stage.terms(), "bab")
    expect_health(stage, a="no quorum", b="leader")
    stage.repair()
    stage.wait(5)
    expect_all_well(stage)


def two_stores_behind_the_endpoints_need_a_restart(stage: Stage) -> None:
    stage.start("ab", jobguard_endpoints=[store.URL, "http://second.example:2379"])
    outside.other_stores["a"] = store.Network(store.Store(stage.kernel, cluster_id=7002))
    stage.wait(40)
    expect((stage.terms(), stage.problems(), stage.lately() >= JOBS), ("ab", {}, True))
    expect_health(stage, a="two stores", b="leader")


def an_idle_minute(stage: Stage) -> None:
    """In PostgreSQL each renewal takes a transaction id, and a read that was made before is a small poll."""
    daily = {f"job {n}": {"task": "work", "schedule": crontab(minute=n, hour=12)} for n in range(25)}
    stage.start("a", beat_schedule=daily, jobguard_heartbeat=None)
    with mock.patch.object(stage.store, "handle", wraps=stage.store.handle) as handle:
        stage.wait(90)
        earlier, writes = {each.args for each in handle.call_args_list}, stage.store.transactions
        handle.reset_mock()
        stage.wait(60)
    requests = [each.args for each in handle.call_args_list]
    paths = Counter(path.rpartition("/")[2] for path, _ in requests)
    expect(stage.store.transactions - writes, 0)
    expect({each for each in requests if each not in earlier}, set())
    assert paths["keepalive"] <= 69, paths
    assert paths["timetolive"] <= 12, paths
    assert paths["range"] + paths["txn"] <= 320, paths
    expect(stage.problems(), {})


SCENES: dict[str, Callable[[Stage], None]] = {
    **{name: partial(case, *each) for name, each in CASES.items()},
    **{
        each.__name__: each
        for each in (
            only_the_third_beat_reaches_the_broker,
            a_beat_whose_database_is_back_takes_over_again,
            a_refused_login_shows_in_a_single_job,
            a_beat_is_no_candidate_while_its_tick_hangs,
            a_new_leader_may_take_long_to_read_many_jobs,
            only_finished_ticks_count,
            a_beat_starts_while_its_questions_to_the_workers_hang,
            a_wrong_clock_is_logged_once,
            a_missing_store_is_logged_once,
            a_store_that_only_reads_is_one_outage,
            a_former_leader_sends_without_the_store_only_until_that_answers,
            runs_that_were_sent_without_the_store_are_planned_by_a_new_beat,
            a_leader_that_loses_the_store_while_it_reads_the_schedule_again_still_sends,
            a_request_for_a_successor_from_newer_code_stops_nothing,
            a_follower_forgets_an_outage,
            two_stores_behind_the_endpoints_need_a_restart,
            an_idle_minute,
        )
    },
}
