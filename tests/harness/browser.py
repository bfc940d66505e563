"""Open pages in a real browser: Debian's Chromium without its window, driven by Playwright."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.harness.debian import CHROMIUM, environment, program

AXE = {
    "runOnly": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"],
    "resultTypes": ["violations"],  # otherwise, axe also describes each element that has passed
}

FONTS = """<fontconfig>
  <dir>{root}/usr/share/fonts</dir>
  <cachedir>{cache}</cachedir>
  <match><edit name="family" mode="append_last"><string>Liberation Sans</string></edit></match>
</fontconfig>"""


@contextmanager
def launched() -> Iterator[Browser]:
    """Start a browser that has the same fonts on every machine."""
    # A page updates itself only every 2 s, so Playwright's 5 s leave too little for a busy host.
    expect.set_options(timeout=30_000)
    binary = program(*CHROMIUM)
    root = Path(str(binary).removesuffix(CHROMIUM[1]))
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        fonts = Path(folder, "fonts.conf")
        fonts.write_text(FONTS.format(root=root, cache=folder))
        browser = playwright.chromium.launch(
            executable_path=binary,
            env={**os.environ, **environment("chromium-headless-shell"), "FONTCONFIG_FILE": str(fonts)},
        )
        yield browser
        browser.close()


def violations(page: Page) -> list[str]:
    """Return what axe finds wrong with a page for people who need a keyboard, a screen reader or contrast."""
    page.wait_for_load_state()
    found: list[dict[str, Any]] = Axe().run(page, options=AXE).response["violations"]
    return [f"{each['id']}: {node['html']}" for each in found for node in each["nodes"]]


def overflow(page: Page) -> list[str]:
    """Return what is cut off at the right edge of the page, or of a box that scrolls sideways."""
    page.wait_for_load_state()  # after a click the page may have no style yet
    found: list[str] = page.evaluate("""() =>
        [document.scrollingElement, ...document.querySelectorAll("body *")]
            .filter(box => box.scrollWidth > box.clientWidth + 1 && box.clientWidth > 1)
            .filter(box => box === document.scrollingElement || getComputedStyle(box).overflowX !== "visible")
            .map(box => `${box.tagName}.${box.className}: ${box.scrollWidth} of ${box.clientWidth} px`)""")
    return found
