"""Released beats and workers share a database with today's, while its schema is upgraded and later."""

from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from jobguard import Client, observe
from jobguard.postgres.schema import EDITION, schema_sql
from tests.harness import postgres, releases
from tests.harness.postgres import Postgres
from tests.postgres.old_schema import create_as_0_4, edition
from tests.released.mixed_project import project_on, upgrade_and_roll_back

pytestmark = pytest.mark.slow

_RUNNER = """
CREATE ROLE runner LOGIN;
GRANT USAGE ON SCHEMA jobguard TO runner;
GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA jobguard TO runner;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA jobguard TO runner"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Postgres]:
    with postgres.server(tmp_path) as started:
        yield started


@pytest.mark.release
@pytest.mark.parametrize("role", ["app", "runner"], ids=["by itself", "by a separate role"])
def test_an_upgrade_and_a_roll_back_lose_and_repeat_no_run(
    tmp_path: Path, server: Postgres, role: str
) -> None:
    def migrate() -> None:
        assert edition(admin) == 1
        if role == "runner":
            with psycopg.connect(server.url) as owner:
                owner.execute(schema_sql())

    url = server.url_of("app", role)
    with server.admin() as admin, Client(url, timeout=60) as store, project_on(tmp_path, url) as project:
        if role == "runner":
            admin.execute("ALTER DEFAULT PRIVILEGES FOR ROLE app REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
            create_as_0_4(server.url)
            admin.execute(_RUNNER)
        upgrade_and_roll_back(project, releases.build("c577a33b"), store, first=migrate)
        assert edition(admin) == EDITION
        assert observe.cluster(store).notices == []


@pytest.mark.parametrize("release", releases.cases(releases.SINCE_0_5))
def test_an_upgrade_within_an_edition_and_a_roll_back_lose_and_repeat_no_run(
    tmp_path: Path, server: Postgres, release: str
) -> None:
    url = server.url_of("app", "app")
    with server.admin() as admin, Client(url, timeout=60) as store, project_on(tmp_path, url) as project:
        upgrade_and_roll_back(project, releases.build(release), store)
        assert edition(admin) == EDITION
