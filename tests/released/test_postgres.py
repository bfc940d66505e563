"""Beats and workers of the latest release share a database with today's."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jobguard import Client
from jobguard.postgres.schema import EDITION
from tests.harness import postgres, releases
from tests.harness.postgres import Postgres
from tests.postgres.old_schema import edition
from tests.released.mixed_project import project_on, upgrade_and_roll_back

pytestmark = pytest.mark.slow


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Postgres]:
    with postgres.server(tmp_path) as started:
        yield started


def test_an_upgrade_and_a_roll_back_lose_and_repeat_no_run(tmp_path: Path, server: Postgres) -> None:
    url = server.url_of("app", "app")
    with server.admin() as admin, Client(url, timeout=60) as store, project_on(tmp_path, url) as project:
        upgrade_and_roll_back(project, releases.build(releases.LATEST), store)
        assert edition(admin) == EDITION
