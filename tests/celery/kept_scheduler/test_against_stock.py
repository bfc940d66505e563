"""A row is sent at the same minutes as under its scheduler's own beat."""

import json
import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.harness import databases
from tests.harness.stores import Node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("scheduler", "seed"),
    [
        ("django", 1),
        pytest.param("narrowing", 2, marks=pytest.mark.release),
        pytest.param("sqlalchemy", 4, marks=pytest.mark.release),
    ],
)
def test_seeded_rows_are_sent_when_the_stock_beat_sends_them(
    store: Node, tmp_path: Path, scheduler: str, seed: int
) -> None:
    compare(store, str(tmp_path / "db.sqlite3"), scheduler, seed)


@pytest.mark.release
def test_the_rows_of_tenants_are_sent_when_their_stock_beat_sends_them(store: Node) -> None:
    with databases.postgresql() as url:
        compare(store, str(urlsplit(url).port), "tenants", 3)


def compare(store: Node, database: str, scheduler: str, seed: int) -> None:
    variables = {
        "JOBGUARD_ENDPOINTS": store.url,
        "JOBGUARD_NAMESPACE": f"against-{scheduler}",
        "JOBGUARD_TIMEOUT": "60",
        "TEST_DATABASE": database,
    }
    command = [
        sys.executable,
        "-m",
        "tests.celery.kept_scheduler.against_stock",
        scheduler,
        str(seed),
    ]
    played = subprocess.run(
        command, env=os.environ | variables, stdout=subprocess.PIPE, timeout=280, check=True
    )
    stock, ours = json.loads(played.stdout)
    assert len(stock) > 12
    assert ours == stock
