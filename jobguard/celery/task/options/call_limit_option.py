"""Read the `jobguard` option of a task, such as `@app.task(jobguard={"lock": ["customer"], "wait": 30})`.

    {"lock": names}                     one call runs at a time
    {"limit": names, "at_most": n}      up to n calls run at a time
    {"limit": …, "per": duration}       up to n calls start in any window of that length
    {"once": names, "window": seconds}  one call runs at a time, and none within `window` after one completed
    {"once": names, "window": "run"}    one call completes among the subtasks of a run and of its repeats

`names` are names of the task's arguments. Their values and the task's name make the key that a call must
hold. A call that does not get the key within `wait` seconds is skipped. But with a `limit` that has
neither `wait` nor `on_skip`, it runs later. Tasks with the same `name` share their keys.

Invariant: a misspelt option or argument is an error, and the value of an argument whose name sounds secret is
not shown.
"""

import hashlib
import inspect
import math
from annotationlib import Format
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from jobguard.celery import compat
from jobguard.celery.compat import Task
from jobguard.errors import ConfigurationError
from jobguard.inputs.masking import is_secret
from jobguard.jobs.host_times import seconds_in
from jobguard.jobs.policy import suggest
from jobguard.runs.call_rates import Limit

OPTION = "jobguard"
"""The name of the task option, which Celery makes an attribute of the task's class."""

ALL = "*"
# A longer argument appears in the key as its digest.
_SHOWN_BYTES_MAX = 64
_NEEDED = {"once": "window", "lock": None, "limit": "at_most"}
_COMMON = ("wait", "on_skip")
# The end of a longer window may not be a valid date.
_WINDOW_MAX_S = 100 * 365 * 86400
# Counting a start takes some hundredths of a second, which would use up a much shorter window.
_PER_MIN_S = 0.1
_PER_MAX_S = 366 * 86400
_WINDOW = '"run", or a number of seconds above zero and 100 years at most,'


@dataclass(frozen=True, slots=True, kw_only=True)
class CallLimitOption:
    """The `jobguard` option of one task, after it was checked.

    `kind` is "lock", "limit" or "once".

    `names` are the arguments that make the key. After a call has completed, no other call with its key runs
    for `window` seconds. With `per_run`, that rule holds within the run that has sent the call instead. A
    call waits `wait` seconds for its turn, and is then skipped. It raises Skipped if `raises` is set, and
    otherwise returns None. If the option `postpones`, no call is skipped.

    With `per`, `at_most` calls start in so many seconds. `shared_name` takes the task's place in the key.
    """

    task: str
    kind: str
    names: tuple[str, ...]
    signature: inspect.Signature
    at_most: int = 1
    window: float = 0.0
    per_run: bool = False
    wait: float = 0.0
    raises: bool = False
    postpones: bool = False
    per: float = 0.0
    shared_name: str = ""

    @property
    def limit(self) -> Limit:
        return Limit(self.at_most, self.per)

    def name(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the name of the key that a call with these arguments must hold.

        Raises TypeError for arguments that do not fit the task, or that cannot be written as JSON.
        """
        bound = self.signature.bind(*args, **kwargs)
        bound.apply_defaults()
        values = dict(bound.arguments)
        rest = _kwargs_parameter(self.signature)
        if rest is not None and rest not in self.names:
            values.update(values.pop(rest))
        if self.shared_name:
            return f"{self.shared_name}({', '.join(_in_key(name, values.get(name)) for name in self.names)})"
        return f"{self.task}({', '.join(f'{name}={_in_key(name, values.get(name))}' for name in self.names)})"


def read_option(task: Task) -> CallLimitOption | None:
    value = getattr(task, OPTION, None)
    if value is None:
        return None
    where = f"its option {OPTION}={value!r} cannot be used"
    if not isinstance(value, Mapping):
        raise ConfigurationError(f'{where}: a mapping is needed, such as {{"lock": ["customer"]}}')
    try:
        return _parse(task, value)
    except ValueError as error:
        raise ConfigurationError(f"{where}: {error}") from None


def check_shared_names(options: Iterable[CallLimitOption]) -> None:
    """Raise ConfigurationError if two tasks have the same `name`, but would not keep the same limit."""
    first: dict[str, CallLimitOption] = {}
    for option in options:
        other = first.setdefault(option.shared_name or option.task, option)
        differences = {
            'their kind, "lock" or "limit"': option.kind != other.kind,
            '"at_most" and "per"': option.limit != other.limit,
            "their number of arguments": len(option.names) != len(other.names),
            # Only a digest of such a value is in the key.
            "which arguments have names that sound secret": [*map(is_secret, option.names)]
            != [*map(is_secret, other.names)],
        }
        if what := " and in ".join(what for what, differs in differences.items() if differs):
            name = option.shared_name or other.shared_name
            raise ConfigurationError(
                f"tasks {other.task} and {option.task} share the name {name!r}, so they must agree in {what}"
            )


def _parse(task: Task, options: Mapping[str, Any]) -> CallLimitOption:
    kinds = [kind for kind in _NEEDED if kind in options]
    known = (*_NEEDED, *(need for need in _NEEDED.values() if need), *_COMMON, "per", "name")
    for key in options:
        if key not in known:
            raise ValueError(f"there is no {key!r}; {suggest(str(key), known)}")
    if len(kinds) != 1:
        raise ValueError('one of "once", "lock" and "limit" is needed, with the names of arguments')
    (kind,) = kinds
    for other, need in _NEEDED.items():
        if need and (need in options) != (other == kind):
            raise ValueError(f'"{other}" needs "{need}"' if other == kind else f'"{need}" is for "{other}"')
    # An annotation may name a class that is imported only for type checkers.
    signature = inspect.signature(compat.own_body(task), annotation_format=Format.STRING)
    common = CallLimitOption(
        task=task.name,
        kind=kind,
        names=_names(options[kind], signature),
        signature=signature,
        raises=_choice(options.get("on_skip", "return")) == "raise",
        postpones=kind == "limit" and options.keys().isdisjoint(_COMMON),
        per=_per(options, kind) if "per" in options else 0.0,
        shared_name=_shared_name(options["name"], kind) if "name" in options else "",
    )
    if options.get("window") == "run":
        # A call that gave up would count as a success, although the call before it may still fail.
        if "wait" in options:
            raise ValueError('remove "wait": with the window "run", a call waits until its key is free')
        return replace(common, per_run=True, wait=math.inf)
    return replace(
        common,
        at_most=_number(options, "at_most", 1, int, lambda n: n >= 1, "a whole number, 1 or more,"),
        window=_number(options, "window", 0.0, (int, float), lambda s: 0 < s <= _WINDOW_MAX_S, _WINDOW),
        wait=_number(options, "wait", 0.0, (int, float), lambda s: s >= 0, "a number of seconds"),
    )


def _per(options: Mapping[str, Any], kind: str) -> float:
    if kind != "limit":
        raise ValueError('"per" is for "limit"')
    if not options.keys().isdisjoint(_COMMON):
        raise ValueError('remove "wait" and "on_skip": with "per", each call waits for its turn')
    per = options["per"]
    seconds = {"per": seconds_in(per) if isinstance(per, str) else per}
    what = 'a duration from 0.1 seconds to a year, such as 60 or "1m",'
    return float(_number(seconds, "per", 0.0, (int, float), lambda s: _PER_MIN_S <= s <= _PER_MAX_S, what))


def _shared_name(name: object, kind: str) -> str:
    if kind == "once":
        raise ValueError('"name" is for "lock" and "limit"')
    if not isinstance(name, str) or not name.strip() or "(" in name:
        raise ValueError('a text without parentheses, such as "crm", is needed for "name"')
    return name


def _names(value: object, signature: inspect.Signature) -> tuple[str, ...]:
    parameters = tuple(signature.parameters)
    if value == ALL:
        return parameters
    if not isinstance(value, (list, tuple)):
        raise ValueError(
            f'names of arguments are needed: ["customer"], [] for the task as a whole, or "{ALL}"'
        )
    if _kwargs_parameter(signature) is None:
        for name in value:
            if name not in parameters:
                hint = suggest(str(name), parameters) if parameters else "it takes none"
                raise ValueError(f"the task takes no argument {name!r}; {hint}")
    return tuple(value)


def _kwargs_parameter(signature: inspect.Signature) -> str | None:
    kinds = {parameter.kind: name for name, parameter in signature.parameters.items()}
    return kinds.get(inspect.Parameter.VAR_KEYWORD)


def _number(
    options: Mapping[str, Any], key: str, default: Any, kind: Any, fits: Callable[[Any], bool], what: str
) -> Any:
    value = options.get(key, default)
    if key in options and (isinstance(value, bool) or not isinstance(value, kind) or not fits(value)):
        raise ValueError(f'{what} is needed for "{key}"')
    return value


def _choice(value: object) -> object:
    if value not in ("return", "raise"):
        raise ValueError(f'"on_skip": {suggest(str(value), ("return", "raise"))}')
    return value


def _in_key(name: str, value: object) -> str:
    try:
        written = msgspec.json.encode(value, order="deterministic")
    except (TypeError, ValueError, OverflowError) as error:
        raise TypeError(f"argument {name!r} cannot be part of a key: {error}") from None
    if len(written) > _SHOWN_BYTES_MAX or is_secret(name):
        return f"~{hashlib.sha256(written).hexdigest()[:32]}"
    return written.decode()
