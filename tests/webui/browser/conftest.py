"""Test the pages in a real browser, on our store alone."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from flask import Flask
from playwright.sync_api import Browser, Page

from tests.harness.browser import launched
from tests.harness.stores import Kind
from tests.webui.conftest import TOKEN, served


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launched() as browser:
        yield browser


@contextmanager
def signed_in(app: Flask, browser: Browser, **options: Any) -> Iterator[Page]:
    """Open a tab of a real browser, sign in as ada, and show the first page. `options` are Playwright's."""
    with served(app) as url:
        context = browser.new_context(base_url=url, **options)
        tab = context.new_page()
        tab.goto("/")
        tab.get_by_role("textbox", name="Token", exact=True).fill(TOKEN)
        tab.get_by_label("Your name").fill("ada")
        tab.keyboard.press("Enter")
        tab.wait_for_url(f"{url}/")
        yield tab
        context.close()


@pytest.fixture
def tab(app: Flask, browser: Browser) -> Iterator[Page]:
    """Return a tab of a real browser, which has signed in as ada and shows the first page."""
    with signed_in(app, browser) as tab:
        yield tab
