"""Take the pictures in docs/images from the running demo: `make screenshots`.

Besides the demo's own jobs, an operator adds three, and alarms go to a local mail server. One job fails,
and then a worker is killed in the middle of a digest. The pictures show what the web UI makes of that.
Only this host's name is replaced.
"""

import os
import socket
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from playwright.sync_api import Page

from jobguard import Client, observe, schedules
from jobguard.cli.notify import send_test
from jobguard.demo.processes import DemoSystem, stopped_at_the_end
from jobguard.demo.scenario import JOB, Scenario
from jobguard.runs.keys import Occurrence
from jobguard.settings import Settings
from tests.harness.browser import launched
from tests.harness.mailbox import Mailbox, mailbox

IMAGES = Path(__file__).parents[2] / "docs" / "images"
OPERATOR = schedules.Actor(by="ops", via="cli", reason="new newsletters")
FAILING = "weekly-digest"
JOBS = {
    "morning-digest": schedules.Definition(task="send_digest", cron="0 7 * * *"),
    "monthly-digest": schedules.Definition(task="send_digest", cron="0 6 L * *"),
    FAILING: schedules.Definition(task="send_digest", cron="0 9 * * MON"),
}
RENAME_HOST = """host => {
    const name = new RegExp(`(?<![\\\\w.-])${host.replaceAll(".", "\\\\.")}(?![\\\\w-])`, "g");
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (texts.nextNode()) texts.currentNode.data = texts.currentNode.data.replace(name, "demo");
}"""


def capture(page: Page, path: str, name: str) -> None:
    page.goto(path)
    page.evaluate(RENAME_HOST, socket.gethostname())
    page.screenshot(path=IMAGES / f"{name}.png", full_page=True)


def kill_a_worker(scenario: Scenario) -> Occurrence:
    """Kill the worker that runs the digest, and return that run once the other worker has finished it."""
    run, claim = scenario.until(scenario.half_sent, "a digest to be half sent")
    worker = scenario.system.name_of(claim.pid)
    assert worker is not None
    scenario.kill(worker, "it was running the digest")
    scenario.until(lambda: scenario.verdict(run), "the other worker to finish it")
    scenario.restart_killed_process()
    return run


def fail_a_job(scenario: Scenario, client: Client, mail: Mailbox) -> None:
    """Let the database reject the job's second e-mail, and wait for the alarm."""
    with closing(sqlite3.connect(scenario.system.folder / "outbox.sqlite", timeout=30)) as outbox:
        outbox.execute(f"CREATE UNIQUE INDEX one ON emails (sender) WHERE occurrence LIKE '{FAILING}%'")
    schedules.trigger(client, FAILING, actor=OPERATOR)
    scenario.until(lambda: FAILING in "".join(mail.subjects) or None, f"the alarm about {FAILING}")


def play(system: DemoSystem, client: Client, page: Page, mail: Mailbox) -> None:
    scenario = Scenario(system, client, print)
    page.goto("/sign-in")
    page.fill("[name=name]", OPERATOR.by)
    page.fill("[name=token]", system.web_token)
    page.press("[name=token]", "Enter")
    page.wait_for_url("/")

    send_test(Settings.from_environment(), client, OPERATOR.by)
    for job, definition in JOBS.items():
        schedules.add(client, job, definition, actor=OPERATOR)
    scenario.until(scenario.half_sent, f"the first {JOB} to be half sent")
    fail_a_job(scenario, client, mail)
    capture(page, "/", "failed")

    capture(page, f"/runs/{observe.run_id(kill_a_worker(scenario))}", "run")


def main() -> None:
    IMAGES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, mailbox() as mail:
        os.environ["JOBGUARD_NOTIFY"] = mail.url
        system = DemoSystem(folder=Path(folder), web_token="screenshots-of-the-demo")
        with stopped_at_the_end(system), launched() as browser:
            list(system.start())
            page = browser.new_page(
                base_url=system.web_url, timezone_id="UTC", viewport={"width": 1200, "height": 400}
            )
            with Client(list(system.endpoints.values()), namespace="demo") as client:
                play(system, client, page, mail)
    print("The pictures are in docs/images")


if __name__ == "__main__":
    main()
