"""Nothing is worse with jobguard than with plain Celery on a day with real processes, either.

tests/simulation/days plays the same scenes, and many more, in virtual time.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.beats import beats
from tests.harness.stores import nodes
from tests.harness.workers import Bench
from tests.simulation.days.differences import Worse
from tests.simulation.days.real import Real
from tests.simulation.days.seen import How
from tests.simulation.days.table import judge

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "scene", ["real-store-restart", pytest.param("real-deploy", marks=pytest.mark.release)]
)
def test_nothing_is_worse(scene: str, redis_url: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        (store,) = stack.enter_context(nodes())
        places = []
        for name, guarded in (("plain", False), ("guarded", True)):
            (tmp_path / name).mkdir()
            bench = Bench(tmp_path / name, store, redis_url, namespace=f"{scene}-{name}")
            stack.callback(bench.close)
            places.append(Real(scene, stack.enter_context(beats(bench)), guarded))
        with ThreadPoolExecutor() as threads:
            plain, guarded = threads.map(Real.play, places)
    story = "\n".join(["plain Celery:", *plain.story(), "with jobguard:", *guarded.story()])
    assert all(any(run.ended(How.RETURNED) for run in each.of_job("poll")) for each in (plain, guarded)), (
        story
    )
    _, unnamed = judge(plain, guarded)
    # How soon a run starts depends on the machine. The simulation compares that.
    assert [str(each) for each in unnamed if each.worse is not Worse.LATER] == [], story
