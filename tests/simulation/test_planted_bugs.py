"""The simulation finds mistakes: it catches each core and node in `bugs`, which all break one rule.

The list says how many histories that may take, with a margin of about three. If most histories would never
come near a mistake, the list also names a kind of trouble. Some mistakes need five coincidences, and are left
to the scenarios that arrange them.
"""

import inspect
import traceback
from dataclasses import replace
from pathlib import Path

import pytest

from jobguard_store.raft.core import DataGone, Raft
from jobguard_store.raft.leader import Limits
from tests.simulation import bugs
from tests.simulation.invariants import Broken
from tests.simulation.node import Node
from tests.simulation.temper import Temper
from tests.simulation.world import World
from tests.store.raft.scenario_files import SCENARIOS, play

CALM = Temper(
    voters=3,
    election_ticks=2,
    limits=Limits(),
    crash_rate=0.0,
    leader_crash_max=0,
    duplicate_rate=0.0,
    late_rate=0.0,
    hint_rate=0.0,
    chaos_pause=60,
)
ANY = None
PAUSED = replace(CALM, election_ticks=10, client_pause=10)  # a leader is paused while the next one leads
SHORT_REIGNS = replace(CALM, limits=Limits(append_entries=1, in_flight=1), leader_crash_max=30)
SPLIT_VOTES = replace(CALM, voters=5, election_ticks=3, crash_rate=0.01, late_rate=0.1)
OVERTAKEN = replace(  # a leader with a slow disk is deposed while it writes, and its entries are replaced
    CALM,
    election_ticks=3,
    duplicate_rate=0.5,
    hint_rate=1.0,
    slow_disk=300,
    client_pause=4,
    transfer_rate=0.2,
    trouble=1_000,
)
STATES = replace(  # logs are trimmed often, and snapshots arrive late and twice
    CALM,
    compact_rate=0.3,
    late_rate=0.2,
    duplicate_rate=0.3,
    crash_rate=0.003,
    client_pause=4,
    limits=Limits(append_entries=1),
)
LATE_STATES = replace(
    CALM,
    voters=5,
    election_ticks=10,
    limits=Limits(in_flight=1),
    crash_rate=0.003,
    duplicate_rate=0.5,
    late_rate=0.3,
    chaos_pause=20,
    client_pause=10,
    compact_rate=0.1,
)
STATES_OF_EARLIER_TERMS = replace(  # leaders hand over while their snapshots are under way
    STATES,
    voters=5,
    election_ticks=3,
    compact_rate=0.6,
    late_rate=0.1,
    duplicate_rate=0.5,
    crash_rate=0.001,
    leader_crash_max=200,
    hint_rate=1.0,
    transfer_rate=0.5,
)
MEMBERS = replace(CALM, compact_rate=0.3, late_rate=0.1, crash_rate=0.003, change_pause=30, election_ticks=3)
MANY_CHANGES = replace(CALM, change_pause=6, late_rate=0.1, hint_rate=1.0, voters=4, client_pause=4)

CAUGHT: list[tuple[type[Raft] | type[Node], Temper | None, int]] = [
    # durability
    (bugs.ForgetsItsVote, SPLIT_VOTES, 100),
    (bugs.VotesBeforeTheDisk, ANY, 50),
    (bugs.AcknowledgesBeforeTheDisk, ANY, 20),
    (bugs.CountsItselfBeforeTheDisk, ANY, 20),
    (bugs.AcknowledgesAStateBeforeTheDisk, STATES, 100),
    (bugs.TakesItsLogForCommitted, ANY, 10),
    (bugs.KeepsTheTailThatGaveWay, STATES, 50),
    (bugs.AnswersByPlaceAlone, ANY, 40),
    (bugs.BelievesAnOvertakenFsync, OVERTAKEN, 1_000),  # about three of them notice
    # elections
    (bugs.LetsAShorterLogWin, ANY, 20),
    (bugs.IsDeposedByAPreVote, ANY, 20),
    (bugs.CountsAVoteTwice, replace(SPLIT_VOTES, duplicate_rate=0.3), 100),
    # replication
    (bugs.CommitsEarlierTermsByCounting, SHORT_REIGNS, 400),
    (bugs.CutsWhatALateAppendDoesNotName, ANY, 20),
    (bugs.AppendsWithoutLooking, ANY, 60),
    (bugs.CommitsWhatItDidNotCompare, ANY, 200),
    (bugs.ListensToALeaderOfThePast, ANY, 100),
    (bugs.HeartbeatsTellTooMuch, ANY, 150),
    # reads
    (bugs.ReadsBecauseItOnceLed, ANY, 30),
    (bugs.LetsReadsJoinAnOpenRound, PAUSED, 100),
    (bugs.TakesAnyAnswerForARound, PAUSED, 300),
    (bugs.ReadsBeforeItsNoOp, ANY, 20),
    # snapshots
    (bugs.TakesAStateThatIsBehind, STATES, 100),
    (bugs.DropsALogThatLeadsToTheState, LATE_STATES, 150),
    (bugs.TrimsWhatIsOnlyApplied, STATES, 20),
    (bugs.BringsHardStateAlong, STATES_OF_EARLIER_TERMS, 100),
    (bugs.ForgetsWhoIsInTheState, MEMBERS, 150),
    # membership
    (bugs.ChangesTwoAtOnce, MANY_CHANGES, 200),
    (bugs.CountsLearners, MEMBERS, 50),
    (bugs.CountsItselfAfterItLeft, MEMBERS, 100),
    (bugs.KeepsAChangeThatWasCutOff, replace(MEMBERS, hint_rate=1.0), 100),
    (bugs.CountsTheFoundersAfterARestart, MEMBERS, 20),
]
NOTICED_AT: dict[type[Raft] | type[Node], int] = {
    bugs.BelievesAnOvertakenFsync: 99,
    bugs.CountsAVoteTwice: 81,
    bugs.CommitsEarlierTermsByCounting: 72,
    bugs.HeartbeatsTellTooMuch: 40,
    bugs.TakesAnyAnswerForARound: 76,
    bugs.TakesAStateThatIsBehind: 52,
    bugs.DropsALogThatLeadsToTheState: 85,
    bugs.BringsHardStateAlong: 7,
    bugs.ForgetsWhoIsInTheState: 27,
    bugs.ChangesTwoAtOnce: 27,
    bugs.CountsLearners: 14,
    bugs.KeepsAChangeThatWasCutOff: 23,
}
"""The history that noticed a bug last, for those that take many. It is tried first, to save the others."""
BY_SCENARIO: list[tuple[type[Raft], str]] = [
    (bugs.ChangesBeforeItsOwnCommit, "member_change_needs_a_commit_first"),
    (bugs.CountsAStateThatWasSent, "snapshot_is_durable_first"),
    (bugs.RemembersWhoFollowedIt, "transfer"),
]


def is_noticed(error: Exception) -> bool:
    """Whether an invariant broke, or the core saw the mistake. Any other error is a fault of the test."""
    raised_in = Path(traceback.extract_tb(error.__traceback__)[-1].filename)
    return isinstance(error, Broken) or raised_in.parent == Path(inspect.getfile(Raft)).parent


def named(value: object) -> str:
    return value.__name__ if isinstance(value, type) else ""


def world(seed: int, bug: type[Raft] | type[Node], temper: Temper | None) -> World:
    if issubclass(bug, Node):
        return World(seed, node=bug, temper=temper)
    return World(seed, core=bug, temper=temper)


@pytest.mark.parametrize(("bug", "temper", "histories"), CAUGHT, ids=named)
@pytest.mark.release
def test_a_planted_bug_is_caught(bug: type[Raft] | type[Node], temper: Temper | None, histories: int) -> None:
    for seed in (NOTICED_AT.get(bug, 0), *range(histories)):
        try:
            world(seed, bug, temper).run()
        except (AssertionError, DataGone) as error:
            if not is_noticed(error):
                raise
            return
    pytest.fail(f"{histories} histories went by, and nobody noticed {bug.__name__}")


@pytest.mark.parametrize(("bug", "scenario"), BY_SCENARIO, ids=named)
def test_a_planted_bug_changes_the_story(bug: type[Raft], scenario: str) -> None:
    (path,) = (path for path in SCENARIOS if path.stem == scenario)
    assert told_by(bug, path) != path.read_text()


def told_by(bug: type[Raft], path: Path) -> str:
    try:
        return play(path.read_text(), bug)
    except (AssertionError, DataGone) as error:
        if not is_noticed(error):
            raise
        return repr(error)


@pytest.mark.parametrize("temper", sorted({t for _, t, _ in CAUGHT if t}, key=repr), ids=named)
@pytest.mark.release
def test_the_same_trouble_breaks_nothing_that_is_sound(temper: Temper) -> None:
    for seed in range(10):
        World(seed, temper=temper).run()


def test_every_bug_is_on_the_list() -> None:
    planted = {
        bug
        for bug in vars(bugs).values()
        if inspect.isclass(bug) and bug.__module__ == bugs.__name__ and issubclass(bug, Raft | Node)
    }
    listed = {bug for bug, _, _ in CAUGHT} | {bug for bug, _ in BY_SCENARIO}
    assert planted - listed == {bugs.WrongLog, bugs.WrongLeader}
