"""Test the web UI against real stores: ours and etcd."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from uuid import uuid4

import pytest
from flask import Flask
from flask.testing import FlaskClient
from jinja2 import FileSystemBytecodeCache
from werkzeug.datastructures import Headers
from werkzeug.routing import Rule
from werkzeug.serving import make_server

from jobguard import Client
from jobguard_webui import create_app
from tests.harness.ports import free_ports
from tests.harness.stores import KINDS, Cluster, Kind
from tests.webui.conforming import Conforming

TOKEN = "a token for tests"
OURS = {"Sec-Fetch-Site": "same-origin"}


@pytest.fixture
def own_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a server of only these pages. Unlike a site, it exits if a setting is wrong."""
    monkeypatch.setattr("sys.argv", ["gunicorn", "jobguard_webui:create_app()"])


@pytest.fixture(scope="session", params=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    return request.param  # type: ignore[no-any-return]


@pytest.fixture(scope="module")  # a module with a `kind` of its own must not leave its store to the next one
def store(kind: Kind, stores: Callable[[Kind], Cluster]) -> Cluster:
    return stores(kind)


@pytest.fixture(scope="session", autouse=True)
def apps_are_made_fast(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Compile each template once, and the code that builds a URL only when a test needs that URL.

    Each test has an app of its own, and would spend most of its time on these two.
    """
    templates = FileSystemBytecodeCache(str(tmp_path_factory.mktemp("templates")))
    compile_builder = Rule._compile_builder

    def when_needed(rule: Rule, append_unknown: bool) -> Callable[..., Any]:
        builder = cache(lambda: compile_builder(rule, append_unknown))
        return lambda *args, **values: builder()(*args, **values)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Flask, "jinja_options", {"bytecode_cache": templates})
        patch.setattr(Rule, "_compile_builder", when_needed)
        yield


@pytest.fixture
def client(store: Cluster) -> Iterator[Client]:
    # Pages show the namespace. If it had the name of the test, every text that a test expects would be there.
    with Client(store.endpoints, namespace=uuid4().hex, timeout=30) as client:
        yield client


@pytest.fixture
def app(client: Client) -> Flask:
    app = create_app(client, token=TOKEN)
    app.test_client_class = Conforming
    return app


@pytest.fixture
def stranger(app: Flask) -> FlaskClient:
    """Return a browser that has not signed in."""
    return app.test_client()


@pytest.fixture
def pages(app: Flask) -> FlaskClient:
    """Return a browser that has signed in as ada."""
    browser = app.test_client()
    answer = browser.post("/sign-in", data={"token": TOKEN, "name": "ada"}, headers=OURS)
    assert answer.status_code == 303
    return browser


class Bearer(Conforming):
    """A program that sends the token with every request."""

    def open(self, *args: Any, **how: Any) -> Any:
        how["headers"] = Headers({"Authorization": f"Bearer {TOKEN}"} | dict(how.get("headers") or {}))
        return super().open(*args, **how)


@pytest.fixture
def api(app: Flask) -> FlaskClient:
    return Bearer(app, app.response_class)


@contextmanager
def served(app: Flask) -> Iterator[str]:
    (port,) = free_ports(1)
    server = make_server("127.0.0.1", port, app, threaded=True)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def sign_in(app: Flask, token: str, name: str = "") -> FlaskClient:
    browser = app.test_client()
    answer = browser.post("/sign-in", data={"token": token, "name": name}, headers=OURS)
    assert answer.status_code == 303
    return browser
