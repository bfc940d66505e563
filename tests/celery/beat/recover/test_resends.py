"""Messages that no worker claims are sent again where they are lost, and only there."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Open, Verdict
from tests.harness.beats import Beats, beats
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow


@pytest.fixture
def stage(bench: Bench) -> Iterator[Beats]:
    with beats(bench) as found:
        yield found


def test_a_lost_message_is_sent_again_though_others_use_the_broker(stage: Beats) -> None:
    """A worker of another project answers too, and guards nothing."""
    sent = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=40)
    lost = Open(n=1, r=0, job="work", nominal=sent, task="beats.work", published=1, published_at=sent)
    stage.bench.client.put(stage.bench.keys.open(lost.occurrence), encode(lost))
    stage.bench.worker("-Q", "theirs", app="tests.celery.beat_app")
    stage.bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    beat = stage.start(TEST_SCHEDULE={"work": 3e7})
    assert stage.bench.verdict(lost.occurrence).verdict is Verdict.RAN
    assert "does not guard" not in beat.log


def test_resends_do_not_use_up_a_rate_limit(stage: Beats) -> None:
    """Four jobs are due every four seconds, and their task may start once a second, so each message waits."""
    stage.bench.worker(
        "--prefetch-multiplier", "2", app="tests.celery.beat_app", TEST_GUARD="1", TEST_RATE="1/s"
    )
    names = ("oslo", "rome", "lima", "cairo")
    beat = stage.start(TEST_SCHEDULE=dict.fromkeys(names, 4.0), TEST_AGAIN=[0.5])
    until(lambda: len(stage.bench.journal()) >= 12, "three rounds")
    rounds = Counter(line["nominal"] for line in stage.bench.journal())
    assert list(rounds.values())[:3] == [len(names)] * 3
    assert "sent again" not in beat.log
