"""The web UI works behind Debian's nginx with the configuration in docs/web-ui.md."""

import http.client
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlencode

import pytest

from jobguard import Client
from jobguard_webui import create_app
from tests.harness.debian import NGINX, environment, program
from tests.harness.nginx import MAIN
from tests.harness.ports import free_ports
from tests.harness.stores import Kind, eventually
from tests.webui.conftest import TOKEN, served

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "web-ui.md").read_text()


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


@pytest.fixture
def port(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Return the port of an nginx in front of the web UI, which is set up as documented."""
    (location,) = re.findall(r"```nginx\n(.*?)```", PAGE, re.DOTALL)
    (variable,) = re.findall(r"(JOBGUARD_WEB_PROXIES)=1", PAGE)
    monkeypatch.setenv(variable, "1")
    (port,) = free_ports(1)
    with served(create_app(client, token=TOKEN)) as url:
        server = f"server {{ listen 127.0.0.1:{port}; {location.replace('http://127.0.0.1:8000', url)} }}"
        (tmp_path / "nginx.conf").write_text(MAIN.format(server=server))
        command = [program(*NGINX), "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]
        nginx = subprocess.Popen(command, env=environment("nginx"))
        try:
            eventually(lambda: ask(port, "GET", "/jobs/livez")[0] == 200, what="an answer from nginx")
            yield port
        finally:
            nginx.terminate()
            nginx.wait()


def ask(port: int, method: str, path: str, body: str = "", **headers: str) -> tuple[int, dict[str, str], str]:
    """Send what a browser sends over plain HTTP. There it does not say which site a request comes from."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        named = {
            "Host": "jobs.example.org",
            **{name.replace("_", "-"): text for name, text in headers.items()},
        }
        connection.request(method, path, body, named)
        answer = connection.getresponse()
        return answer.status, dict(answer.getheaders()), answer.read().decode()
    except ConnectionRefusedError:
        return 0, {}, ""
    finally:
        connection.close()


def test_people_sign_in_through_a_plain_proxy_under_a_prefix(port: int) -> None:
    form = {"Content_Type": "application/x-www-form-urlencoded"}
    signing_in = urlencode({"token": TOKEN, "name": "ada", "next": "/runs/"})
    status, headers, _ = ask(port, "GET", "/jobs/runs/")
    assert (status, headers["Location"]) == (303, "/jobs/sign-in?next=/runs/")
    other_site = {**form, "Origin": "http://evil.example", "X_Forwarded_Host": "evil.example"}
    assert ask(port, "POST", "/jobs/sign-in", signing_in, **other_site)[0] == 403
    status, headers, _ = ask(
        port, "POST", "/jobs/sign-in", signing_in, **form, Origin="http://jobs.example.org"
    )
    assert (status, headers["Location"]) == (303, "/jobs/runs/")
    status, _, page = ask(port, "GET", "/jobs/runs/", Cookie=headers["Set-Cookie"].partition(";")[0])
    assert status == 200
    addresses = re.findall(r'(?:href|src|action)="(/[^"]*)"', page)
    assert "/jobs/static/live.js" in addresses
    assert [each for each in addresses if not each.startswith("/jobs/")] == []


def test_the_api_names_its_address_behind_the_proxy(port: int) -> None:
    _, _, told = ask(port, "GET", "/jobs/api/v1/openapi.json", Authorization=f"Bearer {TOKEN}")
    assert '"servers":[{"url":"/jobs/api/v1"}]' in told
