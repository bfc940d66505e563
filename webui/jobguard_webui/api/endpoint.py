"""Make API endpoints of annotated functions. A function's signature describes the request and the answer.

A parameter is taken from the path if the path names it, from a header if it is annotated with IfMatch or is
a RequestKey, from the body if its type is a Struct, and otherwise from the query. `openapi` describes the API
from the same signatures.

Invariant: a request with a parameter that the signature does not name is rejected. So the description of the
API has all parameters.
"""

import functools
import inspect
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgspec
from flask import Response, request
from werkzeug.exceptions import BadRequest, PreconditionRequired
from werkzeug.http import generate_etag

from jobguard.errors import JobguardError
from jobguard.inputs.harmful_text import TOO_DEEP
from jobguard.observe import Page, to_json
from jobguard.system.struct_types import build_decoders
from jobguard_webui.reading import stale_because

OPERATION = "jobguard_operation"
"""The attribute of a view that has its Operation."""

# A revision is below 2^63, which has this many digits.
REVISION_DIGITS = 19

_KINDS = {
    "int": "a whole number",
    "float": "a number",
    "str": "a text",
    "bool": "true or false",
    "object": "an object",
    "array": "a list",
}
_SENTENCES = {
    r"Expected `datetime.*|Invalid RFC3339.*": "a time with its offset is needed, as in 2026-12-01T06:00:00Z",
    r"Expected `int` >= (.*)": "a whole number of at least {} is needed",
    r"Expected `int` <= (.*)": "a whole number of {} at most is needed",
    r"Expected `str` of length >= 1": "it is empty",
    r"Expected `str` of length <= (.*)": "it may have {} characters at most",
    r"Expected `str` matching regex '\^\((.*)\)\$'": "known are {}",
    r"Invalid enum value (.*)": "there is no choice {}",
    r"Object missing required field `(.*)`": "{} is missing",
    r"Object contains unknown field `(.*)`": "there is no field {}",
    r"Number out of range": "the number is too large",
    r"Input data was truncated": "it ends too early to be JSON",
    r"JSON is malformed: (.*)": "it is not JSON: {}",
}


@dataclass(frozen=True, slots=True)
class IfMatch:
    """Marks the parameter that gets the revision in the header If-Match. `noun` names what has that revision.

    With `or_new`, a caller may send `If-None-Match: *` to create something, and the revision is 0. Without
    the header, an `optional` parameter is None.
    """

    noun: str
    or_new: bool = False
    optional: bool = False


KEY_HEADER = "Idempotency-Key"
RequestKey = Annotated[
    str,
    KEY_HEADER,
    msgspec.Meta(
        min_length=1,
        max_length=255,
        description="A unique string for each new request. If no answer comes, send the same request "
        "with the same key again: within a day, it starts nothing twice, and gets the same answer.",
    ),
]
"""The type of the parameter that gets the header Idempotency-Key."""
Id = Annotated[str, msgspec.Meta(description="An id from a list.")]
Limit = Annotated[int, msgspec.Meta(ge=1, le=500, description="The maximum number of items.")]
Cursor = Annotated[str, msgspec.Meta(description="The `next_cursor` of the previous page.")]
JobName = Annotated[str, msgspec.Meta(description="Only of this job.")]
Moment = Annotated[datetime, msgspec.Meta(tz=True)]
Why = Annotated[str, msgspec.Meta(min_length=1, description="The reason, for the audit log.")]


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """An API endpoint. A call checks the request, passes its values to `view`, and returns the response.

    `types` has the type of each of the view's parameters, and its result's type under "return".
    """

    view: Callable[..., Any]
    types: Mapping[str, Any]
    status: int = 200
    etag: bool = False
    location: Callable[[Any], str] | None = None
    raises: tuple[type[JobguardError], ...] = ()

    @property
    def parameters(self) -> Mapping[str, inspect.Parameter]:
        return inspect.signature(self.view).parameters

    @property
    def body_parameter(self) -> str | None:
        return next((name for name in self.parameters if _is_struct(self.types[name])), None)

    @property
    def revision_parameter(self) -> tuple[str, IfMatch] | None:
        marks = ((name, _mark(self.types[name])) for name in self.parameters)
        return next(((name, mark) for name, mark in marks if mark), None)

    @property
    def key_parameter(self) -> str | None:
        return next((name for name in self.parameters if _has_key(self.types[name])), None)

    def query_parameters(self, path: Mapping[str, Any]) -> dict[str, inspect.Parameter]:
        elsewhere = {*path, self.body_parameter, self.key_parameter, *(self.revision_parameter or ())[:1]}
        return {name: parameter for name, parameter in self.parameters.items() if name not in elsewhere}

    def __call__(self, **path: Any) -> Response:
        arguments = {**path, **self._read_query(path)}
        if self.revision_parameter:
            name, mark = self.revision_parameter
            arguments[name] = _read_if_match(mark)
        if self.key_parameter and (key := request.headers.get(KEY_HEADER)) is not None:
            arguments[self.key_parameter] = self._convert(self.key_parameter, [key])
        if self.body_parameter:
            arguments[self.body_parameter] = _read_body(self.types[self.body_parameter])
        value = self.view(**arguments)
        revision = str(getattr(value, "etag", value.revision)) if self.etag else None
        response = _json_response(value, status=self.status, revision=revision)
        if self.location:
            response.headers["Location"] = self.location(value)
        return response

    def _read_query(self, path: Mapping[str, Any]) -> dict[str, Any]:
        query = self.query_parameters(path)
        if unknown := sorted(request.args.keys() - query.keys()):
            known = f"known are {', '.join(query)}" if query else "there is none here"
            raise BadRequest(f"{', '.join(unknown)}: no such parameter; {known}")
        texts = {name: [text for text in request.args.getlist(name) if text] for name in request.args}
        # An empty parameter counts as missing.
        given = {name: text for name, text in texts.items() if text}
        for name, parameter in query.items():
            if name not in given and parameter.default is parameter.empty:
                raise BadRequest(f"the parameter {name} is missing")
        return {name: self._convert(name, text) for name, text in given.items()}

    def _convert(self, name: str, texts: list[str]) -> Any:
        kind = unless_none(self.types[name])
        # Take the type out of its `Annotated`.
        plain = getattr(kind, "__origin__", kind)
        given = texts if get_origin(plain) is list else texts[0]
        try:
            # Times are strict. Otherwise `2026` would mean 2026 seconds after 1970 began.
            return msgspec.convert(given, kind, strict=plain not in (int, bool))
        except msgspec.ValidationError as error:
            _, why = _explained(error)
            raise BadRequest(f"{name} = {', '.join(texts)!r} cannot be used: {why}") from None


def operation(
    *,
    status: int = 200,
    etag: bool = False,
    location: Callable[[Any], str] | None = None,
    raises: tuple[type[JobguardError], ...] = (),
) -> Callable[[Callable[..., Any]], Callable[..., Response]]:
    """Make an API endpoint of a view. The value that the view returns is sent as JSON.

    With `etag`, the value's `etag`, or else its `revision`, is the ETag. `location` returns the URL of a
    value that was created. `raises` lists the errors that only this endpoint has.
    """

    def make(view: Callable[..., Any]) -> Callable[..., Response]:
        described = Operation(
            view=view,
            types=get_type_hints(view, include_extras=True),
            status=status,
            etag=etag,
            location=location,
            raises=raises,
        )
        if described.body_parameter:
            build_decoders(described.types[described.body_parameter])

        @functools.wraps(view)
        def run(**path: Any) -> Response:
            return described(**path)

        setattr(run, OPERATION, described)
        return run

    return make


def unless_none(kind: Any) -> Any:
    """Return the type without its None, such as `int` for `int | None`."""
    if get_origin(kind) in (Union, UnionType):
        (kind,) = (member for member in get_args(kind) if member is not type(None))
    return kind


def _is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _has_key(kind: Any) -> bool:
    return KEY_HEADER in getattr(unless_none(kind), "__metadata__", ())


def _mark(kind: Any) -> IfMatch | None:
    return next((mark for mark in getattr(kind, "__metadata__", ()) if isinstance(mark, IfMatch)), None)


def _read_if_match(mark: IfMatch) -> int | None:
    """Return the revision in the header If-Match, or 0 if the caller wants to create something."""
    offered = request.if_match
    if mark.or_new and not offered and request.if_none_match.star_tag:
        return 0
    if mark.optional and (offered.star_tag or "If-Match" not in request.headers):
        return None
    if not mark.optional and (not offered or offered.star_tag):
        new = ", or If-None-Match: * for a new one" if mark.or_new else ""
        raise PreconditionRequired(
            f'send If-Match: "<revision>" with the revision of the {mark.noun} you saw{new}'
        )
    # Werkzeug reads an empty tag as None.
    tags = [tag or "" for tag in offered.as_set()]
    revisions = [int(tag) for tag in tags if tag.isdecimal() and len(tag) <= REVISION_DIGITS]
    # The revision -1 matches nothing, so a malformed header fails the comparison.
    return revisions[0] if len(revisions) == 1 else -1


def _read_body(kind: Any) -> Any:
    try:
        return msgspec.json.decode(request.get_data() or b"{}", type=kind)
    except RecursionError:
        raise BadRequest(f"the body is {TOO_DEEP}") from None
    except msgspec.DecodeError as error:
        field, why = _explained(error)
        raise BadRequest(f"{field or 'the body'} cannot be used: {why}") from None


def _json_response(value: Any, *, status: int = 200, revision: str | None = None) -> Response:
    """Return the value as JSON, with its `revision` as the ETag, and a header that says how fresh it is.

    Without a revision, the ETag is a digest, and a caller that already has this answer gets 304 without a
    body.
    """
    response = Response(to_json(value), status, mimetype="application/json")
    response.headers["Jobguard-Read"] = "stale" if stale_because() else "linearizable"
    if revision is not None:
        response.set_etag(revision)
        return response
    response.headers["Cache-Control"] = "no-cache"
    # A list has the store's revision, which moves with every write. That alone does not make it a new answer.
    lasting = msgspec.structs.replace(value, revision=0) if isinstance(value, Page) else value
    response.set_etag(generate_etag(to_json(lasting)), weak=True)
    response.make_conditional(request.environ)
    return response


def _explained(error: Exception) -> tuple[str, str]:
    """Return the field that is wrong, and why, in words: msgspec's own texts name Python's types.

    The field is empty if the whole body is meant.
    """
    text, _, path = str(error).partition(" - at `$")
    field = path.rstrip("`").lstrip(".")
    for pattern, sentence in _SENTENCES.items():
        if match := re.fullmatch(pattern, text, re.DOTALL):
            return field, sentence.format(*(group.replace("|", ", ") for group in match.groups()))
    if match := re.fullmatch(r"Expected `(\w+)( \| null)?`, got `\w+`", text):
        return field, f"{_KINDS.get(match[1], match[1])} is needed"
    return field, text[:1].lower() + text[1:]
