"""`jobguard checkpoint`: a command stores how far it has come, and its next try resumes there."""

import pytest
from click.testing import CliRunner

from jobguard import Client, observe, schedules
from jobguard.cli import checkpoint, main
from jobguard.errors import ConfigurationError
from jobguard.once import Turn
from jobguard.runs.keys import Keys, stamp
from jobguard.runs.records.run import Checkpoint, Verdict
from tests.cli.conftest import Run
from tests.cli.nightly_backup import NIGHTLY, end_of, on_our_store
from tests.harness.commands import Start
from tests.harness.forked import JOBGUARD
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, put

pytestmark = on_our_store


@pytest.mark.slow
def test_a_command_resumes_unless_it_is_to_start_over(client: Client, jobguard_run: Start) -> None:
    """The store is named by options, which the command does not have."""
    script = f'echo "[$JOBGUARD_ONCE_CHECKPOINT]"; {JOBGUARD} checkpoint "a b" --done 1 --total 4 && exit 3'
    options = ("--namespace", client.namespace, *NIGHTLY)
    for again, found in (((), ""), (("--again",), "a b"), (("--again", "--start-over"), "")):
        started = jobguard_run(*options, *again, "--", "sh", "-c", script, JOBGUARD_NAMESPACE="other")
        assert end_of(started) == (3, f"[{found}]\n", "")
    progress = observe.run(client, observe.runs(client).items[0].id).progress
    assert progress
    assert (progress.text, progress.resumable) == ("1 of 4 (25%)", True)


@pytest.mark.parametrize("dies", [False, True], ids=["it failed", "its host died"])
def test_another_command_does_not_resume_at_the_checkpoint(client: Client, dies: bool) -> None:
    def take(month: str, *, again: bool = True, start_over: bool = False) -> Turn:
        job = client.once("bill", cron="@yearly", zone="UTC")
        job.command, job.again, job.start_over = f"bill {month}", again, start_over
        turn = job.take()
        assert isinstance(turn, Turn)
        return turn

    def checkpoint_found(turn: Turn) -> object:
        found = turn.progress.last_checkpoint()
        turn.progress.checkpoint(17, None, None)
        turn.lose() if dies else turn.finish(error="no")
        return found

    assert checkpoint_found(take("december", again=False)) is None
    with pytest.raises(ConfigurationError, match="--start-over"):
        take("january")
    assert checkpoint_found(take("december")) == 17
    assert checkpoint_found(take("january", start_over=True)) is None
    assert checkpoint_found(take("january")) == 17


def test_a_checkpoint_needs_the_run(client: Client) -> None:
    def call(environment: dict[str, str]) -> tuple[int, str]:
        result = CliRunner().invoke(main, ["checkpoint", "7"], env=environment)
        return result.exit_code, result.output

    code, said = call({})
    assert (code, "from a command that `jobguard run --once` has started" in said) == (2, True)
    assert call(checkpoint.variables(None, {})) == (0, ""), "by --if-unavailable run"
    turn = client.once("backup", cron="@yearly", zone="UTC").take()
    assert isinstance(turn, Turn)
    store = {"setting_endpoints": ",".join(client.urls), "setting_namespace": client.namespace}
    environment = checkpoint.variables(turn, store)
    assert call(environment) == (0, "")
    turn.finish()
    code, said = call(environment)
    assert (code, "its claim is gone, so no checkpoint was stored" in said) == (1, True)


def test_a_failed_run_resumes_unless_it_is_to_start_over(client: Client, run: Run) -> None:
    for job in "ab":
        schedules.add(
            client,
            job,
            schedules.Definition(task="t", cron=NOT_SOON),
            actor=schedules.Actor(by="ann", via="test"),
        )
        ended(client, failed := done(job, 60, Verdict.FAILED))
        put(
            client,
            Keys(client.namespace).checkpoint(failed.occurrence),
            Checkpoint(value="7", at=NOW, resumable=True),
        )
    assert run("runs", "show", "a").stdout.count("Progress: at 7") == 1
    assert run("runs", "again", "a").stdout.endswith(" It resumes where it stopped, at 7.\n")
    (resumed,) = observe.runs(client, job="a", verdict="waiting").items
    assert "Started by: " in run("runs", "show", "a", stamp(resumed.nominal_time)).stdout
    assert run("runs", "again", "b", "--start-over").stdout.endswith(".000001Z.\n")


def test_a_failed_run_does_not_resume_with_other_arguments(client: Client, run: Run) -> None:
    actor = schedules.Actor(by="ann", via="test")
    schedules.add(client, "a", schedules.Definition(task="t", cron=NOT_SOON, args=["december"]), actor=actor)
    ended(client, failed := done("a", 60, Verdict.FAILED))
    last = Checkpoint(value="7", at=NOW, resumable=True)
    put(client, Keys(client.namespace).checkpoint(failed.occurrence), last)
    january = schedules.Definition(task="t", cron=NOT_SOON, args=["january"], kwargs={"password": "s3cr3t"})
    schedules.change(client, "a", january, actor=actor)
    for words, code in ((["a"], 2), (["--confirm", "1"], 1)):
        refused = run("runs", "again", *words)
        assert (refused.exit_code, "--start-over" in refused.stderr) == (code, True)
    assert not observe.runs(client, verdict="waiting").items
    said = run("runs", "again", "a", "--start-over").stdout
    assert said.endswith(' It uses the job\'s current arguments: ["january"] {"password":"••••••"}\n')
