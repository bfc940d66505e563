"""The manual's lines mount the web UI in a Flask site and in a FastAPI site."""

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import requests
import uvicorn

from jobguard import Client
from tests.harness.pages import blocks
from tests.webui.conftest import OURS, TOKEN, served

SECTION = (Path(__file__).parents[2] / "docs" / "web-ui.md").read_text().split("## Inside your site")[1]
FLASK, FASTAPI = blocks(SECTION, "python")


@contextmanager
def served_by_uvicorn(app: Any) -> Iterator[str]:
    server = uvicorn.Server(uvicorn.Config(app, loop="asyncio", ws="none", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


@pytest.mark.parametrize(
    ("lines", "serve"), [(FLASK, served), (FASTAPI, served_by_uvicorn)], ids=["flask", "fastapi"]
)
def test_five_lines_mount_it(lines: str, serve: Any, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len([line for line in lines.splitlines() if line]) <= 5
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", client.urls[0])
    monkeypatch.setenv("JOBGUARD_NAMESPACE", client.namespace)
    monkeypatch.setenv("JOBGUARD_TIMEOUT", "60")
    monkeypatch.setenv("JOBGUARD_WEB_TOKEN", TOKEN)
    names: dict[str, Any] = {"__name__": __name__}
    exec(lines, names)
    names["app"].get("/own")(lambda: "the site's own page")
    with serve(names["app"]) as url, requests.Session() as browser:
        browser.trust_env = False
        assert "own page" in browser.get(f"{url}/own").text
        sign_in = browser.get(f"{url}/jobs/runs/").url
        assert sign_in.startswith(f"{url}/jobs/sign-in")
        page = browser.post(sign_in, {"token": TOKEN, "next": "/runs/"}, headers=OURS)
        assert (page.url, client.namespace in page.text) == (f"{url}/jobs/runs/", True)
        assert browser.get(url + re.findall(r'"stylesheet" href="(.*?)"', page.text)[0]).ok
        assert browser.get(f"{url}/jobs/metrics", headers={"Authorization": f"Bearer {TOKEN}"}).ok
