"""What an operator does at 03:00, and how many clicks that takes from the first page, also by keyboard."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from flask import Flask
from playwright.sync_api import Browser, Locator, Page, expect

from jobguard import Client, observe, schedules
from jobguard.body.stacks import Call, StackRequests
from jobguard.etcd.txn import put_op
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Open, Verdict
from jobguard.runs.records.worker import Worker, task_digests
from jobguard.runs.summary.job_summary import Day, JobDays
from tests.harness.browser import overflow, violations
from tests.harness.sample_records import NOT_SOON, NOW, done, ended, put, run_of
from tests.webui.browser.conftest import signed_in

pytestmark = pytest.mark.slow

ANN = Actor(by="ann", via="test", reason="asked for")
NIGHTLY = schedules.Definition(task="t", cron=NOT_SOON)
TABS_MAX = 150


@dataclass
class Operator:
    """Uses a page by mouse or by keyboard alone, and counts the clicks. Typing a text is no click."""

    tab: Page
    by_keyboard: bool
    clicks: int = 0

    def press(self, wanted: Locator) -> None:
        self.clicks += 1
        if self.by_keyboard:
            self.reach(wanted)
            self.tab.keyboard.press("Enter")
        else:
            wanted.click()

    def write(self, label: str, text: str) -> None:
        field = self.tab.get_by_label(label, exact=False).first
        if self.by_keyboard:
            self.reach(field)
            self.tab.keyboard.type(text)
        else:
            field.fill(text)

    def reach(self, wanted: Locator) -> None:
        """Press Tab until the element has the focus."""
        expect(wanted).to_be_visible()
        for _ in range(TABS_MAX):
            if wanted.evaluate("each => each === document.activeElement"):
                return
            self.tab.keyboard.press("Tab")
        raise AssertionError(f"{wanted} cannot be reached by keyboard")

    def link(self, name: str) -> Locator:
        return self.tab.get_by_role("link", name=name).first

    def button(self, name: str) -> Locator:
        return self.tab.get_by_role("button", name=name).first

    def finds_no_fault(self) -> None:
        """Check that the page fits on the screen and is accessible. It is the same page by keyboard."""
        if not self.by_keyboard:
            assert overflow(self.tab) == []
            assert violations(self.tab) == []

    def sees(self, text: str) -> None:
        expect(self.tab.get_by_text(text).first).to_be_visible()


@pytest.fixture(
    params=[
        "wide",
        pytest.param("phone", marks=pytest.mark.release),
        pytest.param("keyboard", marks=pytest.mark.release),
    ]
)
def operator(
    request: pytest.FixtureRequest, app: Flask, browser: Browser, client: Client
) -> Iterator[Operator]:
    """Write the jobs first, because the server remembers the first page for a second. Then show it."""
    request.getfixturevalue("night")
    width = 390 if request.param == "phone" else 1440
    with signed_in(app, browser, viewport={"width": width, "height": 900}) as tab:
        yield Operator(tab, by_keyboard=request.param == "keyboard")


@pytest.fixture
def night(client: Client) -> None:
    """The digest hangs, three jobs failed for one reason, and no worker consumes the queue of a run."""
    keys = Keys(client.namespace)
    for job in ("digest", "billing.a", "billing.b", "billing.c", "report"):
        schedules.add(client, job, NIGHTLY, actor=ANN)
    why = "OperationalError: connection to db1 refused"
    ended(
        client,
        *(msgspec.structs.replace(done(f"billing.{each}", 600, Verdict.FAILED), error=why) for each in "abc"),
        *(done("digest", 86400 * day) for day in (5, 4, 3)),
    )
    run = run_of(client, "digest", lease=client.grant(600).id)
    kv = client.get(keys.active(run))
    assert kv
    hangs = encode(msgspec.structs.replace(decode(kv.value, Active), since=NOW - timedelta(hours=24)))
    client.txn(success=[put_op(keys.active(run), hangs, kv.lease), put_op(keys.running(run), hangs)])
    waiting = Open(n=1, r=0, job="report", nominal=NOW - timedelta(hours=2), task="t", published=1)
    waiting = msgspec.structs.replace(waiting, queue="reports")
    idle = Worker(
        worker="celery@w1", host="w1", pid=1, since=NOW, queues=("celery",), tasks=task_digests(["t"])
    )
    put(client, keys.worker(idle.worker), idle)
    put(client, keys.open(waiting.occurrence), waiting)
    today = datetime.now(UTC).date()
    days = [
        Day(date=today - timedelta(days=ago), ran=1, median=960 if ago < 8 else 480, slow=960)
        for ago in range(60, 0, -1)
    ]
    put(client, keys.days("digest"), JobDays(days=days))


def why_did_it_fail(operator: Operator, client: Client) -> int:
    operator.sees("OperationalError: connection to db1 refused")
    return 0


def stop_what_hangs(operator: Operator, client: Client) -> int:
    operator.sees("has been running on")
    operator.press(operator.link("Stop and rerun"))
    operator.write("Reason", "it hangs")
    operator.write("Type the name to confirm", "digest")
    operator.press(operator.button("Stop digest"))
    operator.sees("The run starts again.")
    assert [each.verdict for each in observe.runs(client, job="digest", limit=1).items][:1] == ["waiting"]
    return 2


def see_where_it_hangs(operator: Operator, client: Client) -> int:
    answers = StackRequests(client, {"x": [Call("mail.py", 7, "send")]}.get)  # as its worker does
    answers.start()
    try:
        operator.press(operator.link("Where does it hang?"))
        operator.sees("at line 7 of mail.py")
    finally:
        answers.stop()
    return 1


def run_all_again_that_failed_for_one_reason(operator: Operator, client: Client) -> int:
    operator.press(operator.link("Run all 3 again"))
    operator.press(operator.button("Run the selected jobs again"))
    operator.sees("3 runs start again now")
    return 2


def pause_for_two_hours(operator: Operator, client: Client) -> int:
    operator.press(operator.link("digest"))
    operator.write("Reason to pause", "mail moves")
    operator.press(operator.button("Pause for 2 hours"))
    operator.sees("is paused until")
    return 2


def see_what_failed_last_night(operator: Operator, client: Client) -> int:
    operator.press(operator.link("Undone runs of the last 24 h"))
    expect(operator.tab.get_by_role("heading", name="Runs")).to_be_visible()
    return 1


def see_what_runs_next(operator: Operator, client: Client) -> int:
    operator.sees("Up next")
    return 0


def see_whether_a_job_gets_slower(operator: Operator, client: Client) -> int:
    operator.press(operator.link("digest"))
    operator.sees("A run takes 16 min this week. In the month before, it took 8 min.")
    return 1


def see_why_nothing_runs(operator: Operator, client: Client) -> int:
    operator.press(operator.link("Why does it not start?"))
    operator.sees("No worker consumes queue 'reports'.")
    operator.sees("known to celery@w1")
    return 1


def pause_everything_and_resume(operator: Operator, client: Client) -> int:
    operator.press(operator.tab.get_by_role("link", name="Jobs", exact=True))
    operator.press(operator.link("Pause many"))
    operator.write("Reason", "new database")
    operator.press(operator.button("Until resumed"))
    operator.sees("5 jobs are paused until resumed")
    assert len(observe.schedules(client, paused=True).items) == 5
    operator.press(operator.button("Resume these 5"))
    operator.sees("5 jobs are resumed")
    assert observe.schedules(client, paused=True).items == []
    return 4


def move_a_job_by_two_hours_and_take_it_back(operator: Operator, client: Client) -> int:
    schedules.change(client, "digest", schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    before = schedules.get(client, "digest")
    operator.press(operator.link("digest"))
    operator.press(operator.link("Edit"))
    operator.finds_no_fault()
    operator.write("Starts at", "04:30")
    operator.press(operator.button("See what changes"))
    operator.sees("digest will run at 04:30")
    operator.finds_no_fault()
    operator.press(operator.button("Save"))
    operator.sees("digest is changed")
    assert schedules.get(client, "digest").cron == "30 4 * * *"
    operator.press(operator.link("Revert"))
    operator.sees("digest will run at 02:30")
    operator.press(operator.button("Save"))
    operator.sees("digest is changed")
    assert schedules.get(client, "digest") == before
    return 6


SCENES: list[Callable[[Operator, Client], int]] = [
    why_did_it_fail,
    see_where_it_hangs,
    stop_what_hangs,
    run_all_again_that_failed_for_one_reason,
    pause_for_two_hours,
    see_what_failed_last_night,
    see_what_runs_next,
    see_whether_a_job_gets_slower,
    see_why_nothing_runs,
    pause_everything_and_resume,
    move_a_job_by_two_hours_and_take_it_back,
]


@pytest.mark.parametrize("scene", SCENES, ids=lambda scene: scene.__name__)
def test_it_takes_few_clicks(
    operator: Operator, client: Client, scene: Callable[[Operator, Client], int]
) -> None:
    """Each scene returns how many clicks it may take."""
    allowed = scene(operator, client)
    assert operator.clicks <= allowed
