"""An open page must not keep a site's user signed in."""

import pytest
from playwright.sync_api import Browser, expect

from jobguard import Client
from jobguard_webui import create_app
from tests.webui.conftest import TOKEN, served

pytestmark = pytest.mark.slow


def test_a_page_asks_nothing_while_its_viewer_is_away(client: Client, browser: Browser) -> None:
    app = create_app(client, token=TOKEN, user=lambda _: ("ann", "viewer"))
    with served(app) as url, browser.new_context(base_url=url, timezone_id="UTC") as context:
        tab = context.new_page()
        tab.clock.install()
        tab.goto("/")
        tab.clock.fast_forward("11:00")
        notice = tab.locator("[data-live-notice]")
        expect(notice).to_contain_text("while you are away", timeout=60_000)
        tab.keyboard.press("Shift")
        expect(notice).to_be_hidden(timeout=60_000)
