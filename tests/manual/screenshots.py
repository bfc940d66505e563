"""Take the pictures in docs/images: `make screenshots`. They show the sample data of `sample_day`."""

import tempfile
from pathlib import Path

from playwright.sync_api import Browser

from jobguard import Client, observe
from jobguard_webui import create_app
from tests.harness.browser import launched
from tests.harness.stores import running
from tests.manual.sample_day import KILLED, ONE_PROBLEM, TWO_PROBLEMS, at, shop
from tests.webui.conftest import served

IMAGES = Path(__file__).parents[2] / "docs" / "images"


def capture(browser: Browser, client: Client, path: str, name: str, *, height: int | None = None) -> None:
    """Take a picture of a page, down to `height` or else to its end."""
    app = create_app(client, token="a token for the pictures", user=lambda _: ("ada", "admin"))
    with served(app) as url:
        page = browser.new_page(timezone_id="UTC", viewport={"width": 1280, "height": height or 400})
        page.goto(url + path)
        page.screenshot(path=IMAGES / f"{name}.png", full_page=height is None)
        page.close()


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        running("jobguard", Path(folder)) as store,
        Client(store.endpoints, namespace="shop", timeout=30) as client,
        launched() as browser,
    ):
        week = shop(client)
        week.play(ONE_PROBLEM)
        with at(ONE_PROBLEM):
            capture(browser, client, "/", "now", height=790)
            capture(browser, client, f"/runs/{observe.run_id(KILLED)}", "run")
        week.play(TWO_PROBLEMS)
        week.take_locks()
        with at(TWO_PROBLEMS):
            capture(browser, client, "/", "failed")
    print("The pictures are in docs/images")


if __name__ == "__main__":
    main()
