"""Operators see where a body hangs and what it did, in each pool, and the body does not notice."""

import os
import signal
from pathlib import Path

import pytest

from jobguard import Client, observe
from jobguard.inputs.masking import MASK
from jobguard.operate.stacks import Stack, stack
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Verdict
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow

APP = "tests.celery.insight_app"


def operator(bench: Bench) -> Client:
    return Client([bench.store.url], namespace=bench.namespace, timeout=30)


def shown(bench: Bench, run: Occurrence) -> observe.Run:
    bench.verdict(run)
    with operator(bench) as client:
        return observe.run_in_full(client, observe.run_id(run), output=True)


def stack_of(bench: Bench, run: Occurrence) -> Stack:
    with operator(bench) as client:
        return stack(client, observe.run_id(run))


def stack_in(bench: Bench, run: Occurrence, function: str) -> Stack:
    def ask() -> Stack | None:
        found = stack_of(bench, run)
        return found if [each.function for each in found.frames[1:2]] == [function] else None

    bench.started(run)
    return until(ask, f"{run.job} is in {function}", 30)


def assert_seen_in_c(bench: Bench) -> None:
    run, pipe = bench.plan("in C", "in_c"), bench.gate("pipe")
    os.mkfifo(pipe)
    bench.send(run, "in_c", 1, str(pipe), False)
    until(lambda: "library.poll(" in stack_in(bench, run, "read_in_c").frames[-1].code, "it blocks", 30)
    found = stack_in(bench, run, "read_in_c")
    assert [each.function for each in found.frames] == ["in_c", "read_in_c"]
    assert "hunter" not in found.text
    pipe.write_text("go")
    assert bench.verdict(run).verdict is Verdict.RAN
    assert "not running" in stack_of(bench, run).why_none


def assert_only_bodies_get_signals(bench: Bench) -> None:
    """A soft time limit that reaches one of jobguard's threads does not wake a body that waits."""
    blocks = {
        (thread.name == str(pid), bool(int(line.split()[1], 16) >> (signal.SIGUSR1 - 1) & 1))
        for pid in bench.children(bench.workers[0])
        for thread in Path(f"/proc/{pid}/task").iterdir()
        for line in (thread / "status").read_text().splitlines()
        if line.startswith("SigBlk")
    }
    assert blocks == {(True, False), (False, True)}


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_stack_result_and_log_lines(bench: Bench, pool: str) -> None:
    bench.worker("-P", pool, "-c", "2", app=APP, JOBGUARD_RECORD_OUTPUT="1")
    assert_seen_in_c(bench)
    if pool == "prefork":
        assert_only_bodies_get_signals(bench)

    runs = {name: bench.plan(name, "chatter") for name in (["ann"] if pool == "solo" else ["ann", "bob"])}
    for name, run in runs.items():
        bench.send(run, "chatter", 1, name, str(bench.gate("talk")))
    for run in runs.values():
        assert stack_in(bench, run, "wait_for").frames[0].code == "wait_for(gate)"
        assert (stack_of(bench, run).log or "").partition(" ")[
            2
        ] == f"INFO {run.job} begins with password={MASK}"
    bench.gate("talk").touch()
    for name, run in runs.items():
        failed = shown(bench, run)
        assert failed.error == f"ValueError: {name} fails on \\udcff"
        assert [line.partition(" ")[2] for line in (failed.log or "").splitlines()] == [
            f"INFO {name} begins with password={MASK}",
            f"WARNING {name} prints",
        ]

    run = bench.plan("returns", "returns")
    bench.send(run, "returns", 1, 17, kwargs={"token": "hunter2"})
    ran = shown(bench, run)
    assert (ran.arguments, ran.log) == (f'[17] {{"token":"{MASK}"}}', None)
    assert ran.result == f'{{"customer":17,"api_key":"{MASK}"}}'
    assert not bench.client.prefix(bench.keys.key("stack-")).kvs


def test_a_pool_process_that_cannot_answer_for_itself(bench: Bench) -> None:
    bench.worker(app=APP, JOBGUARD_RECORD_OUTPUT="1")
    in_c, pipe = bench.plan("holds the GIL", "in_c"), bench.gate("pipe")
    os.mkfifo(pipe)
    bench.send(in_c, "in_c", 1, str(pipe), True)
    bench.started(in_c)
    until(lambda: "holds the GIL" in stack_of(bench, in_c).why_none, "it blocks", 30)
    pipe.write_text("go")
    assert bench.verdict(in_c).verdict is Verdict.RAN

    killed, never = bench.plan("killed", "chatter"), str(bench.gate("never"))
    bench.send(killed, "chatter", 1, "killed", never)
    pid = bench.started(killed)["pid"]
    os.kill(pid, signal.SIGSTOP)
    until(lambda: ") T " in Path(f"/proc/{pid}/stat").read_text(), "it is stopped")
    assert "frozen" in stack_of(bench, killed).why_none
    os.kill(pid, signal.SIGKILL)
    lost = until(lambda: (found := bench.attempt(killed, 1)) and found.outcome and found, "it is lost")
    assert lost
    assert "killed begins" in (lost.log or "")
    assert "killed" in (lost.arguments or "")

    revoked = bench.plan("revoked", "chatter")  # the main process records this as it does a hard time limit
    sent = bench.send(revoked, "chatter", 1, "revoked", never)
    bench.started(revoked)
    bench.revoke(sent)
    assert "revoked begins" in (shown(bench, revoked).log or "")


def test_without_the_setting_only_the_arguments_are_stored(bench: Bench) -> None:
    bench.worker("-P", "solo", app=APP)
    ran, failed = bench.plan("returns", "returns"), bench.plan("chatter", "chatter")
    bench.send(ran, "returns", 1, 17, "x")
    bench.send(failed, "chatter", 1, "ann", "/")
    assert (shown(bench, ran).arguments, shown(bench, ran).result) == ('[17,"x"]', None)
    assert (shown(bench, failed).verdict, shown(bench, failed).log) == ("failed", None)
