"""A stale form is refused on PostgreSQL too, and for a person whom a proxy has signed in."""

from collections.abc import Callable

import pytest
from flask.testing import FlaskClient

from jobguard import Client
from jobguard.operate import people
from jobguard_webui import auth, create_app
from tests.harness.sample_records import ANN
from tests.harness.stores import Kind
from tests.webui.conftest import TOKEN
from tests.webui.stale_forms import STORIES, asking

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("story", STORIES)]


@pytest.fixture(scope="module", params=["jobguard", "postgres"])
def kind(request: pytest.FixtureRequest) -> Kind:
    return request.param  # type: ignore[no-any-return]


def test_with_a_token(client: Client, pages: FlaskClient, story: Callable[..., None]) -> None:
    story(client, asking(pages, {}), by="ada (shared token)")


def test_signed_in_by_a_proxy(
    client: Client, monkeypatch: pytest.MonkeyPatch, story: Callable[..., None]
) -> None:
    monkeypatch.setenv(auth.HEADER, "X-User")
    monkeypatch.setenv(auth.FROM, "127.0.0.1")
    people.add(client, "cy", "operator", actor=ANN)
    story(client, asking(create_app(client, token=TOKEN).test_client(), {"X-User": "cy"}), by="cy")
