"""`jobguard checkpoint`: a command stores how far it has come, and its next try resumes there."""

from click.testing import CliRunner

from jobguard import Client
from jobguard.cli import checkpoint, main
from jobguard.observe.facts.runs import run, runs
from jobguard.once import Turn
from tests.cli.test_run_once import NIGHTLY, end_of, on_our_store
from tests.harness.commands import JOBGUARD, Start

pytestmark = on_our_store


def test_a_command_resumes_unless_it_is_to_start_over(client: Client, jobguard_run: Start) -> None:
    """The store is named by options, which the command does not have."""
    script = f'echo "[$JOBGUARD_ONCE_CHECKPOINT]"; {JOBGUARD} checkpoint "a b" --done 1 --total 4 && exit 3'
    options = ("--namespace", client.namespace, *NIGHTLY)
    for again, found in (((), ""), (("--again",), "a b"), (("--again", "--start-over"), "")):
        started = jobguard_run(*options, *again, "--", "sh", "-c", script, JOBGUARD_NAMESPACE="other")
        assert end_of(started) == (3, f"[{found}]\n", "")
    progress = run(client, runs(client).items[0].id).progress
    assert progress
    assert (progress.text, progress.resumable) == ("1 of 4 (25%)", True)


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
