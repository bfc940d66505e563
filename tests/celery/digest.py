"""A digest that stores checkpoints, on real workers."""

from dataclasses import dataclass

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Occurrence
from tests.harness.workers import Bench, WorkerProcess, until

APP = "tests.celery.digest_app"


@dataclass
class Digest:
    bench: Bench
    client: Client

    def trigger(self, *closed_gates: str) -> Occurrence:
        for name in closed_gates:
            self.bench.gate(name).touch()
        return schedules.trigger(self.client, "digest", actor=Actor(by="ann", via="test", reason="now"))

    def waits_at(self, gate: str) -> tuple[WorkerProcess, int]:
        """Return the worker and the process whose body has come to this gate."""
        pid = until(lambda: [each["pid"] for each in self.bench.journal() if each["event"] == gate], gate)[0]
        alive = (each for each in self.bench.workers if each.process.poll() is None)
        return next(each for each in alive if pid in (each.process.pid, *self.bench.children(each))), pid

    def open(self, gate: str) -> None:
        self.bench.gate(f"{gate}-entered").unlink()

    def sent(self) -> list[tuple[int, int]]:
        """Return the recipient and the attempt of each e-mail."""
        return [(each["to"], each["attempt"]) for each in self.bench.journal() if each["event"] == "sent"]

    def checkpoint(self, run: Occurrence) -> str | None:
        progress = observe.run(self.client, observe.run_id(run)).progress
        return progress.checkpoint if progress else None
