"""Measure how soon lone beats plan again after the store was away.

By hand: python -m tests.celery.beat.outages
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import click

from jobguard.runs.records.encoding import decode
from jobguard.runs.records.schedule import Cursor
from tests.harness import redis_broker
from tests.harness.beats import Beats, beats
from tests.harness.stores import PLUGINS_KINDS, Cluster, Kind, running
from tests.harness.workers import Bench, until

TTL_S = 4.0
LIMIT_S = TTL_S + 5
GIVE_UP_S = 90.0


@dataclass(frozen=True)
class Outage:
    how: str
    seconds: float
    until_planned: tuple[float, ...]  # of each beat, from the store's return

    def __str__(self) -> str:
        took = sorted(self.until_planned)
        late = sum(each > LIMIT_S for each in took)
        return (
            f"{self.how} for {self.seconds:4.1f} s: {len(took)} beats plan again after "
            f"{took[len(took) // 2]:.1f} s (median), {took[-1]:.1f} s (worst); {late} too late"
        )


@dataclass(frozen=True)
class Lone:
    """Beats that have a namespace each, so none can take over from another."""

    cluster: Cluster
    stages: list[Beats]

    def outage(self, how: str, seconds: float) -> Outage:
        [node] = self.cluster.nodes
        if how == "paused":
            node.pause()
            time.sleep(seconds)
            node.resume()
        else:
            node.kill()
            time.sleep(seconds)
            node.start()
            node.wait_until_ready()
        back, since = datetime.now(UTC), time.monotonic()
        took: dict[int, float] = {}
        while len(took) < len(self.stages) and time.monotonic() - since < GIVE_UP_S:
            for number, stage in enumerate(self.stages):
                if number not in took and planned_upto(stage) > back:
                    took[number] = time.monotonic() - since
            time.sleep(0.1)
        return Outage(how, seconds, tuple(took.get(n, GIVE_UP_S) for n in range(len(self.stages))))


def planned_upto(stage: Beats) -> datetime:
    found = stage.bench.client.get(stage.bench.keys.cursor("work"))
    return decode(found.value, Cursor).nominal if found else datetime.min.replace(tzinfo=UTC)


@contextmanager
def lone_beats(kind: Kind, count: int, directory: Path, broker_url: str) -> Iterator[Lone]:
    """Start beats that each plan a job every half second."""
    with running(kind, directory / "store") as cluster, ExitStack() as stack:
        stages = []
        for number in range(count):
            place = directory / f"{number}"
            place.mkdir()
            bench = Bench(place, cluster.nodes[0], broker_url, namespace=f"lone {number}")
            stages.append(stack.enter_context(beats(bench)))
            stages[-1].start(TEST_SCHEDULE={"work": 0.5}, TEST_TTL=str(TTL_S))
        for stage in stages:
            until(lambda stage=stage: stage.beats[0].leads, "each leads")  # type: ignore[misc]
        yield Lone(cluster, stages)


@click.command()
@click.option("--store", "kind", type=click.Choice(PLUGINS_KINDS), default="jobguard", show_default=True)
@click.option("--beats", "count", default=20, show_default=True)
@click.option("--keep", type=click.Path(path_type=Path), help="where the beats' logs stay")
@click.argument("seconds", nargs=-1, type=float)
def main(kind: Kind, count: int, keep: Path | None, seconds: Sequence[float]) -> None:
    """Take the store away for 5 to 60 s in ten steps, by turns paused and killed."""
    found = []
    with ExitStack() as stack:
        directory = keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jobguard-test-")))
        (directory / "broker").mkdir(parents=True)
        url = stack.enter_context(redis_broker.running(directory / "broker")).url
        lone = stack.enter_context(lone_beats(kind, count, directory, url))
        for number, each in enumerate(seconds or (5, 6, 8, 10, 12, 15, 20, 30, 45, 60)):
            found.append(lone.outage(("paused", "killed")[number % 2], each))
            click.echo(f"{kind} {found[-1]}")
    took = [each for outage in found for each in outage.until_planned]
    late = sum(each > LIMIT_S for each in took)
    click.echo(f"{kind}: {len(took)} outages, worst {max(took):.1f} s, {late} longer than {LIMIT_S:g} s")
    raise SystemExit(late > 0)


if __name__ == "__main__":
    main()
