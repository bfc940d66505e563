"""Write docs/api.md, the reference of the Python API, from signatures and docstrings.

python -m tests.manual.reference      # `make docs` runs it, and a test checks that the page is current
"""

import ast
import inspect
import re
from collections.abc import Iterator
from enum import Enum
from functools import cached_property
from importlib import import_module
from pathlib import Path
from textwrap import dedent
from types import ModuleType
from typing import Any

PAGE = Path(__file__).parents[2] / "docs" / "api.md"

PUBLIC = (
    "jobguard",
    "jobguard.errors",
    "jobguard.schedules",
    "jobguard.client",
    "jobguard.once",
    "jobguard.fencing.sqlalchemy",
    "jobguard.fencing.django",
    "jobguard.fencing.redis",
    "jobguard.testing",
    "jobguard.apscheduler",
    "jobguard_webui",
)
"""The modules that users may import. The public names of each are its `__all__`."""

EVERYDAY, COORDINATION, LOW_LEVEL = "Everyday", "Coordination", "Low level"
PARTS = {
    EVERYDAY: "Read the current run in a task, define and operate jobs, test them, and serve the web UI.",
    COORDINATION: "Locks, elections, live configuration and fencing, for your own code.",
    LOW_LEVEL: "The store's keys, transactions, leases and watches, on which the other parts are built.",
}
# The names outside the first part. A star stands for the names that only that module has.
_PLACES = {
    COORDINATION: """
        jobguard.client jobguard.Config jobguard.TypedConfig jobguard.Election jobguard.Lock
        jobguard.Semaphore jobguard.holders jobguard.Fenced jobguard.LockLost jobguard.NotAcquired
        jobguard.NotHolder jobguard.once.* jobguard.fencing.sqlalchemy.* jobguard.fencing.django.*
        jobguard.fencing.redis.*
    """,
    LOW_LEVEL: """
        jobguard.Client jobguard.Mirror jobguard.Session jobguard.State jobguard.Watch jobguard.Settings
        jobguard.Compacted jobguard.LeaseExpired jobguard.ServerError jobguard.WrongCluster
        jobguard.errors.* jobguard.client.*
    """,
}

HEAD = """\
# Python API

This page lists everything that is public. Later releases [keep it working](compatibility.md), and any other
module is internal. Its parts are [Everyday](#everyday), [Coordination](#coordination) and
[Low level](#low-level). Most projects need only the first.

<!-- Generated from the docstrings by `make docs`. Change those, not this page. -->
"""
_WIDTH = 100
_CODE = re.compile(r"(`[^`]*`)")


def page() -> str:
    described: dict[object, str] = {}
    sections = []
    for part, purpose in PARTS.items():
        names = [(module, name, each) for module, name, each in _names() if _part_of(module, name) == part]
        sections += [f"## {part}", purpose]
        for module, name, each in names:
            sections += [f"### {module}.{name}", *_entry(name, each, described)]
    return "\n\n".join([HEAD.rstrip(), *filter(None, sections)]) + "\n"


def _names() -> Iterator[tuple[str, str, Any]]:
    """Yield each public thing with its name, in the first module that has it."""
    seen: set[int] = set()
    for module in [import_module(name) for name in PUBLIC]:
        found = {name: getattr(module, name) for name in module.__all__}
        yield from ((module.__name__, name, each) for name, each in found.items() if id(each) not in seen)
        seen.update(map(id, found.values()))


def _part_of(module: str, name: str) -> str:
    spellings = {f"{module}.{name}", f"{module}.*"}
    return next((part for part, names in _PLACES.items() if spellings & {*names.split()}), EVERYDAY)


def _entry(name: str, thing: Any, described: dict[object, str]) -> Iterator[str]:
    """Yield the paragraphs for one name. A member that is already `described` is only named."""
    if isinstance(thing, ModuleType):  # jobguard.client, which can be called
        thing = thing.shared
    if not inspect.isclass(thing):
        function = inspect.unwrap(thing)
        yield from (_code(_signature(name, function)), _prose(function))
        return
    bases = ", ".join(base.__name__ for base in thing.__bases__ if issubclass(base, BaseException))
    if bases:
        yield f"`{name}({bases})`"
    elif issubclass(thing, Enum):
        yield _code("\n".join(f"{name}.{each.name}" for each in thing))
    else:
        yield _code(_fields(name, thing) or _constructor(name, thing))
    yield _prose(thing)
    members = _members(thing)
    if shared := [described[each] for each in members if each in described]:
        yield f"It also has {', '.join(f'`{each}`' for each in shared)}."
    for member, value in members:
        if (member, value) in described:
            continue
        described[member, value] = f"{name}.{member}"
        if isinstance(value, property | cached_property):
            function = value.fget if isinstance(value, property) else value.func
            returns = _definition(function).returns
            spelled = f"{name}.{member}: {ast.unparse(returns)}"
        else:
            function = inspect.unwrap(getattr(value, "__func__", value))
            spelled = _signature(f"{name}.{member}", function, wrap=False)
        yield f"**`{spelled}`**\n{_prose(function)}".rstrip()


def _ours(kind: type) -> list[type]:
    return [each for each in kind.__mro__ if each.__module__.startswith("jobguard")]


def _members(kind: type) -> list[tuple[str, Any]]:
    """Return the public methods and properties, without those that only implement another library's class."""
    foreign = {name for each in kind.__mro__ if each not in _ours(kind) for name in vars(each)}
    found: dict[str, Any] = {}
    for each in _ours(kind):
        for name, value in vars(each).items():
            is_member = inspect.isfunction(value) or isinstance(
                value, property | cached_property | classmethod
            )
            if is_member and not name.startswith("_") and name not in foreign:
                found.setdefault(name, value)
    return sorted(found.items())


def _definition(thing: Any) -> Any:
    return ast.parse(dedent(inspect.getsource(thing))).body[0]


def _constructor(name: str, kind: type) -> str:
    own = next((vars(each)["__init__"] for each in _ours(kind) if "__init__" in vars(each)), None)
    return _signature(name, own).removesuffix(" -> None") if own else f"class {name}"


def _fields(name: str, kind: type) -> str:
    """Return the fields of a dataclass or struct as its source has them. Other classes have none."""
    if not hasattr(kind, "__dataclass_fields__") and not hasattr(kind, "__struct_fields__"):
        return ""
    lines = [
        f"    {ast.unparse(each.target)}: {ast.unparse(each.annotation)}{_default(each.value)}"
        for part in reversed(_ours(kind))
        for each in _definition(part).body
        if isinstance(each, ast.AnnAssign) and not ast.unparse(each.target).startswith("_")
    ]
    return "\n".join([f"class {name}:", *lines]) if lines else f"class {name}"


def _default(value: ast.expr | None) -> str:
    return "" if value is None else " = ..." if isinstance(value, ast.Call) else f" = {ast.unparse(value)}"


def _signature(name: str, function: Any, *, wrap: bool = True) -> str:
    definition = _definition(function)
    given = definition.args
    positional = [*given.posonlyargs, *given.args]
    defaults = [None] * (len(positional) - len(given.defaults)) + given.defaults
    parts = [_argument(each, default) for each, default in zip(positional, defaults, strict=True)]
    if given.vararg or given.kwonlyargs:
        parts.append("*" + (_argument(given.vararg, None) if given.vararg else ""))
    parts += map(_argument, given.kwonlyargs, given.kw_defaults)
    if given.kwarg:
        parts.append("**" + _argument(given.kwarg, None))
    parts = [each for each in parts if each not in ("self", "cls")]
    start = f"{'await ' * isinstance(definition, ast.AsyncFunctionDef)}{name}("
    end = f") -> {_annotation(definition.returns)}" if definition.returns else ")"
    line = f"{start}{', '.join(parts)}{end}"
    if not wrap or len(line) <= _WIDTH:
        return line
    return "\n".join([start, *(f"    {each}," for each in parts), end])


def _argument(argument: ast.arg, default: ast.expr | None) -> str:
    annotated = f": {_annotation(argument.annotation)}" if argument.annotation else ""
    return f"{argument.arg}{annotated}{_default(default)}"


def _annotation(node: ast.expr) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ast.unparse(node)


def _code(text: str, language: str = "py") -> str:
    return f"```{language}\n{text}\n```"


def _prose(thing: Any) -> str:
    """Return a docstring as Markdown. Its examples become code blocks, and the rest stays plain text."""
    paragraphs = []
    for each in (ast.get_docstring(_definition(thing)) or "").split("\n\n"):
        if each.startswith(">>>"):
            paragraphs.append(_code(each, "pycon"))
        elif each.startswith("    "):
            paragraphs.append(_code(dedent(each)))
        elif each.startswith("- "):
            paragraphs.append("\n".join(map(_one_line, re.split(r"\n(?=- )", each))))
        else:
            paragraphs.append(_one_line(each))
    return "\n\n".join(paragraphs)


def _one_line(text: str) -> str:
    pieces = _CODE.split(" ".join(text.split()))
    return "".join(piece if piece[:1] == "`" else _escaped(piece) for piece in pieces)


def _escaped(text: str) -> str:
    return re.sub(r"[*\[\]]", r"\\\g<0>", text).replace("<", "&lt;")


if __name__ == "__main__":
    PAGE.write_text(page())
