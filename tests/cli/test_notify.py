"""`jobguard notify`, `jobguard acknowledge`, and the options that describe a job."""

from pathlib import Path

import pytest

from jobguard import Client, schedules
from jobguard.observe.facts.alarms import alarms
from tests.alarms.desk import SECRET, TOKEN, Desk, chat_url, titles
from tests.alarms.webhook_events import told
from tests.cli.conftest import Run
from tests.harness.receiver import receiver


def test_a_test_message_goes_to_each_receiver(
    client: Client, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    nothing = run("notify", "test")
    assert (nothing.exit_code != 0, "set JOBGUARD_NOTIFY" in nothing.stderr) == (True, True)
    with receiver() as chat, receiver() as program:
        monkeypatch.setenv("JOBGUARD_NOTIFY", chat_url(chat))
        monkeypatch.setenv("JOBGUARD_WEBHOOK", program.url)
        monkeypatch.setenv("JOBGUARD_WEBHOOK_SECRET", SECRET)
        sent = run("notify", "test")
        assert (sent.exit_code, told(program.requests[0])) == (0, ("", "test"))
        assert titles(chat)[0].endswith("Test message")
        assert "No real alarms go to mmost, webhook yet. If the beats are still starting" in sent.stderr
        assert alarms(client).delivered_at
        chat.status = 403
        refused = run("notify", "test")
    assert refused.exit_code == 1
    assert refused.stdout.splitlines()[1:] == ["mmost     failed: it answered 403", "webhook   accepted"]
    assert TOKEN not in sent.output + refused.output
    assert "No beat and no web UI sends alarms" in run("notify", "status").stderr


def test_a_test_message_goes_to_the_receivers_of_the_named_folder(run: Run, tmp_path: Path) -> None:
    with receiver() as chat:
        (tmp_path / "settings.toml").write_text(f'notify = ["{chat_url(chat)}"]')
        assert run("notify", "test", "--config-dir", str(tmp_path)).exit_code == 0
        assert titles(chat)[0].endswith("Test message")


def test_status_shows_who_has_acknowledged_a_problem(client: Client, run: Run) -> None:
    desk = Desk(client)
    desk.add("digest")
    assert "names no current problem" in run("acknowledge", "digest").stderr
    desk.fail("digest")
    assert run("acknowledge", "digest", "--reason", "on my way").stdout == "Acknowledged: digest failed.\n"
    status = run("status")
    assert (status.exit_code, "acknowledged by" in status.stdout, ": on my way" in status.stdout) == (
        1,
        True,
        True,
    )
    run("acknowledge", "digest", "--undo")
    assert "acknowledged" not in run("status").stdout
    desk.close()


def test_a_change_keeps_what_was_said_about_a_job(client: Client, run: Run) -> None:
    run("schedules", "add", "digest", "--task", "t", "--every", "1h", "--owner", "ann", "--alert-after", "2")
    run("schedules", "change", "digest", "--runbook", "https://wiki.example.org/")
    found = schedules.get(client, "digest")
    assert (found.owner, found.alert_after, found.runbook) == ("ann", 2, "https://wiki.example.org/")
    assert "ann" in run("jobs", "digest").stdout
    assert "runbook cannot be used" in run("schedules", "change", "digest", "--runbook", "wiki").stderr
