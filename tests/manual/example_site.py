"""The example site that the guides deploy."""

from contextlib import suppress

import requests

from tests.harness.source_tree import ROOT

EXAMPLE = ROOT / "examples" / "django"


def answers(url: str) -> bool:
    with requests.Session() as browser, suppress(requests.ConnectionError):
        browser.trust_env = False
        return browser.get(url).ok
    return False
