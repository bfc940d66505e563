"""The commands of examples/README.md run the Flask example's tests, its release step and its Procfile."""

import re
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import requests

from tests.harness import postgres
from tests.harness.pages import Shell, blocks, steps
from tests.harness.ports import REFUSING, free_ports
from tests.harness.redis_broker import running as redis
from tests.harness.source_tree import ROOT
from tests.harness.stores import eventually
from tests.manual.example_site import answers
from tests.manual.your_project import paste

pytestmark = pytest.mark.slow

SECTION = (ROOT / "examples" / "README.md").read_text().partition("## Flask")[2].partition("\n## ")[0]
(_, _, PYTEST), (*EXPORTS, (RELEASE,), (START,)) = map(steps, blocks(SECTION, "console"))
NEW_MODEL = "\n\nclass Coupon(db.Model):\n    id = db.Column(db.Integer, primary_key=True)\n"
WAITS = "the hold stays until you have restarted the beats and workers"


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    return shutil.copytree(ROOT / "examples" / "flask", tmp_path / "shop")


@pytest.fixture
def shell(shop: Path) -> Iterator[Shell]:
    with closing(Shell(shop)) as shell:
        yield shell


def test_the_manual_has_the_examples_release_step(shop: Path) -> None:
    (step,) = re.findall(r"^release: (.*)", (shop / "Procfile").read_text(), re.MULTILINE)
    assert f"`{step}`" in (ROOT / "docs" / "containers.md").read_text()


def test_its_tests_need_no_store_and_no_broker(shell: Shell) -> None:
    shell.run(f"export JOBGUARD_ENDPOINTS=http://{REFUSING} REDIS_URL=redis://{REFUSING}")
    paste(shell, PYTEST[0], PYTEST[1:])


@pytest.mark.timeout(900)
def test_its_procfile_and_its_release_step(
    shop: Path, shell: Shell, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    def succeeds(command: str) -> str:
        code, printed = shell.run(command)
        assert code == 0
        return printed

    (port,) = free_ports(1)
    site = f"http://127.0.0.1:{port}"
    with (
        postgres.server(tmp_path) as server,
        redis(tmp_path / "redis") as broker,
        server.admin() as database,
        requests.Session() as browser,
    ):
        browser.trust_env = False
        for (export,) in EXPORTS:
            succeeds(export.replace("shop@127.0.0.1/shop", f"app@127.0.0.1:{server.port}/app"))
        # honcho makes a Unix socket there, whose path must be short.
        succeeds(f"export REDIS_URL={broker.url} PORT={port} TMPDIR={tmp_path_factory.mktemp('t')}")
        succeeds(RELEASE)
        succeeds(START)
        eventually(lambda: answers(f"{site}/jobs/"), 180, "the web UI answers")
        assert browser.post(f"{site}/orders").status_code == 201
        # A digest counts the orders before the whole second for which it is planned.
        database.execute("""UPDATE "order" SET placed = placed - interval '1 minute'""")
        eventually(lambda: shell.run("jobguard trigger digest")[0] == 0, 180, "a beat has the job")
        eventually(lambda: shell.says("jobguard runs list", ["Ran on celery@"]), 180, "the digest runs")
        assert database.execute("SELECT orders FROM digest").fetchall() == [(1,)]
        assert database.execute("SELECT resource FROM jobguard_guards").fetchall() == [("digest",)]
        browser.headers["Authorization"] = f"Bearer {succeeds('echo $JOBGUARD_WEB_TOKEN').strip()}"
        assert 'schedule="digest"' in browser.get(f"{site}/jobs/metrics").text

        assert "No changes in schema detected" in succeeds("flask db migrate")
        assert len(list(shop.glob("migrations/versions/*.py"))) == 1
        assert "jobguard hold:" not in succeeds(RELEASE)

        source = (shop / "shop.py").read_text() + NEW_MODEL
        (shop / "shop.py").write_text(source)
        succeeds("flask db migrate")
        assert WAITS in succeeds(RELEASE)
        assert database.execute("SELECT count(*) FROM coupon").fetchone() == (0,)

        (shop / "shop.py").write_text(f"import a_missing_package\n{source}")
        assert shell.run(RELEASE)[0] != 0
        # honcho must end its own processes, because they have left the shell's session.
        shell.run("kill $(jobs -p); wait")
