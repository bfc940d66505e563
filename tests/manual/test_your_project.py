"""A reader follows docs/your-project.md with our own store, for a Flask app that knows no jobguard.

They get the mail and the page, and switch off again. Another reader pastes the README's lock section. Only
the ports, the paths and the mail server are the test's. The slow tier's own venv stands in for the installs.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import urllib3

from tests.harness import debian, redis_broker
from tests.harness.mailbox import Mailbox, mailbox
from tests.harness.pages import Shell, blocks
from tests.harness.ports import free_ports
from tests.harness.stores import eventually
from tests.manual.first_switch import run_former_beat, see_the_doctor
from tests.manual.your_project import WITH_OUR_STORE, follow, paste

pytestmark = pytest.mark.timeout(900)

ROOT = Path(__file__).resolve().parents[2]
APP = """
import os
from celery import Celery, Task
from flask import Flask, current_app

site = Flask("shop")

class InAppContext(Task):
    def __call__(self, *args, **kwargs):
        with site.app_context():
            return self.run(*args, **kwargs)

app = Celery("shop", broker="{broker}", task_cls=InAppContext)
every = int(os.environ.get("EVERY", 365 * 86400))
app.conf.beat_schedule = {{"digest": {{"task": "shop.digest", "schedule": every}}}}

@app.task
def digest():
    raise ValueError(current_app.name + " has no subscribers")
"""


@pytest.fixture
def inbox() -> Iterator[Mailbox]:
    with mailbox() as inbox:
        yield inbox


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with redis_broker.running(tmp_path) as broker, closing(Shell(tmp_path)) as shell:
        (tmp_path / "shop.py").write_text(APP.format(broker=broker.url))
        # A busy machine must not look like an outage.
        shell.run("set -m; export JOBGUARD_SESSION_TTL=120 JOBGUARD_TIMEOUT=60")
        yield shell


@pytest.fixture
def localised(shell: Shell, inbox: Mailbox, tmp_path: Path) -> Callable[[str], str]:
    """Return a function that puts the test's addresses and paths into a page."""
    store, peer, web = free_ports(3)
    shell.run(f"export JOBGUARD_STORE_LISTEN_CLIENT_URLS=http://127.0.0.1:{store}")
    shell.run(f"export JOBGUARD_STORE_LISTEN_PEER_URLS=http://127.0.0.1:{peer}")
    ours = {
        ":2379": f":{store}",
        ":8000": f":{web}",
        "relay.example.org:25": f"127.0.0.1:{inbox.port}",
        "~/": f"{tmp_path}/",
        "/path/to/jobguard": str(ROOT),
    }
    return lambda page: re.sub("|".join(map(re.escape, ours)), lambda text: ours[text[0]], page)


def first_page(address: str, token: str) -> str:
    """Sign in with the form, and return the page that follows."""
    with urllib3.PoolManager(retries=False, timeout=60) as browser:
        form = {"token": token, "name": "ann"}
        signed_in = browser.request("POST", f"{address}/sign-in", fields=form, headers={"Origin": address})
        cookie = signed_in.headers["Set-Cookie"].partition(";")[0]
        return browser.request("GET", address, headers={"Cookie": cookie}).data.decode()


def switch_off(shell: Shell, section: str) -> None:
    for job in ("' web '", "' beat '", "' worker '", "' store '"):
        shell.run(f"kill %?{job}; wait %?{job}")
    eventually(lambda: not shell.running(), 240, "every process has ended")
    for command in re.findall(r"`([^`]+)`", section.partition("**To end this trial**")[2]):
        assert shell.run(command)[0] == 0
    shell.run("celery -A shop beat --loglevel INFO > plain.log 2>&1 &")
    eventually(
        lambda: shell.says("cat plain.log", ["celery.beat.PersistentScheduler"]), 240, "Celery's own beat"
    )


@pytest.mark.parametrize(
    "installs",
    [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=pytest.mark.release)],
    ids=["in our venv", "with pip"],
)
def test_a_reader_gets_the_mail_and_the_page(
    shell: Shell, localised: Callable[[str], str], inbox: Mailbox, tmp_path: Path, installs: bool
) -> None:
    if installs:
        shell.run(f"unset PYTHONPATH; export PIP_CONSTRAINT={ROOT / 'constraints.txt'}")
        paste(shell, "python3 -m venv venv && . venv/bin/activate && pip install flask 'celery[redis]'", [])
    else:
        (tmp_path / "jobguard-venv").symlink_to(sys.prefix)
    run_former_beat(shell, "EVERY=1 celery -A shop --broker memory://", until="shop.digest sent")
    follow(localised(WITH_OUR_STORE), shell, tmp_path, installs=installs)
    assert inbox.subjects == ["jobguard: Test message"]

    section = localised((ROOT / "docs" / "web-ui.md").read_text().partition("\n## ")[0])
    follow(section, shell, tmp_path, installs=installs)
    ((address, print_token),) = re.findall(r"Open <(.+?)>.*?`(.+?)`", section)
    eventually(lambda: shell.says("cat web.log", [address]), 240, "the web UI listens")
    assert "All is well" in first_page(address, shell.run(print_token)[1].strip())

    assert (tmp_path / "celerybeat-schedule.taken-over").exists()
    see_the_doctor(shell, "celery -A shop")

    shell.run("jobguard trigger digest")
    eventually(lambda: "jobguard: digest failed" in inbox.subjects, 240, "the alarm")
    assert shell.says("jobguard runs show digest", ["shop has no subscribers"])
    switch_off(shell, WITH_OUR_STORE)


@pytest.mark.slow
def test_a_reader_pastes_the_readmes_commands_and_releases_a_lock(
    shell: Shell, localised: Callable[[str], str], tmp_path: Path
) -> None:
    section = (ROOT / "README.md").read_text().partition("\n## Locks")[2].partition("\n## ")[0]
    start_store, hold_lock, release = (
        f"```console\n{block}```" for block in blocks(localised(section).replace("\\\n", ""), "console")
    )
    for name, value in debian.environment("curl").items():
        shell.run(f"export {name}={value}")
    shell.run(f"PATH=$PATH:{debian.program(*debian.CURL).parent}")
    shell.run(localised("export JOBGUARD_ENDPOINTS=http://127.0.0.1:2379"))
    follow(start_store + "\n" + hold_lock, shell, tmp_path, installs=False)
    eventually(lambda: shell.says("jobguard locks list", ["reports"]), 240, "the lock is held")
    eventually(lambda: shell.says("cat web.log", [localised("127.0.0.1:8000")]), 240, "the web UI listens")
    follow(release, shell, tmp_path, installs=False)
    assert shell.says("jobguard locks list", ["No lock is held."])
