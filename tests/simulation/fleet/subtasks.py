"""Compare the tallies of subtasks, and the verdicts of runs that wait, with what has really happened."""

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from jobguard.celery.task.subtasks import Counter
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.header import HEADER, read_header
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.subtasks import SUBTASK, Series, Subtask, Tally, read_subtask
from jobguard.runs.subtasks.counting import unpacked
from tests.simulation.fleet.ending import CALM
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.records import KEYS
from tests.simulation.fleet.reference import MOMENT, PlannedRun
from tests.simulation.fleet.standard_library import EPOCH
from tests.simulation.fleet.tasks import BAD_PART, SLOW_PART

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

_REPORTED_S = 8.0  # a subtask may have to wait for a pool process
_COUNTER_S = 65.0


class Subtasks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._runs: dict[str, Occurrence] = {}  # by task id
        self._sent: dict[Occurrence, dict[str, str]] = defaultdict(
            dict
        )  # task names by id; not by our header
        self._numbers: dict[Occurrence, set[tuple[str, int]]] = defaultdict(set)
        self._headers: dict[str, Subtask] = {}  # by task id
        self._sent_at: dict[str, float] = {}  # by task id, if the run's own body has sent it
        self._last_sent: dict[Occurrence, float] = {}

    def note_message(self, headers: dict[str, Any]) -> None:
        if header := read_header(headers.get(HEADER)):
            self._runs[headers["id"]] = header.occurrence
        elif run := self._runs.get(headers["root_id"]):
            self._sent[run][headers["id"]] = headers["task"]
        if subtask := read_subtask(headers.get(SUBTASK), headers["id"]):
            self._numbers[subtask.origin.occurrence].add((subtask.sender, subtask.number))
            self._headers[headers["id"]] = subtask
            if subtask.depth == 1:
                self._sent_at.setdefault(headers["id"], self._world.kernel.now)
            self._last_sent[subtask.origin.occurrence] = self._world.kernel.now

    def check(self) -> None:
        """No subtask counts twice, whatever the faults. Without faults, the counts are exact."""
        world = self._world
        for occurrence, run in world.history.runs.items():
            tally = self._tally(occurrence)
            if run.open and run.open.waiting and run.open.waiting.subtasks and not run.restored:
                self._check_verdict(occurrence, run, tally)
            sent = list(self._sent[occurrence].values())
            if tally.succeeded + tally.failed > len(self._numbers[occurrence]):
                raise Broken(f"more subtasks have ended than were sent, {tally}: {run}")
            last = max(run.ended, self._last_sent.get(occurrence, 0.0))
            if run.nominal > CALM[0] and last < world.kernel.now - _REPORTED_S:
                if tally.sent != len(sent) or tally.failed > sent.count(BAD_PART):
                    raise Broken(f"it has sent {sent}, and its tally is {tally}: {run}")
                has_result = [world.callers.stored[task_id] for task_id in self._sent[occurrence]]
                is_over = all(each and each[-1].at < world.kernel.now - 3 for each in has_result)
                if is_over and (tally.sent - tally.succeeded - tally.failed, tally.failed) != (
                    0,
                    sent.count(BAD_PART),
                ):
                    raise Broken(f"all of {sent} have ended, and its tally is {tally}: {run}")

    def _check_verdict(self, occurrence: Occurrence, run: PlannedRun, tally: Tally) -> None:
        """Whatever the faults, a run that waits has not ended before the subtasks of its last body."""
        if run.done is None or run.without_store:
            return
        assert run.open
        assert run.open.waiting
        sent, ended_at = self._sent[occurrence], self._world.project.tasks.ended_at
        # A worker that was killed may not have reported what an earlier body has sent.
        began = run.bodies[-1].began if run.bodies else float("inf")
        own = {id: name for id, name in sent.items() if self._sent_at.get(id, 0.0) >= began}
        if run.done.verdict is Verdict.RAN:
            for id, name in own.items():
                if run.nominal <= CALM[0] and self._is_unreported(id, tally):
                    continue  # the run is shown as "subtasks not reported", and not as "ran"
                if name == BAD_PART or (name == SLOW_PART and ended_at.get(id, float("inf")) > run.ended):
                    raise Broken(f"its subtask {id} has not succeeded: {run}")
            if run.nominal > CALM[0] and self._last_sent.get(occurrence, 0.0) > run.ended:
                raise Broken(f"its subtasks have sent more after its verdict: {run}")
        elif run.done.verdict is Verdict.FAILED and not tally.failed:
            raise Broken(f"none of its subtasks has failed: {run}")
        elif run.done.verdict is Verdict.LOST:
            earliest = began + run.open.waiting.timeout_s - MOMENT - self._world.faults.clocks_ahead_s
            if run.ended < earliest:
                raise Broken(f"it has not waited for its subtasks_timeout: {run}")

    def _is_unreported(self, id: str, tally: Tally) -> bool:
        """Whether the beat has given this subtask up, because a worker may have run it without a report."""
        subtask = self._headers[id]
        return bool(unpacked(tally.senders.get(subtask.sender, Series()).unreported) >> subtask.number & 1)

    def _tally(self, run: Occurrence) -> Tally:
        stored = self._world.store.machine.keys.get(KEYS.subtasks(run))
        return decode(stored.value, Tally) if stored else Tally()

    def last_news(self, run: Occurrence) -> float:
        """Return when a worker last reported about the subtasks of a run."""
        at = self._tally(run).reported_at
        return at.timestamp() - EPOCH if at else 0.0

    def is_recent_counter(self, name: str, files: Any) -> bool:
        if not name.startswith("subtasks-"):
            return False
        run = decode(files.read(name), Counter).origin.occurrence
        return self._last_sent.get(run, 0.0) > self._world.kernel.now - _COUNTER_S
