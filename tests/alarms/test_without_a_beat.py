"""Commands from cron raise alarms through the web UI's gunicorn workers, with no beat anywhere."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from jobguard import Client, observe
from tests.alarms.desk import SECRET, TOKEN, chat_texts, chat_url, titles
from tests.alarms.webhook_events import told
from tests.harness import forked
from tests.harness.mailbox import Mailbox
from tests.harness.ports import free_ports
from tests.harness.receiver import Receiver, receiver
from tests.harness.stores import eventually

pytestmark = pytest.mark.slow

JOBS = [f"dump-{number:02}" for number in range(12)]


def test_twelve_commands_fail_for_one_reason_and_recover(
    client: Client, service: Receiver, mail: Mailbox, tmp_path: Path
) -> None:
    env = {**os.environ, "JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    env |= {"JOBGUARD_TIMEOUT": "30", "JOBGUARD_SESSION_TTL": "120", "JOBGUARD_WEB_TOKEN": "t" * 40}
    script = f"test -e {tmp_path}/up || {{ echo the database is down; exit 3; }}"

    def run_all(*options: str) -> set[int]:
        line = [forked.JOBGUARD, "run", "--cron", "0 0 1 1 *", "--zone", "UTC"]
        line += ["--owner", "Databases", *options]
        commands = ([*line, "--once", job, "--", "sh", "-c", script] for job in JOBS)
        started = [forked.popen(each, env=env, stdout=subprocess.DEVNULL) for each in commands]
        return {each.wait(timeout=100) for each in started}

    def candidates() -> list[int]:
        return [each.candidates for each in observe.leaders(client).items]

    assert run_all() == {3}
    with receiver() as program, (tmp_path / "web.log").open("wb") as log:
        alarms = {"JOBGUARD_NOTIFY": f"{chat_url(service)} {mail.url}", "JOBGUARD_WEBHOOK": program.url}
        options = ["--workers", "2", "--bind", f"127.0.0.1:{free_ports(1)[0]}", "--no-control-socket"]
        web = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, "jobguard_webui:create_app()"],
            env=env | alarms | {"JOBGUARD_WEBHOOK_SECRET": SECRET},
            stderr=log,
        )
        try:
            eventually(lambda: candidates() == [2, 2], within=90)
            eventually(lambda: service.requests and mail.mails and len(program.requests) >= 12, within=90)
            (tmp_path / "up").touch()
            assert run_all("--again") == {0}
            eventually(lambda: min(len(service.requests), len(mail.mails), len(program.requests) // 12) >= 2)
        finally:
            web.terminate()
            web.wait(timeout=60)
    said = ["12 jobs failed for one reason", "Recovered: 12 jobs failed for one reason"]
    assert titles(service) == [each.partition(": ")[2] for each in mail.subjects] == said
    assert "the command ended with exit code 3" in chat_texts(service)[0]
    assert "the database is down" not in chat_texts(service)[0], "a command's output is private"
    assert "Owner: Databases" in chat_texts(service)[0]
    events = [(job, event) for job in JOBS for event in ("failed", "recovered")]
    assert sorted(map(told, program.requests)) == events
    assert candidates() == []
    assert TOKEN not in (tmp_path / "web.log").read_text()
