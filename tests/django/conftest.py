"""Serve a Django site with the app, in processes of its own, because Django can be set up only once."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import requests

from jobguard import Client
from tests.harness.stores import Cluster, Kind

ROOT = Path(__file__).resolve().parents[2]
ROWS = "/admin/django_celery_beat/periodictask/"
JOBS = "/ops/jobs"
PATIENT = {"JOBGUARD_TIMEOUT": "60", "SITE_ADMIN_IS_PATIENT": "1"}
"""The variables of a site that does not take a pause of a busy host for an outage of the store."""
SERVERS = {
    "wsgi": "gunicorn --no-control-socket --bind fd://{} django.core.wsgi:get_wsgi_application()",
    "asgi": "uvicorn --lifespan off --fd {} --factory django.core.asgi:get_asgi_application",
}


@dataclass
class Browser:
    url: str
    cookies: dict[str, str] = field(default_factory=dict)

    def ask(self, method: str, path: str, data: Any = None, **headers: str) -> requests.Response:
        with requests.Session() as session:
            session.trust_env = False
            answer = session.request(
                method,
                self.url + path,
                data=data,
                headers={"Origin": self.url} | headers,
                cookies=self.cookies,
                allow_redirects=False,
                timeout=120,
            )
        for name in re.findall(r'(\w+)=(?:"")?;', answer.headers.get("Set-Cookie", "")):
            self.cookies.pop(name, None)
        self.cookies |= answer.cookies.get_dict()  # type: ignore[arg-type]
        return answer

    def get(self, path: str, **headers: str) -> requests.Response:
        return self.ask("GET", path, **headers)

    def post_to_django(self, path: str, **form: Any) -> requests.Response:
        return self.ask("POST", path, form | {"csrfmiddlewaretoken": self.cookies["csrftoken"]})


@dataclass
class Server:
    url: str
    log: Path

    def browser(self, user: str = "") -> Browser:
        browser = Browser(self.url)
        if user:
            browser.get("/login/")
            assert browser.post_to_django("/login/", username=user, password="secret").status_code == 302
        return browser


@dataclass
class Site:
    folder: Path
    client: Client

    def _how(self, variables: dict[str, str]) -> dict[str, Any]:
        ours = {
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            "DJANGO_SETTINGS_MODULE": "tests.django.project.settings",
            "SITE_NAMESPACE": self.client.namespace,
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_ENDPOINTS": self.client.urls[0],
        }
        return {"cwd": self.folder, "env": os.environ | ours | variables}

    def python(self, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        how = {"capture_output": True, "text": True, "timeout": 240, **self._how(variables)}
        return subprocess.run([sys.executable, *words], check=False, **how)

    def manage(self, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        return self.python("-m", "django", *words, **variables)

    @contextmanager
    def served(self, kind: str = "wsgi", **variables: str) -> Iterator[Server]:
        """The socket exists before the server, so a first request simply waits."""
        log = self.folder / f"{uuid4().hex}.log"
        with socket.create_server(("127.0.0.1", 0)) as listener, log.open("wb") as output:
            command = [sys.executable, "-m", *SERVERS[kind].format(listener.fileno()).split()]
            how = {
                "stdout": output,
                "stderr": output,
                "pass_fds": [listener.fileno()],
                **self._how(variables),
            }
            with subprocess.Popen(command, **how) as process:
                try:
                    yield Server(f"http://127.0.0.1:{listener.getsockname()[1]}", log)
                finally:
                    process.send_signal(signal.SIGKILL if kind == "asgi" else signal.SIGTERM)
                    print(log.read_text()[:6000])


@pytest.fixture(scope="module")
def site(stores: Callable[[Kind], Cluster], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Client(stores("jobguard").endpoints, namespace=uuid4().hex, timeout=30) as client:
        site = Site(tmp_path_factory.mktemp("site"), client)
        filled = site.python("-m", "tests.django.project.fill")
        assert filled.returncode == 0, filled.stderr
        yield site


@pytest.fixture(scope="module")
def servers(site: Site) -> Iterator[dict[str, Server]]:
    """Two web workers of the site, one of each kind."""
    with ExitStack() as stack:
        yield {kind: stack.enter_context(site.served(kind, **PATIENT)) for kind in SERVERS}
