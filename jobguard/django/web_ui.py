"""Run the Flask application of the web UI inside a Django site, whether that uses WSGI or ASGI.

It sends no alarms, unlike `jobguard web`, because each of the site's workers would need threads for that.
"""

import secrets
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from django.http import HttpRequest, HttpResponse
from django.urls import get_script_prefix
from django.utils.cache import patch_cache_control
from django.utils.crypto import salted_hmac
from flask import Response
from flask import request as asked
from werkzeug.exceptions import Forbidden
from werkzeug.test import EnvironBuilder

from jobguard.client import Client
from jobguard.django import rights
from jobguard.errors import Unavailable
from jobguard.observe.facts.beats import schedulers
from jobguard.observe.health.jobs.check import HealthCheck
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.postgres.installing import create_only_for_writes
from jobguard.runs.records.operator import Role
from jobguard.settings import Settings
from jobguard_webui.app import STORE_TIMEOUT_S, build, client_for
from jobguard_webui.auth import FOR_VIEWERS, SAFE, Choice, SiteUser, Visitor, site_user
from jobguard_webui.formats import state_name
from jobguard_webui.outages import Store
from jobguard_webui.shared_token import configured_token

# These headers are not passed on to Flask. Django has read the body, and knows the host behind its proxies.
# Its middleware may need to read a page, so the page must not be compressed.
_NOT_PASSED_ON = ("Content-Length", "Transfer-Encoding", "Host", "Accept-Encoding")
# The SiteUser has this key in the WSGI environment, which no header can set.
_USER = "jobguard.site_user"
_CHOICES: tuple[Choice, ...] = ("add", "change")


class WebUI:
    def __init__(self, settings: Settings, another_environment: Callable[[Client], str]) -> None:
        self._another_environment = another_environment
        client = client_for(settings)
        create_only_for_writes(client.urls[0])
        shared = configured_token(settings.config_dir)
        # Without a shared token, a random one takes its place, so only personal tokens open the API.
        token = shared.value if shared else secrets.token_urlsafe()
        secret = salted_hmac("jobguard", "web UI", algorithm="sha256").hexdigest()
        self._app = build(client, token, site=lambda request: request.environ[_USER], secret=secret)
        self._app.before_request(self._refuse_forms_of_another_environment)
        self.store: Store = self._app.extensions["jobguard_store"]
        self._health = HealthCheck(client)
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="jobguard-admin")

    def answer_user(
        self, request: HttpRequest, path: str, role: Role, edit_url: Callable[[str], str]
    ) -> HttpResponse:
        choices = [
            action for action in _CHOICES if role == "operator" and rights.may_with_all_rows(request, action)
        ]
        visitor = Visitor(str(request.user.get_username()), role)
        user = SiteUser(visitor, frozenset(choices), rights.NEEDS, rights.admin_url("index"), edit_url)
        return self.answer(request, path, user)

    def answer(self, request: HttpRequest, path: str, user: SiteUser | None = None) -> HttpResponse:
        """Pass a request on. `path` is what follows the prefix in the project's URLs."""
        environ = EnvironBuilder(
            method=request.method,
            base_url=f"{request.scheme}://localhost",
            headers=[header for header in request.headers.items() if header[0] not in _NOT_PASSED_ON],
            data=request.body,
            errors_stream=sys.stderr,
        ).get_environ()
        # Under ASGI, `request.path` lacks the project's FORCE_SCRIPT_NAME.
        whole_path = get_script_prefix() + request.path_info.removeprefix("/")
        environ |= {
            "HTTP_HOST": request.get_host(),
            "SCRIPT_NAME": _for_wsgi(whole_path.removesuffix(path).rstrip("/")),
            "PATH_INFO": _for_wsgi(f"/{path}"),
            "QUERY_STRING": request.META.get("QUERY_STRING", ""),
            "REMOTE_ADDR": request.META.get("REMOTE_ADDR", ""),
            _USER: user,
        }
        with Response.from_app(self._app, environ, buffered=True) as answer:
            response = HttpResponse(answer.get_data(), status=answer.status_code)
        for name, value in answer.headers:
            if name == "Set-Cookie":
                response.cookies.load(value)
            # The site's middleware and server add these two headers themselves.
            elif name not in ("Content-Length", "Date"):
                response[name] = value
        # Django's site-wide cache may ignore no-store, so mark the page as private, too.
        patch_cache_control(response, private=True)
        # While the store is down, each open page gets a 503 every few seconds. Django would mail each one.
        response._has_been_logged = response.status_code in (503, 504)
        return response

    def another_environment(self) -> str:
        """Return a sentence if the store's jobs are not this site's, as in a review app. Otherwise empty."""
        with self.store.with_leader() as client:
            return self._another_environment(client)

    def _refuse_forms_of_another_environment(self) -> None:
        is_change = site_user() and asked.method not in SAFE and asked.endpoint not in (None, *FOR_VIEWERS)
        if is_change and (why := self.another_environment()):
            raise Forbidden(f"nothing was changed: {why}")

    def health(self) -> tuple[dict[str, JobHealth], bool]:
        """Return how each job stands, and whether a beat leads.

        Raises a JobguardError soon, however long the store takes.
        """
        with self.store.with_leader() as client:
            reading = self._reader.submit(self._read_health, client)
            try:
                return reading.result(STORE_TIMEOUT_S)
            except TimeoutError:
                reading.cancel()
                raise Unavailable("the store does not answer in time") from None

    def _read_health(self, client: Client) -> tuple[dict[str, JobHealth], bool]:
        return {health.job: health for health in self._health.look().items}, bool(schedulers(client).leading)

    @staticmethod
    def state_of(job: JobHealth) -> str:
        """Return the words that the pages have for a job's state."""
        return f"{state_name(job.state)}, paused" if job.troubled and job.paused else state_name(job.state)


def _for_wsgi(text: str) -> str:
    return text.encode().decode("latin-1")
