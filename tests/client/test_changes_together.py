"""Real processes never see half of a change, and `--wait` never succeeds while one of them lacks it."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner, Result

from jobguard import Client, observe
from jobguard.cli import main
from tests.harness.patience import PATIENCE_S
from tests.harness.seeds import SEED
from tests.harness.stores import Cluster, Kind, eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
WAIT = ("--wait", "--timeout", f"{PATIENCE_S:g}s")


@dataclass(eq=False)
class Program:
    """A reading process. It `is_known` if it has been seen in the list since its last dismissal."""

    process: subprocess.Popen[bytes]
    folder: Path
    is_frozen: bool = False
    is_dismissed: bool = False
    is_known: bool = False

    @property
    def stall(self) -> Path:
        return self.folder / f"{self.process.pid}.stall"

    def states(self, how: str) -> list[list[int]]:
        notes = self.folder / f"{self.process.pid}.seen"
        lines = notes.read_text().split("\n")[:-1] if notes.exists() else []
        return [[*map(int, line.split()[1:])] for line in lines if line.startswith(how)]

    def freeze(self, is_frozen: bool) -> None:
        self.process.send_signal(signal.SIGSTOP if is_frozen else signal.SIGCONT)
        self.is_frozen = is_frozen


class Site:
    def __init__(self, url: str, folder: Path, stack: ExitStack) -> None:
        self._environment = {
            "JOBGUARD_ENDPOINTS": url,
            "JOBGUARD_NAMESPACE": folder.name,
            "JOBGUARD_TIMEOUT": "30",
        }
        self._folder = folder
        self._stack = stack
        self._client = stack.enter_context(Client(url, namespace=folder.name, timeout=30))
        self.programs: list[Program] = []

    def config(self, *arguments: str) -> Result:
        return CliRunner(env=self._environment).invoke(main, ["config", *arguments], catch_exceptions=False)

    def change(self, number: int, *options: str) -> int:
        pairs = (f"db/{name}={number}" for name in ("host", "port", "password"))
        return self.config("set", *pairs, *options).exit_code

    def start(self, count: int = 1) -> list[Program]:
        command = [sys.executable, "-m", "tests.client.noting_reader", str(self._folder)]
        new = []
        for _ in range(count):
            process = self._stack.enter_context(
                subprocess.Popen(command, cwd=ROOT, env=os.environ | self._environment)
            )
            self._stack.callback(process.kill)
            new.append(Program(process, self._folder))
        eventually(lambda: all(program.states("read") for program in new), PATIENCE_S, "the first reads")
        self.programs += new
        return new

    def typed_readers(self) -> set[int]:
        return {reader.pid for _, reader in observe.config_status(self._client).readers if reader.type}


@pytest.fixture
def site(store_kind: Kind, stores: Callable[[Kind], Cluster], tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        site = Site(stores(store_kind).endpoints[0], tmp_path, stack)
        assert site.change(0) == 0
        yield site


@pytest.mark.parametrize(
    "store_kind", ["jobguard", "postgres", pytest.param("etcd-now", marks=pytest.mark.release)]
)
def test_ten_processes_see_no_mixed_state_in_200_changes(site: Site) -> None:
    programs = site.start(10)
    eventually(lambda: len(site.typed_readers()) == 10, PATIENCE_S, "ten readers")
    for number in range(1, 200):
        assert site.change(number) == 0
    assert site.change(200, *WAIT) == 0
    for program in programs:
        assert program.states("callback")[-1] == [200, 200, 200]
        assert [state for state in program.states("") if state != [state[0]] * 3] == []


def disturb(site: Site, act: str, random: Random) -> None:
    program = random.choice(site.programs)
    match act:
        case "start":
            site.start()
        case "start and stall":
            site.start()[0].stall.touch()
        case "stall":
            program.stall.touch()
        case "freeze":
            program.freeze(True)
        case "kill" if len(site.programs) > 1:
            program.process.kill()
            program.process.wait()
            site.programs.remove(program)
        case "dismiss" if (
            site.config("dismiss", socket.gethostname(), str(program.process.pid)).exit_code == 0
        ):
            program.is_dismissed = True
            program.is_known = False


def recover(program: Program) -> None:
    program.stall.unlink(missing_ok=True)
    program.freeze(False)


@pytest.mark.seeded
@pytest.mark.usefixtures("real_timeouts")
@pytest.mark.parametrize("store_kind", ["jobguard", pytest.param("postgres", marks=pytest.mark.release)])
def test_a_wait_never_succeeds_while_a_running_reader_has_an_older_value(site: Site) -> None:
    random = Random(SEED)
    site.start(3)
    acts = ["start", "start and stall", "stall", "freeze", "kill", "dismiss"]
    rounds = [[act] for act in acts] + [random.choices(acts, k=3) for _ in range(6)]
    for number, round_acts in enumerate(rounds, 1):
        for act in round_acts:
            disturb(site, act, random)
        listed = site.typed_readers()
        for program in site.programs:
            program.is_known |= program.process.pid in listed
        exit_code = site.change(number, "--wait", "--timeout", "1s")
        assert exit_code in (0, 9)
        for program in site.programs if exit_code == 0 else ():
            is_excused = not program.is_known and (program.is_frozen or program.is_dismissed)
            assert is_excused or program.states("callback")[-1][0] == number, (SEED, rounds[:number])
        for program in site.programs:
            if number <= len(acts) or random.random() < 0.7:
                recover(program)
    for program in site.programs:
        recover(program)
    everyone = {program.process.pid for program in site.programs}
    eventually(lambda: site.typed_readers() >= everyone, PATIENCE_S, "the return of the dismissed")
    assert site.change(100, *WAIT) == 0
    assert {program.states("callback")[-1][0] for program in site.programs} == {100}
