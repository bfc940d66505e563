"""Describe the API in OpenAPI 3.1, from the routes and from the signatures of their views."""

import inspect
import re
from collections.abc import Callable, Iterable, Iterator
from importlib.metadata import version
from typing import Any, cast, get_origin, get_type_hints

import msgspec
from flask import Blueprint, Flask, current_app, request
from werkzeug.http import HTTP_STATUS_CODES
from werkzeug.routing import Rule

from jobguard.operate.error_codes import Problem, kind_of_family
from jobguard_webui.api.endpoint import KEY_HEADER, OPERATION, Operation, operation, unless_none
from jobguard_webui.monitoring import livez, readyz

bp = Blueprint("document", __name__)

PREFIX = "/api/v1"
# Each probe is listed with the statuses that it answers with.
PROBES = {livez: (200,), readyz: (200, 503)}
Schema = dict[str, Any]

_REF = "#/components/schemas/{name}"
_ALWAYS = (400, 401, 403, 429, 500, 502, 503, 504)
_SHARED = (*_ALWAYS, 404, 413, 428)
PLACE = re.compile(r"<(?:\w+:)?(\w+)>")
# msgspec names a Page[Run] "Page_Run_".
_PAGE = re.compile(r"Page_(\w+?)_")
_REVISION = {"type": "string", "pattern": '^"[0-9]+"$', "examples": ['"4711"']}
# If-Match has no pattern, because any other text is accepted and simply matches nothing.
_SEEN = {"type": "string", "examples": ['"4711"']}
_STAR = {"type": "string", "examples": ["*"]}
_HEADERS = {
    401: {"WWW-Authenticate": {"schema": {"type": "string"}}},
    429: {"Retry-After": {"schema": {"type": "integer"}, "description": "Seconds."}},
}
_FRESHNESS = {
    "description": "Confirmed by the store's leader, or possibly stale from one node.",
    "schema": {"enum": ["linearizable", "stale"]},
    "required": True,
}


@bp.get("/openapi.json")
@operation()
def show() -> dict[str, Any]:
    """Get this description of the API."""
    return describe(current_app, request.script_root)


def describe(app: Flask, root: str = "") -> dict[str, Any]:
    """Return the OpenAPI document of `app`, which is mounted at the path `root`."""
    rules = (rule for rule in app.url_map.iter_rules() if rule.rule.startswith(PREFIX))
    operations = [
        (rule, getattr(app.view_functions[rule.endpoint], OPERATION))
        for rule in sorted(rules, key=lambda rule: rule.rule)
    ]
    schemas = Schemas(op for _, op in operations)
    paths: dict[str, dict[str, Any]] = {}
    for rule, op in operations:
        path = paths.setdefault(PLACE.sub(r"{\1}", rule.rule.removeprefix(PREFIX)), {})
        for method in sorted((rule.methods or set()) - {"HEAD", "OPTIONS"}):
            path[method.lower()] = _operation(rule, method, op, schemas)
    probes = {f"/{view.__name__}": _probe(view, root, answers) for view, answers in PROBES.items()}
    document = {
        "openapi": "3.1.0",
        "info": {
            "title": "jobguard",
            "version": version("jobguard"),
            "description": "See what runs, what is planned and who holds each lock, and change it by hand.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": root + PREFIX}],
        "security": [{"token": []}],
        "paths": paths | probes,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {_name(status): _shared_error(status) for status in _SHARED},
            "schemas": schemas.components,
        },
    }
    return cast(Schema, _with_items(document))


class Schemas:
    """The JSON schemas of all request bodies and answers, by the names of their types."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        every = list(operations)
        self._bodies = {op.types[op.body_parameter] for op in every if op.body_parameter}
        answers = [op.types["return"] for op in every]
        kinds = [Problem, *dict.fromkeys([*answers, *self._bodies])]
        known = {info.cls: info for info in _structs(msgspec.inspect.multi_type_info(kinds))}
        refs, components = msgspec.json.schema_components([*kinds, *known], ref_template=_REF)
        self._refs = dict(zip([*kinds, *known], refs, strict=True))
        for kind, info in known.items():
            name = self._refs[kind]["$ref"].rpartition("/")[2]
            self._complete(components[name], info)
        named = {_called(name): _renamed(component) for name, component in components.items()}
        self.components = dict(sorted(named.items()))

    def of(self, kind: Any) -> Schema:
        return _renamed(self._refs[kind])

    def _complete(self, schema: Schema, info: Any) -> None:
        """Add what msgspec leaves out: which texts are times, and that an answer always has all fields."""
        if description := schema.get("description"):
            schema["description"] = inspect.cleandoc(description)
        for field in info.fields:
            _as_times(schema["properties"][field.encode_name], field.type)
        config = getattr(get_origin(info.cls) or info.cls, "__struct_config__", None)
        if info.cls not in self._bodies and not (config and config.omit_defaults):
            named = [
                required.encode_name
                for required in info.fields
                if required.required or _has_default(required)
            ]
            schema["required"] = named
            for name in named:
                schema["properties"][name].pop("default", None)


def _has_default(field: Any) -> bool:
    return not (field.default is msgspec.NODEFAULT and field.default_factory is msgspec.NODEFAULT)


def _structs(infos: Iterable[Any]) -> Iterator[Any]:
    """Yield each struct and dataclass that these types contain, but only once."""
    waiting = list(infos)
    seen = set()
    while waiting:
        info = waiting.pop()
        match info:
            case msgspec.inspect.StructType() | msgspec.inspect.DataclassType() if info.cls not in seen:
                seen.add(info.cls)
                yield info
                waiting += [field.type for field in info.fields]
            case msgspec.inspect.UnionType():
                waiting += info.types
            case msgspec.inspect.ListType():
                waiting.append(info.item_type)


def _as_times(schema: Schema, info: Any) -> None:
    match info:
        case msgspec.inspect.DateTimeType():
            schema["format"] = "date-time"
        case msgspec.inspect.ListType():
            _as_times(schema.get("items", {}), info.item_type)
        case msgspec.inspect.UnionType():
            for part, member in zip(schema.get("anyOf", ()), info.types, strict=False):
                _as_times(part, member)


def _with_items(schema: Any) -> Any:
    """Say of an array without a type of items that it may hold anything. Generators of clients need that."""
    match schema:
        case {"type": "array"}:
            return {"items": {}, **{name: _with_items(value) for name, value in schema.items()}}
        case dict():
            return {name: _with_items(value) for name, value in schema.items()}
        case list():
            return [_with_items(item) for item in schema]
    return schema


def _called(name: str) -> str:
    # The released document calls a RunAttempt "Try".
    return _PAGE.sub(r"\1Page", name).replace("RunAttempt", "Try")


def _renamed(schema: Schema) -> Schema:
    return msgspec.json.decode(_called(msgspec.json.encode(schema).decode()), type=Schema)


def _probe(view: Callable[..., Any], root: str, answers: tuple[int, ...]) -> dict[str, Any]:
    content = {"text/plain": {"schema": {"type": "string"}}}
    get = {
        "operationId": view.__name__,
        "tags": ["health"],
        "summary": inspect.cleandoc(view.__doc__ or ""),
        "security": [],
        "responses": {
            str(status): {"description": f"{HTTP_STATUS_CODES[status]}.", "content": content}
            for status in answers
        },
    }
    return {"servers": [{"url": root or "/"}], "get": get}


def _operation(rule: Rule, method: str, op: Operation, schemas: Schemas) -> dict[str, Any]:
    summary, _, description = inspect.cleandoc(op.view.__doc__ or "").partition("\n\n")
    described: dict[str, Any] = {
        "operationId": rule.endpoint.removeprefix("api.").replace(".", "_"),
        "tags": [op.view.__module__.rpartition(".")[2]],
        "summary": " ".join(summary.split()),
        "parameters": [*_parameters(rule, method, op)],
        "responses": {str(status): response for status, response in _responses(rule, method, op, schemas)},
    }
    if description:
        described["description"] = " ".join(description.split())
    if op.body_parameter:
        kind = op.types[op.body_parameter]
        described["requestBody"] = {
            "required": any(field.required for field in msgspec.structs.fields(kind)),
            "content": {"application/json": {"schema": schemas.of(kind)}},
        }
    return described


def _parameters(rule: Rule, method: str, op: Operation) -> Iterator[dict[str, Any]]:
    for name in sorted(rule.arguments):
        yield _parameter(name, "path", op.types[name], required=True)
    for name, parameter in op.query_parameters(dict.fromkeys(rule.arguments)).items():
        described = _parameter(name, "query", op.types[name], required=parameter.default is parameter.empty)
        if parameter.default not in (parameter.empty, None):
            described["schema"]["default"] = parameter.default
        if not described["required"]:
            described["allowEmptyValue"] = True
        yield described
    if op.revision_parameter:
        _, mark = op.revision_parameter
        required = not (mark.or_new or mark.optional)
        yield {
            "name": "If-Match",
            "in": "header",
            "required": required,
            "schema": _SEEN | ({"minLength": 1} if required else {}),
            "description": f"The revision of the {mark.noun} that you saw.",
        }
        if mark.or_new:
            text = f"Instead of If-Match, if there is no {mark.noun} yet."
            yield {"name": "If-None-Match", "in": "header", "schema": _STAR, "description": text}
    if op.key_parameter:
        yield _parameter(KEY_HEADER, "header", op.types[op.key_parameter], required=False)
    if _conditional(method, op):
        text = "The ETag of the last answer. If nothing has changed, you get 304."
        yield {"name": "If-None-Match", "in": "header", "schema": {"type": "string"}, "description": text}


def _parameter(name: str, where: str, kind: Any, *, required: bool) -> dict[str, Any]:
    schema = msgspec.json.schema(unless_none(kind))
    described = {"name": name, "in": where, "required": required, "schema": schema}
    if description := schema.pop("description", ""):
        described["description"] = description
    return described


def _conditional(method: str, op: Operation) -> bool:
    return method == "GET" and not op.etag


def _responses(
    rule: Rule, method: str, op: Operation, schemas: Schemas
) -> Iterator[tuple[int, dict[str, Any]]]:
    headers: dict[str, Any] = {"Jobguard-Read": _FRESHNESS}
    if op.etag:
        headers["ETag"] = {"schema": _REVISION, "required": True, "description": "For If-Match."}
    if _conditional(method, op):
        headers["ETag"] = {"schema": {"type": "string"}, "required": True}
        yield 304, {"description": "Nothing has changed."}
    if op.location:
        headers["Location"] = {"schema": {"type": "string"}, "required": True}
    content = {"application/json": {"schema": schemas.of(op.types["return"])}}
    yield (
        op.status,
        {"description": f"{HTTP_STATUS_CODES[op.status]}.", "headers": headers, "content": content},
    )
    follows = [*_ALWAYS]
    follows += [404] if rule.arguments else []
    follows += [413] if op.body_parameter else []
    follows += [428] if op.revision_parameter and not op.revision_parameter[1].optional else []
    for status in follows:
        yield status, {"$ref": f"#/components/responses/{_name(status)}"}
    for family in op.raises:
        yield kind_of_family(family).status, _own_error(family, schemas)


def _own_error(family: Any, schemas: Schemas) -> dict[str, Any]:
    schema = schemas.of(Problem)
    # If the error says that something has changed, the answer contains its present state.
    if now := get_type_hints(family.__init__).get("now"):
        current = {"properties": {"current": schemas.of(now)}, "required": ["current"]}
        schema = {"allOf": [schema, current]}
    return {
        "description": f"{kind_of_family(family).title}.",
        "content": {"application/problem+json": {"schema": schema}},
    }


def _shared_error(status: int) -> dict[str, Any]:
    content = {"application/problem+json": {"schema": {"$ref": _REF.format(name="Problem")}}}
    response = {"description": f"{HTTP_STATUS_CODES[status]}.", "content": content}
    return response | ({"headers": _HEADERS[status]} if status in _HEADERS else {})


def _name(status: int) -> str:
    return HTTP_STATUS_CODES[status].title().replace(" ", "")
