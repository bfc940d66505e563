"""Run the Flask application of the web UI inside a Django site, whether that uses WSGI or ASGI.

It sends no alarms, unlike `jobguard web`, because each of the site's workers would need threads for that.
"""

import secrets
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from django.http import HttpRequest, HttpResponse
from django.utils.cache import patch_cache_control
from django.utils.crypto import salted_hmac
from flask import Response
from werkzeug.test import EnvironBuilder

from jobguard.errors import Unavailable
from jobguard.observe.health.check import HealthCheck
from jobguard.observe.health.job_health import JobHealth
from jobguard.runs.records.operator import Role
from jobguard.settings import Settings
from jobguard_webui.app import STORE_TIMEOUT_S, build, client_for
from jobguard_webui.auth import SITE_USER, SiteUser, Visitor
from jobguard_webui.formats import state_name
from jobguard_webui.shared_token import configured_token

# Django has read the body, and knows the host behind its proxies. Its middleware may need to read a page.
_NOT_PASSED_ON = ("Content-Length", "Transfer-Encoding", "Host", "Accept-Encoding")


class WebUI:
    def __init__(self, settings: Settings) -> None:
        self.client = client_for(settings)
        shared = configured_token(settings.config_dir)
        token = shared.value if shared else secrets.token_urlsafe()  # then only personal tokens open the API
        self._app = build(self.client, token, site_secret=salted_hmac("jobguard", "web UI").hexdigest())
        self._health = HealthCheck(self.client)
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="jobguard-admin")

    def answer_user(
        self, request: HttpRequest, path: str, role: Role, edit_url: Callable[[str], str]
    ) -> HttpResponse:
        return self.answer(request, path, SiteUser(Visitor(str(request.user.get_username()), role), edit_url))

    def answer(self, request: HttpRequest, path: str, user: SiteUser | None = None) -> HttpResponse:
        """Pass a request on. `path` is what follows the prefix in the project's URLs."""
        environ = EnvironBuilder(
            method=request.method,
            base_url=f"{request.scheme}://{request.get_host()}",
            headers=[each for each in request.headers.items() if each[0] not in _NOT_PASSED_ON],
            data=request.body,
            errors_stream=sys.stderr,
        ).get_environ()
        environ |= {
            "SCRIPT_NAME": _for_wsgi(request.path.removesuffix(path).rstrip("/")),
            "PATH_INFO": _for_wsgi(f"/{path}"),
            "QUERY_STRING": request.META.get("QUERY_STRING", ""),
            "REMOTE_ADDR": request.META.get("REMOTE_ADDR", ""),
            SITE_USER: user,
        }
        with Response.from_app(self._app, environ, buffered=True) as answer:
            response = HttpResponse(answer.get_data(), status=answer.status_code)
        for name, value in answer.headers:
            if name == "Set-Cookie":
                response.cookies.load(value)
            elif name not in ("Content-Length", "Date"):  # the site's middleware and server add these
                response[name] = value
        patch_cache_control(response, private=True)  # Django's site-wide cache may ignore no-store
        # While the store is down, each open page gets a 503 every few seconds. Django would mail each one.
        response._has_been_logged = response.status_code in (503, 504)
        return response

    def health(self) -> dict[str, JobHealth]:
        """Return how each job stands. Raises a JobguardError soon, however long the store takes."""
        reading = self._reader.submit(self._health.look)
        try:
            return {each.job: each for each in reading.result(STORE_TIMEOUT_S).items}
        except TimeoutError:
            reading.cancel()
            raise Unavailable("the store does not answer in time") from None

    @staticmethod
    def state_of(job: JobHealth) -> str:
        """Return the words that the pages have for a job's state."""
        return f"{state_name(job.state)}, paused" if job.troubled and job.paused else state_name(job.state)


def _for_wsgi(text: str) -> str:
    return text.encode().decode("latin-1")
