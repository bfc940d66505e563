"""Notice that a program has named another store or namespace, without reading all settings again.

In a Django site, reading the settings takes milliseconds. `store_choice` takes microseconds, so a caller can
keep what it has read for as long as that result stays the same.

A lock that was made before the Celery app keeps the environment's namespace. To move it would let old and new
processes hold it together during an upgrade. So it stays, and refuses to be taken. A typed configuration
stays too, and only warns. So does a lock during the project's tests, which change the namespace on purpose.

Invariant: this module never makes a Celery app load its configuration, and never imports that itself. During
an import it is too early: Django's settings may be half loaded, and the handlers of `on_after_configure` that
are connected later would never be called.
"""

import logging
import os
import sys
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, proxy

from jobguard.errors import ConfigurationError
from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.inputs.django_tests import TEST_PREFIX, in_django_tests
from jobguard.locking.glance import Glance
from jobguard.settings import Settings
from jobguard.system import inheritance

log = logging.getLogger("jobguard.client")

_VARIABLES = ("JOBGUARD_CONFIG_DIR", "JOBGUARD_ENDPOINTS", "JOBGUARD_NAMESPACE")


def store_choice() -> Hashable:
    """Return a value that changes when the program changes what selects its store and its namespace."""
    state = sys.modules.get("celery._state")
    # Only the thread that has made an app has a current one, so threads differ in this.
    has_app = state is not None and getattr(state._tls, "current_app", None) is not None
    known = _choices.get(has_app)
    if known is None or not known.sources.are_unchanged():
        # The sources come first, so that a change by another thread is noticed at the next call.
        sources = _sources()
        written = *map(os.environ.get, _VARIABLES), *map(_choice_of, _apps())
        known = _choices[has_app] = _Choice(sources, repr(written))
    return in_django_tests(), inheritance.received is None, known.text


class _Choice(NamedTuple):
    sources: Glance
    text: str


_choices: dict[bool, _Choice] = {}


def _sources() -> Glance:
    """Return all places on which the choice depends."""
    sources = Glance()
    sources.at_environment(_VARIABLES)
    state = sources.at_item(sys.modules, "celery._state")
    if state is None:
        return sources
    sources.at_attribute(sources.at_attribute(state, "_tls"), "current_app")
    sources.at_attribute(state, "default_app")
    sources.at_attribute(sources.at_attribute(state, "_apps"), "data")
    # An app that the program has dropped must not live on here, because its settings would still count.
    apps = _apps()
    for app in map(proxy, apps):
        sources.at_attribute(app, "_config_source")
        namespace = sources.at_attribute(app, "namespace")
        keys = [key for name in _VARIABLES for key in _spellings(name, namespace)]
        for layer in _layers(app, sources):
            sources.at_names(_behind_proxies(layer, sources), keys)
    return sources


def _layers(app: Any, sources: Glance) -> list[Any]:
    if not sources.at_attribute(app, "configured"):
        return [sources.at_attribute(app, "_preconf")]
    sources.at_attribute(app, "_conf")
    return list(sources.at_contents(app.conf.maps))


def _behind_proxies(layer: Any, sources: Glance) -> Any:
    """Return the mapping or the object that has a layer's settings."""
    source = getattr(layer, "obj", layer)
    lazy = getattr(sys.modules.get("django.conf"), "settings", None)
    return sources.at_item(vars(lazy), "_wrapped") if source is lazy and lazy is not None else source


def _apps() -> list[Any]:
    """Return the Celery apps whose settings may apply, beginning with the current and the default one."""
    state = sys.modules.get("celery._state")
    if state is None:
        return []
    chosen = filter(None, (getattr(state._tls, "current_app", None), state.default_app))
    return list(dict.fromkeys((*chosen, *(app for app in list(state._apps) if app.set_as_current))))


def _choice_of(app: Any) -> Hashable:
    layers = app.conf.maps if app.configured else [app._preconf]
    return id(app), id(app._config_source), repr([_written(name, app, layers) for name in _VARIABLES])


def _written(variable: str, app: Any, layers: list[Any]) -> list[Any]:
    """Return all values that these layers of an app's configuration have for a setting."""
    # `conf.get` is too slow. It derives four keys from each spelling, and raises an exception for each.
    getters = [_getter(layer) for layer in layers]
    keys = _spellings(variable, app.namespace)
    return [value for key in keys for get in getters if (value := get(key, None)) is not None]


def _getter(layer: Any) -> Callable[[str, None], Any]:
    """Read Django's settings past Celery's and Django's proxies, which both raise for each missing name."""
    lazy = getattr(sys.modules.get("django.conf"), "settings", None)
    if getattr(layer, "obj", None) is lazy and lazy is not None:
        return partial(getattr, lazy._wrapped)
    return layer.get  # type: ignore[no-any-return]


@cache
def _spellings(variable: str, celery_namespace: str | None) -> tuple[str, ...]:
    prefix = f"{(celery_namespace or 'CELERY').rstrip('_')}_"
    in_its_case = str.upper if prefix.isupper() else str.lower
    keys = (variable.lower(), in_its_case(prefix + variable), variable, f"CELERY_{variable}")
    return tuple(dict.fromkeys(keys))


# --- clients that were made too early -----------------------------------------------------------------------


@dataclass(slots=True)
class _Origin:
    """The settings from which a client was made, and the results of `store_choice` that agree with them."""

    settings: Settings
    inherited: object
    agreeing: set[Hashable] = field(default_factory=set)
    # A lock has warned of these results in the project's tests.
    warned: set[Hashable] = field(default_factory=set)


_origins: WeakKeyDictionary[EtcdClient, _Origin] = WeakKeyDictionary()


def note_origin(client: EtcdClient, settings: Settings) -> None:
    """Note that the program expects `client` to use the store that its settings name."""
    _origins[client] = _Origin(settings, inheritance.received)


def refuse_if_made_too_early(client: EtcdClient, title: str) -> None:
    """Raise ConfigurationError if the settings now name another store or namespace than `client` uses."""
    if isolation.is_on or in_django_tests():
        _warn_once(client, title)
    elif difference := _late_change(client, title):
        raise ConfigurationError(
            f"{title} {difference}, so other processes would not share it. To stay, create it from a "
            "jobguard.Client with explicit endpoints and namespace. To move, stop all its holders, and "
            "configure your Celery app before you call jobguard.client()"
        )


def warn_if_made_too_early(client: EtcdClient, title: str) -> None:
    """Log a warning if the settings now name another store or namespace than `client` uses."""
    if difference := _late_change(client, title):
        log.warning(
            "%s %s, so other processes may not share it. Configure your Celery app before you call "
            "jobguard.client(), or set the store and the namespace in the environment",
            *(title, difference),
        )


def _warn_once(client: EtcdClient, title: str) -> None:
    origin = _origins.get(client)
    if origin and _late_change(client, title) and (choice := store_choice()) not in origin.warned:
        origin.warned.add(choice)
        warn_if_made_too_early(client, title)


def _late_change(client: EtcdClient, title: str) -> str:
    """Return how the settings now differ from those of `client`, or nothing."""
    origin = _origins.get(client)
    # A child process imports the main module before it inherits, and the program cannot change that order.
    if origin is None or origin.inherited is not inheritance.received:
        return ""
    try:
        choice = store_choice()
        if choice in origin.agreeing:
            return ""
        now = _settings_so_far()
    except Exception as error:  # noqa: BLE001 - a configuration is the project's code, which no lock needs
        log.debug("%s cannot be compared with the settings: %r", title, error)
        return ""
    difference = _difference(origin.settings, now) if now else ""
    if not difference:
        origin.agreeing.add(choice)
    return difference


def _difference(then: Settings, now: Settings) -> str:
    if set(then.endpoints).isdisjoint(now.endpoints):
        return "was created for one store, but the settings now name another one"
    # In the test store, the prefix of Django's tests makes no difference.
    is_alias = isolation.is_on and now.namespace == TEST_PREFIX + then.namespace
    if then.namespace != now.namespace and not is_alias:
        return f"was created in the namespace {then.namespace!r}, but the settings now name {now.namespace!r}"
    return ""


def _settings_so_far() -> Settings | None:
    """Return the settings, or None if only loading a Celery app's configuration would show them."""
    apps = _apps()
    if all(app.configured for app in apps):
        return Settings.current()
    # This leaves out Celery's stand-in for a missing app.
    own = [app for app in apps if app.set_as_current or app.fixups]
    if len(own) != 1:
        return None
    (app,) = own
    if app.configured:
        return Settings.from_app(app)
    if app._config_source:
        return None
    written = {name: _written(name, app, [app._preconf]) for name in _VARIABLES}
    conf = {name: values[0] for name, values in written.items() if values}
    return Settings.from_app(SimpleNamespace(conf=conf))
