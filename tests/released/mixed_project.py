"""A project whose processes run a released build or today's."""

import os
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from jobguard import Client, schedules
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from jobguard.schedules import Actor
from tests.harness import redis_broker, releases
from tests.harness.beats import BeatProcess
from tests.harness.stores import Node, eventually, make
from tests.harness.workers import WorkerProcess

HERE = Path(__file__).parent
TODAY = Path(__file__).parents[2]
PERIODS = {"work": 1, "fail": 2, "again": 2}
VERDICTS = {"work": Verdict.RAN, "fail": Verdict.FAILED, "again": Verdict.RAN}
PATIENCE_S = 60.0


@dataclass
class Project:
    """The processes of one project, each of the build that it is started with."""

    folder: Path
    environment: dict[str, str]
    started: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def worker(self, build: Path) -> WorkerProcess:
        name = f"worker{len(self.started)}"
        options = ["-n", f"{name}@test", "-c", "2", "-l", "INFO", "--without-mingle", "--without-gossip"]
        worker = WorkerProcess(name, *self._start(name, build, "worker", *options))
        worker.wait_until_ready()
        return worker

    def beat(self, build: Path) -> BeatProcess:
        name = f"beat{len(self.started)}"
        options = ["-l", "INFO", "--pidfile=", "-s", str(self.folder / name)]
        return BeatProcess(name, *self._start(name, build, "beat", *options))

    def _start(self, name: str, build: Path, *command: str) -> tuple[subprocess.Popen[bytes], Path]:
        """What is on PYTHONPATH comes before what is installed, with its entry points."""
        path = [str(HERE)] if build == TODAY else [str(build), str(HERE)]
        log = self.folder / f"{name}.log"
        with log.open("wb") as written:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "app", *command],
                cwd=self.folder,
                env=self.environment | {"PYTHONPATH": os.pathsep.join(path)},
                stdin=subprocess.DEVNULL,
                stdout=written,
                stderr=written,
            )
        self.started.append(process)
        return process, log

    def bodies(self) -> list[list[str]]:
        """Job, nominal time, attempt with retry, and build of each body that has begun."""
        journal = self.folder / "journal"
        return [line.split() for line in journal.read_text().splitlines()] if journal.exists() else []

    def runs_on(self, build: Path) -> None:
        """Wait until that build has run what was planned from now on."""
        now = datetime.now(UTC)

        def later() -> bool:
            return any(
                datetime.fromisoformat(nominal) > now and Path(where) == build
                for _, nominal, _, where in self.bodies()
            )

        eventually(later, PATIENCE_S, f"a new run by {build}")


def wait_until_it_leads(beat: BeatProcess) -> None:
    eventually(lambda: beat.leads, PATIENCE_S, f"the lead of {beat.name}")


@pytest.fixture
def released(request: pytest.FixtureRequest) -> Path:
    """The latest release, unless the test names others as indirect parameters."""
    return releases.build(getattr(request, "param", releases.LATEST))


@pytest.fixture
def node(tmp_path: Path, released: Path) -> Iterator[Node]:
    """A store of the released build."""
    (node,) = make("jobguard", tmp_path / "store").nodes
    todays = node.command
    node.command = ["env", "PYTHONSAFEPATH=1", f"PYTHONPATH={released}", *todays]
    node.start()
    try:
        node.wait_until_ready()
        node.command = todays  # from its next start on
        yield node
    finally:
        node.kill()


@pytest.fixture
def store(node: Node) -> Iterator[Client]:
    with Client([node.url], timeout=30) as client:
        yield client


@contextmanager
def project_on(tmp_path: Path, store_url: str) -> Iterator[Project]:
    with redis_broker.running(tmp_path) as redis:
        told = {
            "TEST_BROKER": redis.url,
            "TEST_STORE": store_url,
            "TEST_JOURNAL": str(tmp_path / "journal"),
        }
        project = Project(tmp_path, os.environ | told)
        try:
            yield project
        finally:
            for process in project.started:
                process.kill()
                process.wait(PATIENCE_S)


@pytest.fixture
def project(tmp_path: Path, node: Node) -> Iterator[Project]:
    with project_on(tmp_path, node.url) as made:
        yield made


def upgrade_and_roll_back(
    project: Project,
    released: Path,
    store: Client,
    *,
    last: Callable[[], None] = lambda: None,
) -> None:
    """Workers go first, there and back, so that each beat has workers of both builds.

    `last` is the step of the upgrade after those.
    """
    beat, worker = project.beat(released), project.worker(released)
    project.runs_on(released)
    for build in (TODAY, released):
        newcomer = project.worker(build)  # both serve the queue for a while
        worker.stop()
        worker = newcomer
        project.runs_on(build)
        follower = project.beat(build)
        eventually(lambda: len(store.prefix(Keys().prefix("elections")).kvs) == 2, PATIENCE_S, "a follower")
        beat.stop()
        beat = follower
        wait_until_it_leads(beat)
        project.runs_on(build)
        if build == TODAY:
            last()
            project.runs_on(build)
    for job in PERIODS:  # and let the beat lead on: it sends again what has not arrived
        schedules.pause(store, job, actor=Actor(by="the test", via="test", reason="it is over"))
    eventually(lambda: not store.prefix(Keys().prefix("open")).kvs, PATIENCE_S, "the end of all runs")
    beat.stop()

    verdicts = defaultdict(list)
    for kv in store.prefix(Keys().prefix("done")).kvs:
        done = decode(kv.value, Done)
        verdicts[done.job, done.verdict].append(done.nominal)
    assert set(verdicts) <= {
        (job, each) for job, ends in VERDICTS.items() for each in (ends, Verdict.SKIPPED)
    }
    begun = Counter((job, nominal, attempt) for job, nominal, attempt, _ in project.bodies())
    assert {each: times for each, times in begun.items() if times > 1} == {}
    for job, period in PERIODS.items():
        ran = sorted(verdicts[job, VERDICTS[job]])
        assert ran == [ran[0] + timedelta(seconds=period * number) for number in range(len(ran))]
        assert all(nominal > ran[-1] for nominal in verdicts[job, Verdict.SKIPPED])  # by the pause
        assert {nominal.isoformat() for nominal in ran} == {
            nominal for name, nominal, _ in begun if name == job
        }
