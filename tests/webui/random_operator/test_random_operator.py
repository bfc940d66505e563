"""An operator does everything in a random order. No page or route fails, and all of them agree.

`make test` plays one round with a fixed seed, and `make fuzz` longer ones with other seeds.
"""

import os

import msgspec
import pytest

from jobguard.observe.facts.audit import _what
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import StoredSchedule
from tests.webui.random_operator.actions import ACTIONS
from tests.webui.random_operator.operator import Operator

pytestmark = pytest.mark.slow

ROUNDS = min(int(os.environ.get("FUZZ_TIMES", "1")), 2)


def play(operator: Operator, *, opening_all: bool = True) -> None:
    # Every record is readable here, so the server's excuse that one is not would hide a fault.
    del operator.app.error_handler_spec[None][None][msgspec.DecodeError]
    steps = list(dict.fromkeys(ACTIONS.values())) * ROUNDS
    operator.world.random.shuffle(steps)
    for step in steps:
        print(step.__name__)  # pytest shows the steps that led to a failure
        operator.world.move_on()
        step(operator)
        if opening_all:
            operator.open_all(operator.addresses())
            operator.compare()


@pytest.mark.seeded
@pytest.mark.release
def test_every_action_in_any_order_leaves_all_pages_working_and_in_agreement(operator: Operator) -> None:
    changing = {rule.endpoint for rule in operator.rules(changing=True)}
    assert changing == ACTIONS.keys(), "teach the random operator each action, in actions.py"
    play(operator)
    assert {rule.endpoint for rule in operator.app.url_map.iter_rules()} - operator.succeeded == set()


def test_it_finds_an_audit_log_that_reads_a_repeat_as_a_schedule(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The planted bug: the audit log has no case for "run again", and fails on what it cannot read."""

    def what(audit: Audit) -> str:
        unknown = audit.action == "run again"
        return decode(audit.after.encode(), StoredSchedule).text if unknown else _what(audit)

    monkeypatch.setattr("jobguard.observe.facts.audit._what", what)
    with pytest.raises(AssertionError, match="audit answers 500"):
        play(operator, opening_all=False)
    with pytest.raises(AssertionError, match="GET /audit/ answers 500"):
        operator.open_all(operator.addresses())
