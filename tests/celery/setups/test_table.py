"""The table of set-ups is complete. `make setups` plays it."""

import re
from itertools import combinations

from tests.celery.setups.table import CELERYS, SETUPS
from tests.harness.forked import ROOT

VALUES = (
    tuple(CELERYS),
    ("prefork", "threads", "solo", "gevent"),
    ("redis", "rabbitmq", "sqs"),
    ("direct", "topic"),
    ("code", "django"),
)


def test_every_pair_occurs_that_celery_can_run() -> None:
    pairs = {(a, b) for ones, others in combinations(VALUES, 2) for a in ones for b in others}
    assert {pair for each in SETUPS for pair in combinations(each[: len(VALUES)], 2)} == pairs - {
        ("sqs", "topic")
    }


def test_it_has_each_release_from_the_oldest_allowed_to_the_pinned_one() -> None:
    (oldest,) = re.findall(r'"celery>=5\.(\d+)', (ROOT / "pyproject.toml").read_text())
    (newest,) = re.findall(r"^celery==5\.(\d+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert list(CELERYS) == [f"5.{minor}" for minor in range(int(oldest), int(newest) + 1)]
