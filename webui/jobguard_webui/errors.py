"""Answer every error with a page for people, or with problem+json (RFC 9457) for programs.

If a form could not be carried out, the page says whether anything was done, and can send the form again.

Invariant: no answer has a stack trace.
"""

import msgspec
from flask import Flask, Response, current_app, make_response, render_template, request
from flask.typing import ResponseReturnValue
from werkzeug.datastructures import MultiDict
from werkzeug.exceptions import HTTPException

from jobguard.errors import JobguardError, OutcomeUnknown, Unavailable
from jobguard.observe import NotFound, to_json
from jobguard.operate import error_codes
from jobguard.operate.audited import begin_request
from jobguard.operate.error_codes import ErrorKind, error_to_report, kind_of
from jobguard_webui.auth import FOR_VIEWERS, OPEN, SAFE, SignedOut, is_api
from jobguard_webui.hidden_fields import form_key
from jobguard_webui.reading import sentence, store

STORE_IS_DOWN = "The store does not answer in time. If it is down, no job can start."
TOO_LARGE = "nothing was changed, because a request may have 64 KiB at most"
LONG_TEXTS = ("value", "args", "kwargs", "options", "reason")
"""These fields take long to type. The page of an unsent form shows them, so people can copy them."""

_WITHOUT_STORE = frozenset({None, *OPEN, *FOR_VIEWERS, "time_zone.show", "session.ask", "api.document.show"})


def install(app: Flask) -> None:
    app.jinja_env.globals.update(STORE_IS_DOWN=STORE_IS_DOWN)
    app.before_request(begin_request)
    app.before_request(_refuse_in_an_outage)
    app.register_error_handler(JobguardError, _library_error)
    app.register_error_handler(msgspec.DecodeError, _unreadable)
    app.register_error_handler(HTTPException, _http_error)


def _refuse_in_an_outage() -> None:
    if request.endpoint not in _WITHOUT_STORE:
        store().refuse_if_down()


def _library_error(first: JobguardError) -> ResponseReturnValue:
    if isinstance(first, Unavailable | OutcomeUnknown):
        store().note(first)
    error = error_to_report(first)
    kind = kind_of(error)
    changes = request.method not in SAFE
    if is_api(request):
        nothing = "nothing was changed: " if changes and isinstance(error, Unavailable) else ""
        return _problem(kind, f"{nothing}{error}", current=error_codes.current(error))
    if changes and kind.status >= 500 and request.endpoint not in OPEN:
        return _unsent_form(kind, str(error), unknown=isinstance(error, OutcomeUnknown))
    if not changes and isinstance(error, Unavailable | OutcomeUnknown):
        client = store().client
        return render_template(
            "outage.html",
            status=kind.status,
            detail=sentence(str(error)),
            addresses=client.urls,
            store_kind=client.endpoints.kind,
        ), kind.status
    return _page(kind.status, kind.title, str(error), kind.next_step)


def _unreadable(error: msgspec.DecodeError) -> ResponseReturnValue:
    """Lists leave out a record that cannot be read. This answers a request that needs that very record."""
    current_app.logger.warning("%s needs a record that cannot be read", request.path, exc_info=error)
    return _library_error(NotFound("a record cannot be read: a newer version wrote it, or it is damaged"))


def _unsent_form(kind: ErrorKind, detail: str = "", *, unknown: bool = False) -> ResponseReturnValue:
    """Say whether anything was done, and offer to send the same form again."""
    form = MultiDict(request.form)
    if "form" in form and not unknown:
        # Give the form a new key, because the old one may be used up although nothing was started.
        form["form"] = form_key()
    page = render_template(
        "unsent_form.html",
        kind=kind,
        detail=detail and sentence(detail),
        unknown=unknown,
        form=form,
        long=LONG_TEXTS,
    )
    return page, kind.status


def _http_error(error: HTTPException) -> ResponseReturnValue:
    if isinstance(error, SignedOut):
        return _unsent_form(ErrorKind("forbidden", 403, "You were signed out"))
    if error.code is None or error.code < 400:
        return error
    detail = TOO_LARGE if error.code == 413 else error.description or ""
    if is_api(request):
        kind = ErrorKind(error.name.lower().replace(" ", "-"), error.code, error.name.capitalize())
        answer = _problem(kind, detail)
    else:
        answer = make_response(_page(error.code, error.name, detail))
    answer.headers.extend(header for header in error.get_headers() if header[0].lower() != "content-type")
    return answer


def _problem(kind: ErrorKind, detail: str, *, current: object = None) -> Response:
    body = error_codes.body(kind, detail, instance=request.path, current=current)
    return Response(to_json(body), kind.status, mimetype="application/problem+json")


def _page(status: int, title: str, detail: str, next_step: str = "") -> ResponseReturnValue:
    shown = render_template(
        "error.html", status=status, title=title, detail=sentence(detail), next_step=next_step
    )
    return shown, status
