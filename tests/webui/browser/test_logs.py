"""An operator reads the log of a real worker's running and successful run, and a viewer sees neither."""

from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from jobguard import Client, observe
from jobguard.inputs.masking import MASK
from jobguard.operate import people
from jobguard_webui import auth
from tests.harness import redis_broker
from tests.harness.browser import overflow, violations
from tests.harness.sample_records import ANN
from tests.harness.stores import Cluster
from tests.harness.workers import Bench

pytestmark = pytest.mark.slow

LINE = f"row 7 is skipped: password={MASK}"


def test_only_an_operator_sees_the_log_of_a_run(
    store: Cluster, client: Client, tab: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)
    assert tab.context.browser
    with (
        redis_broker.running(tmp_path) as redis,
        closing(
            Bench(tmp_path, store.nodes[0], redis.url, backend=redis.url, namespace=client.namespace)
        ) as bench,
        tab.context.browser.new_page(base_url=tab.url) as viewer,
    ):
        viewer.goto("/")
        viewer.get_by_role("textbox", name="Token", exact=True).fill(
            people.add(client, "bob", "viewer", actor=ANN)
        )
        viewer.keyboard.press("Enter")
        viewer.wait_for_url(tab.url)
        bench.worker(app="tests.celery.insight_app", JOBGUARD_RECORD_ALL_LOGS="1")
        run = bench.plan("import", "tolerant")
        bench.send(run, "tolerant", 1, str(bench.gate("end")))
        bench.started(run)
        path = f"/runs/{observe.run_id(run)}"

        tab.goto(path)
        tab.get_by_role("link", name="Show its stack").click()
        expect(tab.get_by_role("region", name="Log lines until")).to_contain_text(LINE)
        assert (overflow(tab), violations(tab)) == ([], [])
        assert viewer.request.get(f"{path}/stack").status == 403

        bench.gate("end").touch()
        assert bench.verdict(run).verdict == "ran"
        tab.goto(path)
        expect(tab.get_by_role("region", name="Last log lines")).to_contain_text(LINE)
        viewer.goto(path)
        expect(viewer.get_by_role("heading", level=1)).to_have_text("import")
        assert "row 7" not in viewer.content()
