"""Say what a build offers to users' programs, scripts and dashboards, in lines that can be read and compared.

    python tests/released/surface.py > tests/released/COMMIT/surface.txt      # when COMMIT is released

Users may rely on each line, so a later build has it, too. Lines with "needs" or "may be missing" are the
opposite: what was released must not get new ones.
"""

import ast
import inspect
import json
import re
import sys
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from importlib import import_module
from importlib.metadata import distribution
from typing import Any, get_args, get_origin, get_type_hints

import click

import jobguard

MODULES = (
    "jobguard",
    "jobguard.errors",
    "jobguard.client",
    "jobguard.schedules",
    "jobguard.fencing",
    "jobguard.fencing.redis",
    "jobguard.fencing.sqlalchemy",
    "jobguard.testing",
    "jobguard_webui",
    "jobguard.once",
    "jobguard.apscheduler",
    "jobguard.fencing.django",
)
"""What users import: all that the documentation names, and what it takes to use that."""

GIVE_INTERNALS = (
    "jobguard.schedules.Actor.audit",
    "jobguard.schedules.Definition.record",
    "jobguard.schedules.Definition.times",
)
"""These methods stay, with their arguments. The classes of their results are internal, and may change."""

PUBLIC = {name: getattr(jobguard, name) for name in jobguard.__all__}
"""For annotations with names that a module imports for type checkers alone."""

FAMILIES = ("builtins", "collections.abc", "celery.schedules", "jobguard.errors")

PROTOCOLS = (
    "__aenter__",
    "__bool__",
    "__call__",
    "__contains__",
    "__delitem__",
    "__enter__",
    "__getitem__",
    "__iter__",
    "__len__",
    "__next__",
    "__setitem__",
)
"""What a `with`, a loop or a pair of brackets asks for."""

CAVEAT = re.compile(r"(.*?) (?:needs .*|may be missing)")
SIGNATURE = re.compile(r"(jobguard[\w.]*)\((.*)\)")


def lost(released: Iterable[str], today: Iterable[str]) -> list[str]:
    """What users of the released build would miss in today's."""
    offered, now = set(_facts(released)), set(_facts(today))
    gone = {each for each in offered - now if not CAVEAT.fullmatch(each)}
    added = {each for each in now - offered if (found := CAVEAT.fullmatch(each)) and found[1] in offered}
    return [
        *(f"gone or changed: {each}" for each in sorted(gone)),
        *(f"new: {each}" for each in sorted(added)),
    ]


def _facts(lines: Iterable[str]) -> Iterator[str]:
    """One by one, what a signature promises: an argument more at its end breaks none of it."""
    for line in lines:
        signature = SIGNATURE.fullmatch(line)
        if signature is None:
            yield line
            continue
        name, arguments = signature.groups()
        yield name
        taken = ast.parse(f"lambda {arguments}: 0", mode="eval").body.args  # type: ignore[attr-defined]
        in_order = [*taken.posonlyargs, *taken.args]
        defaults = [*[None] * (len(in_order) - len(taken.defaults)), *taken.defaults, *taken.kw_defaults]
        for place, each in enumerate(in_order, 1):
            yield f"{name}() takes {each.arg} as argument {place}"
        for each, default in zip([*in_order, *taken.kwonlyargs], defaults, strict=True):
            yield f"{name}() takes {each.arg}"
            if default is None:
                yield f"{name} needs {each.arg}"
            else:
                yield f"{name}() takes {each.arg}={ast.unparse(default)} by default"
        if taken.vararg:
            yield f"{name}() takes any number of arguments"
        if taken.kwarg:
            yield f"{name}() takes arguments of any name"


# --- Python -------------------------------------------------------------------------------------


def python() -> Iterator[str]:
    modules = {name: import_module(name) for name in MODULES}
    named = [
        (f"{name}.{each}", getattr(module, each))
        for name, module in modules.items()
        for each in getattr(module, "__all__", None) or _own(module)
    ]
    homes = {id(thing): name for name, thing in reversed(named)}  # the first one, where there are two
    answers: dict[type, None] = {}
    for name, thing in named:
        if homes[id(thing)] == name:
            yield from _thing(name, thing, answers)
        else:
            yield f"{name} is {homes[id(thing)]}"
    for kind in answers:
        if id(kind) not in homes:
            yield from (
                f"{kind.__name__}.{each}" for each in sorted(_members(kind)) if not hasattr(tuple, each)
            )


def _own(module: Any) -> list[str]:
    """The public names that a module without `__all__` defines."""
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__
    ]


def _thing(name: str, thing: Any, answers: dict[type, None]) -> Iterator[str]:
    if isinstance(thing, type) and issubclass(thing, Enum):
        yield from (f"{name}.{member}" for member in thing.__members__)
        return
    yield name if getattr(thing, "_is_protocol", False) else _called(name, thing)
    if not isinstance(thing, type):
        yield from _given(name, thing, answers)
        return
    yield from (f"{name} is a {base.__name__}" for base in thing.__mro__[1:] if _is_family(base))
    for each in sorted(_members(thing)):
        member = getattr(thing, each, None)  # some are there only once the object is
        yield _called(f"{name}.{each}", member) if callable(member) else f"{name}.{each}"
        if f"{name}.{each}" not in GIVE_INTERNALS:
            yield from _given(f"{name}.{each}", member, answers)


def _is_family(base: type) -> bool:
    """One that users may catch, or ask for with isinstance."""
    return base.__module__ in FAMILIES and base not in (object, Exception, BaseException)


def _members(kind: type) -> set[str]:
    ours = [base for base in kind.__mro__ if base.__module__.startswith("jobguard")]
    named = {each for base in ours for each in vars(base)} | {each for base in ours for each in _set(base)}
    return {each for each in named if each in PROTOCOLS or not each.startswith("_")}


def _set(kind: type) -> set[str]:
    """The attributes that its methods set."""
    return {
        node.attr
        for node in ast.walk(ast.parse(inspect.getsource(kind)))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }


def _called(name: str, thing: Any) -> str:
    """The name with the arguments it takes."""
    try:
        signature = inspect.signature(thing)
    except TypeError, ValueError:  # a constant, or an exception that adds nothing to its family
        return name
    taken = [
        each
        for each in signature.parameters.values()
        if not each.name.startswith("_") and each.name != "self"
    ]
    plain = [each.replace(annotation=each.empty, default=_shown(each.default)) for each in taken]
    return f"{name}{signature.replace(parameters=plain, return_annotation=signature.empty)}"


class _Unsaid:
    def __repr__(self) -> str:
        return "..."


def _shown(default: Any) -> Any:
    """A default that reads the same in every process and with every version of a library."""
    simple = default is inspect.Parameter.empty or isinstance(
        default, str | bytes | int | float | tuple | None
    )
    return default if simple and not isinstance(default, Enum) else _Unsaid()


def _given(name: str, thing: Any, answers: dict[type, None]) -> Iterator[str]:
    """The kinds of its answers, which `answers` gets with all that is in them."""
    function: Any = thing.fget if isinstance(thing, property) else thing
    try:
        answer = get_type_hints(function, PUBLIC | function.__globals__).get("return")
    except AttributeError, NameError:
        # `thing` is not a function, or its annotations name a library's type that only mypy imports.
        return
    waiting = [kind for kind in _parts(answer) if _is_answer(kind)]
    yield from (f"{name}() gives {kind.__name__}" for kind in waiting)
    while waiting:
        kind = waiting.pop()
        if kind not in answers:
            answers[kind] = None
            waiting += [
                each for hint in get_type_hints(kind).values() for each in _parts(hint) if _is_answer(each)
            ]


def _parts(hint: Any) -> Iterator[Any]:
    """The classes in an annotation such as `list[Queue] | None`."""
    yield get_origin(hint) or hint
    for each in get_args(hint):
        yield from _parts(each)


def _is_answer(kind: Any) -> bool:
    ours = isinstance(kind, type) and kind.__module__.startswith("jobguard") and not issubclass(kind, Enum)
    return ours and (is_dataclass(kind) or hasattr(kind, "__struct_fields__") or issubclass(kind, tuple))


# --- commands -----------------------------------------------------------------------------------


def commands() -> Iterator[str]:
    from jobguard.cli import main

    yield from _command("jobguard", main, click.Context(main))


def _command(name: str, command: click.Command, context: click.Context) -> Iterator[str]:
    yield name
    for each in command.params:
        yield from _parameter(name, each, context)
    if isinstance(command, click.Group):
        for called in command.list_commands(context):
            below = command.get_command(context, called)
            assert below is not None
            yield from _command(f"{name} {called}", below, click.Context(below, parent=context))


def _parameter(name: str, told: click.Parameter, context: click.Context) -> Iterator[str]:
    spelled = [*told.opts, *told.secondary_opts] if isinstance(told, click.Option) else [told.name.upper()]
    flag = isinstance(told, click.Option) and told.is_flag
    yield from (f"{name} {each}" for each in spelled)
    if told.required:
        yield f"{name} needs {spelled[-1]}"
    if told.multiple or told.nargs != 1:
        yield f"{name} {spelled[-1]} more than once"
    if isinstance(told.type, click.Choice):
        yield from (f"{name} {spelled[-1]}={each}" for each in told.type.choices)
    default = told.get_default(context)
    if not flag and isinstance(default, str | int | float) and default != "":
        yield f"{name} {spelled[-1]} is {default} by default"
    for variable in [told.envvar] if isinstance(told.envvar, str) else told.envvar or ():
        yield f"{name} {spelled[-1]} is {variable} in the environment"


def exit_codes() -> Iterator[str]:
    from jobguard.operate.error_codes import KINDS

    yield from (f"exit code {kind.exit_code} for {kind.name}" for _, kind in KINDS)


# --- settings, REST, metrics, entry points ------------------------------------------------------


def settings() -> Iterator[str]:
    from jobguard.jobs.policy import Policy
    from jobguard.runs.recovery import Verdict  # the module that defines it differs between builds
    from jobguard.settings import Settings

    for each in fields(Settings):
        yield f"setting jobguard_{each.name} is {getattr(Settings(), each.name)!r} by default"
    yield from (f"policy {each.name} is {each.default!r} by default" for each in fields(Policy))
    yield from (f"verdict {each}" for each in Verdict)


def rest() -> Iterator[str]:
    """What GET /api/v1/openapi.json says."""
    from jobguard import Client
    from jobguard.operate.error_codes import KINDS
    from jobguard.testing import node
    from jobguard_webui import create_app

    with node() as url, Client([url], timeout=30) as client:
        app = create_app(client, token="not asked by anyone here")
        asked = {"Authorization": "Bearer not asked by anyone here"}
        document = app.test_client().get("/api/v1/openapi.json", headers=asked).json
    assert document is not None
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            if method != "servers":
                yield from _operation(f"{method.upper()} {path}", operation)
    taken = set(re.findall(r'schemas/(\w+)"', json.dumps([*_find(document["paths"], "requestBody")])))
    for name, schema in document["components"]["schemas"].items():
        yield from _schema(f"JSON {name}", schema, taken=name in taken)
    yield from (f"problem {kind.name} with status {kind.status}" for _, kind in KINDS)


def _operation(name: str, told: dict[str, Any]) -> Iterator[str]:
    yield name
    for each in told.get("parameters", ()):
        yield f"{name} takes {each['name']} in the {each['in']}"
        if each.get("required"):
            yield f"{name} needs {each['name']}"
        if "default" in each["schema"]:
            yield f"{name} {each['name']} is {each['schema']['default']} by default"
    if "requestBody" in told:
        yield f"{name} takes {_kind(told['requestBody']['content']['application/json']['schema'])}"
    for status, answer in told["responses"].items():
        if "$ref" not in answer:  # as all operations have it
            schemas = [each["schema"] for each in answer.get("content", {}).values()]
            yield " ".join([f"{name} gives {status}", *map(_kind, schemas)])
            yield from (f"{name} gives {status} with {header}" for header in answer.get("headers", ()))


def _schema(name: str, told: dict[str, Any], *, taken: bool) -> Iterator[str]:
    needed = told.get("required", ())
    for field, schema in told.get("properties", {}).items():
        yield f"{name}.{field}"
        yield f"{name}.{field} is {_kind(schema)}"
        yield from (f"{name}.{field} may be {each}" for each in schema.get("enum", ()))
        if taken and field in needed:
            yield f"{name} needs {field}"
        if not taken and field not in needed:
            yield f"{name}.{field} may be missing"


def _kind(schema: dict[str, Any]) -> str:
    """A type, in a word or a few."""
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    for together in ("anyOf", "allOf"):
        if together in schema:
            kinds = {_kind(each) for each in schema[together]}
            return " or ".join([*sorted(kinds - {"null"}), *kinds & {"null"}])
    if schema.get("type") == "array":
        return f"list of {_kind(schema.get('items', {}))}"
    return str(schema.get("format") or schema.get("type") or "anything")


def _find(told: Any, key: str) -> Iterator[Any]:
    if isinstance(told, dict):
        yield from (each for name, each in told.items() if name == key)
    for each in told.values() if isinstance(told, dict) else told if isinstance(told, list) else ():
        yield from _find(each, key)


def metrics() -> Iterator[str]:
    """Of a node that is alone; those of peers are compared with a real etcd's elsewhere."""
    from jobguard.testing import node

    with node() as url, urllib.request.urlopen(f"{url}/metrics") as answer:
        for line in answer.read().decode().splitlines():
            if line.startswith("# TYPE "):
                yield line.replace("# TYPE", "metric")
            if line.startswith("grpc_server_started_total"):  # one for each call that the store knows
                yield f"metric {line.rpartition(' ')[0]}"


def entry_points() -> Iterator[str]:
    for each in distribution("jobguard").entry_points:
        each.load()
        yield f"entry point {each.group} {each.name}"


# --- all of it ----------------------------------------------------------------------------------

PARTS = (python, commands, exit_codes, settings, rest, metrics, entry_points)


def record() -> str:
    """The whole surface; each part in its own order, so that a diff is short."""
    parts = ["\n".join(dict.fromkeys(part())) for part in PARTS]
    return "\n\n".join(parts) + "\n"


if __name__ == "__main__":
    sys.stdout.write(record())
