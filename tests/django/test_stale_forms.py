"""A stale form is refused in a Django site too."""

from collections.abc import Callable

import pytest
from werkzeug.datastructures import MultiDict

from tests.django.conftest import JOBS, Server, Site
from tests.webui.random_operator.forms import Document
from tests.webui.stale_forms import STORIES

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("story", STORIES)
def test_a_stale_form_is_refused(site: Site, servers: dict[str, Server], story: Callable[..., None]) -> None:
    browser = servers["wsgi"].browser("operator")

    def ask(address: str, form: MultiDict[str, str] | None) -> Document:
        answer = browser.ask("POST", address, form.to_dict()) if form else browser.get(address)
        return Document(address, answer.text, answer.status_code)

    story(site.client, ask, by="operator", root=JOBS)
