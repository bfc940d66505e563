"""Celery and kombu are real in a fleet, so an update of theirs may bring addresses back into a history."""

from itertools import permutations

import kombu.common
import pytest
from celery import Celery
from celery.beat import ScheduleEntry
from celery.worker.request import Request
from kombu.asynchronous.timer import Timer
from kombu.pidbox import Mailbox

from tests.simulation.fleet import addresses


@pytest.fixture(autouse=True)
def _installed(monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, name in (
        (Timer, "_enter"),
        (ScheduleEntry, "__lt__"),
        (Request, "__hash__"),
        (kombu.common, "generate_oid"),
    ):
        monkeypatch.setattr(owner, name, getattr(owner, name))  # so that it is put back afterwards
    addresses._asked.clear()
    addresses.install()


def test_every_second_question_has_the_queue_for_answers_of_the_one_before() -> None:
    questions = [Mailbox("celery")(connection=None) for _ in range(4)]
    first, second, third, fourth = (each.reply_queue.name for each in questions)
    assert first == second != third == fourth


def test_entries_that_are_due_at_the_same_time_are_sent_by_name() -> None:
    app = Celery(set_as_current=False)
    for names in permutations("abc"):
        entries = [ScheduleEntry(name, "task", schedule=5, app=app) for name in names]
        assert [each.name for each in sorted(entries)] == ["a", "b", "c"]


def test_timers_that_are_due_at_the_same_time_fire_in_turn() -> None:
    timer = Timer()
    entries = sorted((timer.Entry(print) for _ in range(3)), key=id, reverse=True)
    for each in entries:
        timer.enter_at(each, eta=1.0)
    assert [each.entry for each in timer.queue] == entries
