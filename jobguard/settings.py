"""Read all settings from a Celery app's configuration and the environment, and refuse misspelt ones.

A setting `x` is looked up as `jobguard_x` in the app's configuration, which is `CELERY_JOBGUARD_X` with
Celery's usual namespace. Then comes `JOBGUARD_X` in the configuration, then in the environment, then the
config folder, then the default. jobguard does not add its defaults with `app.add_defaults`, because they
would win over what the user wrote. Only `JOBGUARD_ENABLED=0` in the environment comes before all these.

In a child of `multiprocessing` that names no store itself, the parent's store counts as configured.

This module does not import Celery, because programs that only take a lock need it too.
"""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import sys
from base64 import b64decode
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, fields, replace
from datetime import time
from functools import cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from jobguard.errors import ConfigurationError, JobguardError, NotPermitted
from jobguard.etcd import isolation
from jobguard.inputs import config_dir
from jobguard.inputs.django_tests import TEST_PREFIX, in_django_tests
from jobguard.inputs.harmful_text import TOO_DEEP, TooDeep, is_too_deep
from jobguard.inputs.urls import AROUND, configured_urls, endpoints_and_login
from jobguard.inputs.variables import misspelt, misspelt_variable, variable
from jobguard.system import inheritance

if TYPE_CHECKING:
    from jobguard.etcd.client import EtcdClient

logger = logging.getLogger("jobguard.settings")
_warn_once = cache(logger.warning)

_RIVALS = "the Celery apps %s name different stores or namespaces: call set_default() on the app that applies"
_STORE = ("config_dir", "endpoints", "namespace")
_PREFIX = "jobguard_"
_NAMESPACE = "JOBGUARD_NAMESPACE"
_DEFAULT = "default"
_LOGIN = ("cacert", "cert", "key", "username", "password", "password_file")
_ON = ("1", "true", "yes", "on")
_OFF = ("0", "false", "no", "off")

_OTHER_VARIABLES = (
    *("STORE_", "WEB_", "DEMO_", "TEST_", "WORKER_DIRECTORY"),
    # `jobguard run` passes these to its command.
    *("LOCK", "ONCE", "PLANNED", "TOKEN", "CLUSTER_ID"),
    # These are natural names in a Dockerfile.
    *("VERSION", "IMAGE"),
)
"""Variables whose names begin so after JOBGUARD_ are not settings."""

# A URL's scheme may come after Apprise's tags.
_SCHEME = r"(?:[\w-]+(?:,[\w-]+)*=)?[A-Za-z0-9]{1,32}://"
_NOTIFY_MAX = 20


def _task_names(value: Any) -> tuple[str, ...]:
    if isinstance(value, str):
        value = json.loads(value) if value.lstrip().startswith("[") else value.split(",")
    if not isinstance(value, list | tuple | set | frozenset) or not all(
        isinstance(name, str) for name in value
    ):
        raise ValueError('a list with the names of tasks is needed, such as ["shop.remind", "reports.*"]')
    return tuple(name for spelled in value if (name := spelled.strip(AROUND)))


def _text(value: Any) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError("a non-empty string is needed")
    return value


def _folder(value: Any) -> str:
    return _text(os.fspath(value) if isinstance(value, os.PathLike) else value)


def _amount(of: str, unit_s: float, example: str) -> Callable[[Any], float]:
    def read(value: Any) -> float:
        try:
            number = float(value)
        except ValueError, TypeError:
            # The import is late, because every `celery` command loads this module.
            from jobguard.jobs.host_times import seconds_in

            number = (seconds_in(str(value)) or 0.0) / unit_s
        if not 0 < number < float("inf"):
            raise ValueError(f"a number of {of} above zero is needed, or a duration such as {example}")
        return number

    return read


_seconds = _amount("seconds", 1, "30s")
_days = _amount("days", 86400, "30d")


_SIGNALS_IN_USE = frozenset({"SIGKILL", "SIGSTOP", "SIGTERM", "SIGUSR1", "SIGCHLD"})


def _switch(value: Any) -> bool:
    word = str(value).strip(AROUND).lower()
    if word not in (*_ON, *_OFF, ""):
        raise ValueError("1 or 0 is needed")
    return word in _ON


def _signal(value: Any) -> str:
    name = str(value).upper()
    if name not in signal.Signals.__members__ or name in _SIGNALS_IN_USE:
        raise ValueError("the name of a signal that is not in use is needed, such as SIGUSR2")
    return name


def _whole(least: int) -> Callable[[Any], int]:
    def read(value: Any) -> int:
        try:
            # Helm prints a large number that has no quotes as 1.798326e+09.
            is_large = isinstance(value, str) and "e+" in value and float(value).is_integer()
            number = int(float(value) if is_large else value)
        except ValueError, TypeError:
            number = least - 1
        if number < least:
            raise ValueError(f"a whole number, {least} or more, is needed")
        return number

    return read


_count = _whole(0)
_positive = _whole(1)


def _jobs(value: Any) -> Mapping[str, Mapping[str, Any]]:
    if isinstance(value, str):
        try:
            value = json.loads(value)
        except ValueError as error:
            raise ValueError(f"JSON is needed: {error}") from None
    if is_too_deep(value):
        raise TooDeep
    if not isinstance(value, Mapping) or not all(isinstance(policy, Mapping) for policy in value.values()):
        raise ValueError('a mapping is needed: {"<beat entry>": {"<policy>": value}, "*": {…}}')
    return value


def _setting(default: Any, read: Callable[[Any], Any]) -> Any:
    return field(default=default, metadata={"read": read})


def _url(value: Any) -> str:
    parts = urlsplit(str(value).strip())
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("the URL must begin with https:// or http://")
    return parts.geturl()


def _page_url(value: Any) -> str:
    parts = urlsplit(_url(value))
    if "@" in parts.netloc or parts.query or parts.fragment:
        raise ValueError("the address of the first page is needed, without a user, a query or an anchor")
    return parts.geturl()


def _notify_urls(value: Any) -> tuple[str, ...]:
    text = (value if isinstance(value, str) else " ".join(map(str, value))).strip(AROUND)
    if text.startswith("[") and text.endswith("]"):
        text = text[1:-1].strip(AROUND)
    # A comma may also be a part of a URL, as between the addresses of an e-mail. So look for each beginning.
    starts = [match.start() for match in re.finditer(rf"""(?<![^\s,;"']){_SCHEME}""", text)]
    cuts = sorted({0, *starts, len(text)})
    urls = tuple(text[start:end].strip(f"{AROUND},;") for start, end in pairwise(cuts))
    if len(urls) > _NOTIFY_MAX or not all(re.match(_SCHEME, url) for url in urls):
        raise ValueError(f"up to {_NOTIFY_MAX} URLs for Apprise are needed, such as slack://… or mailtos://…")
    return urls


def _time_of_day(value: Any) -> time | None:
    text = str(value).strip(AROUND).lower()
    if text in ("off", "false", "no", "never"):
        return None
    if not (match := re.fullmatch(r"([01]?\d|2[0-3]):([0-5]\d)(?::00)?", text)):
        raise ValueError('a time of day is needed, such as "08:30", or "off"')
    return time(int(match[1]), int(match[2]))


def _signing_secret(value: Any) -> str:
    text = str(value).strip()
    try:
        long_enough = len(b64decode(text.removeprefix("whsec_"), validate=True)) >= 24
    except ValueError:
        long_enough = False
    if not text.startswith("whsec_") or not long_enough:
        raise ValueError("whsec_ is needed, and after it at least 24 random bytes as base64")
    return text


def _secret(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("a text is needed")
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """All settings, validated. docs/settings.md describes each of them."""

    enabled: bool = _setting(False, _switch)
    """Whether jobguard guards the app's workers and leads its beats, without a call of `jobguard.install`."""

    config_dir: str | None = _setting(None, _folder)
    """A folder from `jobguard cluster init`. It supplies the settings that are not set anywhere else."""

    endpoints: tuple[str, ...] = _setting(("http://127.0.0.1:2379",), configured_urls)
    """The client URLs of the store's nodes, of which the first is preferred, or a database's URL."""

    namespace: str = _setting(_DEFAULT, _text)
    """Separates apps that share a store. Every key lies under /jobguard/<namespace>/."""

    cacert: str | None = _setting(None, _text)
    """A PEM file with the authorities that may sign the store's certificate. By default the system's may."""

    cert: str | None = _setting(None, _text)
    """A PEM file with this program's own certificate, for a store that asks for one."""

    key: str | None = _setting(None, _text)
    """A PEM file with the key of `cert`."""

    username: str | None = _setting(None, _text)
    """A user of the store, if it has authentication on."""

    password: str | None = field(default=None, repr=False, metadata={"read": _secret, "secret": True})
    """The user's password, unless it is in a file."""

    password_file: str | None = _setting(None, _text)
    """A file with the user's password and nothing else. It is read for each login, so it may be replaced."""

    session_ttl: float = _setting(15.0, _seconds)
    """After how many seconds a silent holder loses what it holds. The store allows no less than about 2."""

    beat_ttl: float | None = _setting(None, _seconds)
    """After how many seconds a silent beat loses its leadership.

    By default it is twice the shortest time that the store allows, or `session_ttl` if that was set.
    """

    timeout: float = _setting(5.0, _seconds)
    """How many seconds one call to the store may take, with all its endpoints and repetitions."""

    claim_timeout: float = _setting(10.0, _seconds)
    """How many seconds a worker tries to claim a delivery while the store cannot be reached."""

    abort_signal: str = _setting("SIGUSR2", _signal)
    """The signal that stops a task body whose claim is lost. Change it if a library in the worker uses it."""

    schedule_version: int = _setting(0, _count)
    """Raise this with each deploy that changes the schedule, so older code never overwrites a newer one."""

    allowed_tasks: tuple[str, ...] | None = _setting(None, _task_names)
    """The tasks that schedules in the store may start, as names or patterns with `*`. By default all."""

    all_workers_guarded: bool = _setting(False, _switch)
    """Whether every worker has jobguard. A beat then resends lost messages even if it cannot ask workers."""

    history_count: int = _setting(1000, _positive)
    """How many verdicts are kept per job."""

    history_days: float = _setting(400.0, _days)
    """For how many days a verdict is kept. The last one of a planned job stays."""

    record_output: bool = _setting(False, _switch)
    """Whether workers store a run's result, or its last log lines if it did not succeed, for operators."""

    audit_count: int = _setting(10_000, _positive)
    """How many entries of the audit log are kept, for at most `history_days`."""

    heartbeat: str | None = field(default=None, repr=False, metadata={"read": _url, "secret": True})
    """A URL that the leading beat calls each minute. A service there raises the alarm if no call comes."""

    notify: tuple[str, ...] = field(default=(), repr=False, metadata={"read": _notify_urls, "secret": True})
    """The URLs, as Apprise writes them, of the services that get one message for each problem."""

    daily_report: time | None = field(default=time(9), metadata={"read": _time_of_day})
    """When these services get the daily report, in the time zone of the crontabs. "off" turns it off."""

    ui_url: str | None = field(default=None, metadata={"read": _page_url, "secret": True})
    """Where people open the web UI. Alarms link to it. A wrong value may hold a password."""

    webhook: str | None = field(default=None, repr=False, metadata={"read": _url, "secret": True})
    """A URL that gets an event when a job has a problem, and when it has recovered."""

    webhook_secret: str | None = field(
        default=None, repr=False, metadata={"read": _signing_secret, "secret": True}
    )
    """The key with which these messages are signed."""

    jobs: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, hash=False, metadata={"read": _jobs})
    """The policies of each job, by the name of its beat entry. Those under `*` hold for all jobs."""

    record_all_logs: bool = _setting(False, _switch)
    """Whether workers store the last log lines of every run, also of a successful one."""

    def __post_init__(self) -> None:
        given = endpoints_and_login(self.endpoints)
        username, password = given.completing(self.username, self.password, self.password_file)
        for name, value in (("endpoints", given.urls), ("username", username), ("password", password)):
            object.__setattr__(self, name, value)
        if self.webhook and not self.webhook_secret:
            raise ConfigurationError(
                "jobguard_webhook needs jobguard_webhook_secret, which signs its messages: whsec_ and the "
                "output of `openssl rand -base64 32`"
            )

    @classmethod
    def from_app(cls, app: Any) -> Settings:
        """Read the settings of a Celery app. This makes the app load its configuration."""
        _refuse_unknown(app.conf)
        return cls._read(lambda name: _from_conf(app.conf, name))

    @classmethod
    def from_environment(cls) -> Settings:
        """Read the settings of a process without a Celery app, such as the CLI, the web UI or a script."""
        return cls._read(lambda name: None)

    @classmethod
    def from_folder(cls, folder: str) -> Settings:
        """Read the settings from a config folder only, ignoring the environment."""
        return cls._of(_from_folder(folder, ()))

    @classmethod
    def current(cls, *, folder: str | None = None) -> Settings:
        """Read the settings of the current Celery app, or of the environment if this process has no app.

        `folder` replaces the setting `config_dir`.
        """
        app = current_app()
        if app is not None:
            _refuse_unknown(app.conf)
        return cls._read(_configuration(app), folder)

    @classmethod
    def _read(cls, configured: Callable[[str], Any], folder: str | None = None) -> Settings:
        if wrong := misspelt_variable(_PREFIX.upper(), _names(), _OTHER_VARIABLES):
            raise ConfigurationError(wrong)
        given = {name: _look_up(name, configured(name)) for name in _names()}
        given = {name: (source, value) for name, (source, value) in given.items() if value is not None}
        if isolation.applies() and not _has_usable_endpoints(given):
            given["endpoints"] = "the test store", isolation.URL
        if folder is not None:
            given["config_dir"] = "--config-dir", folder
        if "config_dir" in given:
            folder = _checked(*given["config_dir"], _folder, secret=False)
            given = _from_folder(folder, [*given, *_set_by_urls(given)]) | given
        settings = cls._of(given)
        # No person must get an alarm about a test's store.
        if isolation.applies():
            settings = replace(settings, notify=(), webhook=None, heartbeat=None)
        # As with Django's test database, tests get a namespace of their own, so that none reaches a real job.
        if in_django_tests():
            return replace(settings, namespace=TEST_PREFIX + settings.namespace)
        return settings if configured("namespace") else with_namespace_in_use(settings)

    @classmethod
    def _of(cls, given: Mapping[str, tuple[str, Any]]) -> Settings:
        values = {
            setting.name: _checked(
                *given[setting.name], setting.metadata["read"], secret="secret" in setting.metadata
            )
            for setting in fields(cls)
            if setting.name in given
        }
        if "session_ttl" in values:
            values.setdefault("beat_ttl", values["session_ttl"])
        return cls(**values)


def is_enabled(app: Any) -> bool:
    """Read `jobguard_enabled` alone, because the other settings are no concern of an app that has it off."""
    source, value = _look_up("enabled", _from_conf(app.conf, "enabled"))
    return value is not None and bool(_checked(source, value, _switch, secret=False))


def typo_that_left_it_off(app: Any) -> str:
    """Say which name in the app's configuration or the environment is no setting, unless `enabled` is set."""
    if _look_up("enabled", _from_conf(app.conf, "enabled"))[1] is not None:
        return ""
    return _misspelt_key(app.conf) or misspelt_variable(_PREFIX.upper(), _names(), _OTHER_VARIABLES)


def is_switched_off(*, ask_app: bool = True) -> bool:
    """Whether the current app or the environment sets `enabled` to 0, which says more than leaving it out.

    To ask the app makes it load its configuration, which may be too early during an import.
    """
    app = current_app() if ask_app else None
    source, value = _look_up("enabled", _from_conf(app.conf, "enabled") if app else None)
    return value is not None and not _checked(source, value, _switch, secret=False)


def has_endpoints() -> bool:
    """Whether the current app or the environment sets `endpoints`."""
    app = current_app()
    return _look_up("endpoints", _from_conf(app.conf, "endpoints") if app else None)[1] is not None


@dataclass(frozen=True, slots=True)
class _ParentStore:
    """The `settings` by which a parent process reaches its store, and its environment's `variables`."""

    settings: Mapping[str, Any] = field(repr=False)
    variables: list[str | None] = field(repr=False)


def store_for_child() -> _ParentStore | None:
    """Return this process's store, namespace and login, unless the environment alone gives them."""
    names = (*_STORE, *_LOGIN)
    try:
        configured = _configuration(current_app(_or_twin))
        if all(configured(name) is None for name in names):
            return None
        settings = Settings._read(configured)
    except Exception as error:  # noqa: BLE001 - a configuration is the project's code, which the child may not need
        logger.debug("jobguard: a child process cannot inherit the settings: %r", error)
        return None
    return _ParentStore({name: getattr(settings, name) for name in names}, _store_variables())


def _or_twin(app: Any) -> Any:
    """Return the app, or a twin with its settings of jobguard if it has not loaded its configuration yet.

    If the app itself loaded it now, it would miss the handlers of `on_after_configure` that come later.
    """
    if app is None or app.configured:
        return app
    arguments = app.__reduce_keys__()
    changes = {key: value for key, value in arguments["changes"].items() if _PREFIX in str(key).lower()}
    return sys.modules["celery"].Celery(
        **arguments | {"changes": changes, "fixups": ()}, set_as_current=False
    )


def _configuration(app: Any) -> Callable[[str], Any]:
    """Return the function that looks a setting up in the app, and then in what this process has inherited."""

    def own(name: str) -> Any:
        return None if app is None else _from_conf(app.conf, name)

    parent: _ParentStore | None = inheritance.received
    if parent is None or parent.variables != _store_variables() or any(map(own, _STORE)):
        return own
    return lambda name: parent.settings.get(name) if (value := own(name)) is None else value


def _store_variables() -> list[str | None]:
    return [variable(f"{_PREFIX}{name}".upper()) for name in _STORE]


def _look_up(name: str, configured: Any) -> tuple[str, Any]:
    """Return a setting's name as the user wrote it, and its value. The configuration comes first."""
    source = f"{_PREFIX}{name}"
    # An operator can switch jobguard off without a change of the code.
    is_vetoed = name == "enabled" and (variable(source.upper()) or "").lower() in _OFF
    if configured is not None and not is_vetoed:
        return source, configured
    if is_vetoed and configured and str(configured).lower() not in _OFF:
        _warn_once("jobguard is off: JOBGUARD_ENABLED=0 overrides jobguard_enabled in the configuration")
    value = variable(source := source.upper())
    if value is None and name == "allowed_tasks" and source in os.environ:
        # If an empty list counted as unset, it would allow all tasks.
        value = ""
    return source, value


# The store's answers are kept, so that a process never changes its namespace.
_namespaces: dict[tuple[object, ...], str] = {}


def with_namespace_in_use(settings: Settings) -> Settings:
    """Keep the quotes, spaces or comment of JOBGUARD_NAMESPACE, if the data is stored under that name."""
    if isolation.applies() or not (written := _untrimmed(settings.namespace)):
        return settings
    from jobguard.etcd.client import EtcdClient
    from jobguard.postgres.installing import only_reading

    if (key := (written, settings.endpoints)) not in _namespaces:
        _namespaces[key] = settings.namespace
        login = {name: getattr(settings, name) for name in _LOGIN}
        try:
            with (
                EtcdClient(settings.endpoints, timeout=min(settings.timeout, 2.0), **login) as client,
                only_reading(),
            ):
                _namespaces[key] = former_namespace(client, settings.namespace) or settings.namespace
        except JobguardError as error:
            # A beat asks the store again before it leads.
            logger.info("jobguard: cannot tell whether the namespace %r has data: %s", written, error)
        if _namespaces[key] != settings.namespace:
            text = (
                "jobguard: the namespace is %r, because an older release has read %s so, and has data there"
            )
            logger.warning(text, _namespaces[key], _NAMESPACE)
    return replace(settings, namespace=_namespaces[key])


def _untrimmed(namespace: str) -> str:
    """Return JOBGUARD_NAMESPACE as it is written, if `namespace` is what trimming has left of it."""
    is_source = variable(_NAMESPACE, keep_comment=True) and (variable(_NAMESPACE) or _DEFAULT) == namespace
    return os.environ[_NAMESPACE] if is_source and os.environ[_NAMESPACE] != namespace else ""


def former_namespace(client: EtcdClient, namespace: str) -> str:
    """Return JOBGUARD_NAMESPACE with less trimming, if that name has data and is not `namespace`."""
    from jobguard.etcd.txn import namespaced_key, prefix_end

    def use_of(name: str) -> tuple[bool, bool]:
        prefix = f"{namespaced_key(name)}/".encode()
        # The identity is the better sign, because a beat writes it. A single worker with another value of the
        # variable leaves keys, too.
        try:
            return bool(client.get(prefix + b"identity")), bool(
                client.range(prefix, prefix_end(prefix), limit=1, uncounted=True).kvs
            )
        except NotPermitted:
            return False, False

    if not (written := _untrimmed(namespace)):
        return ""
    # Data may be stored under the untrimmed value, or under one that has kept only its comment.
    commented = variable(_NAMESPACE, keep_comment=True) or namespace
    if use_of(written) > (use := use_of(commented)):
        return written
    return commented if commented != namespace and any(use) else ""


def _has_usable_endpoints(given: Mapping[str, tuple[str, Any]]) -> bool:
    try:
        _set_by_urls(given)
    except ConfigurationError:
        return False
    return True


def _set_by_urls(given: Mapping[str, tuple[str, Any]]) -> list[str]:
    """Return which of the settings `username` and `password` are part of the endpoints in `given`."""
    if "endpoints" not in given:
        return []
    login = _checked(
        *given["endpoints"], lambda urls: endpoints_and_login(configured_urls(urls)), secret=True
    )
    return [name for name in ("username", "password") if getattr(login, name) is not None]


def _from_folder(folder: str, given: Collection[str]) -> dict[str, tuple[str, Any]]:
    """Return the settings in a config folder, each with its source. `given` are set somewhere else."""
    # Celery reads `enabled` before any other setting, and a folder cannot name another folder.
    known = [name for name in _names() if name not in ("enabled", "config_dir")]
    try:
        values = config_dir.read(folder, config_dir.CLIENT_FILE, known)
    except config_dir.UnusableConfigDir as error:
        raise ConfigurationError(str(error)) from None
    # A client takes only one of these, so setting either replaces both.
    passwords = {"password", "password_file"}
    replaced = {*given, *(passwords if passwords.intersection(given) else ())}
    file = os.path.join(folder, config_dir.CLIENT_FILE)
    return {name: (f"{file}: {name}", value) for name, value in values.items() if name not in replaced}


def _checked(source: str, value: Any, read: Callable[[Any], Any], *, secret: bool) -> Any:
    try:
        return read(value)
    except RecursionError, TooDeep:
        # The message leaves the value out, because it cannot be printed either.
        raise ConfigurationError(f"{source} is {TOO_DEEP}") from None
    except (ValueError, TypeError) as error:
        shown = source if secret else f"{source} = {value!r}"
        raise ConfigurationError(f"{shown} cannot be used: {error}") from None


def _from_conf(conf: Any, name: str) -> Any:
    """Many Django projects give their app no namespace, and still begin their settings with CELERY_."""
    key = f"{_PREFIX}{name}"
    values = (conf.get(spelling) for spelling in (key, key.upper(), f"CELERY_{key.upper()}"))
    return next((value for value in values if value is not None), None)


def _refuse_unknown(conf: Any) -> None:
    if wrong := _misspelt_key(conf):
        raise ConfigurationError(wrong)


def _misspelt_key(conf: Any) -> str:
    # This makes Celery load the configuration, which has no keys until then.
    conf.get(_PREFIX)
    namespace = (getattr(conf, "prefix", None) or "celery_").lower()
    for key in conf.keys():  # noqa: SIM118 - iterating a configuration that is not loaded yet fails
        name = str(key).lower().removeprefix(namespace)
        short = name.removeprefix(_PREFIX)
        if short != name and (wrong := misspelt(str(key), short, _PREFIX, _names())):
            return wrong
    return ""


def _names() -> list[str]:
    return [setting.name for setting in fields(Settings)]


def current_app(substitute: Callable[[Any], Any] = lambda app: app) -> Any:
    """Return the Celery app whose settings this process uses, or None.

    Celery's current app belongs to the thread that has created it. In other threads, such as those of a web
    server, `celery.current_app` is a nameless stand-in, unless the project has called `set_default`.

    The choice may read the apps' configurations. `substitute` says what to read and return in an app's place.
    """
    if (state := sys.modules.get("celery._state")) is None:
        return None
    current = getattr(state._tls, "current_app", None)
    default = state.default_app
    named_default = None if _is_stand_in(default) else default
    chosen = list(dict.fromkeys(filter(None, (current, named_default))))
    # If the project has named a default, no other app has a say.
    others = [app for app in list(state._apps) if app.set_as_current and named_default is None]
    apps = list(dict.fromkeys((*chosen, *sorted(others, key=lambda app: str(app.main)))))
    if len(apps) < 2:
        return substitute(apps[0] if apps else default)
    # A second app mostly sends tasks to another project, and has no settings of jobguard.
    if own := next(filter(_has_settings, map(substitute, chosen)), None):
        return own
    return _app_with_store([*map(substitute, apps)], substitute(current), substitute(default))


def _is_stand_in(app: Any) -> bool:
    return app is not None and app.main == "default" and not app.fixups


def _app_with_store(apps: list[Any], current: Any, default: Any) -> Any:
    """Choose the app that names a store. If apps disagree about the store, warn of that."""
    stores = {app: store for app in apps if (store := _store_of(app))}
    configured = [*filter(_has_settings, stores)]
    rivals = [app for app in stores if configured and stores[app] != stores[configured[0]]]
    is_unclear = any(app in configured for app in rivals)
    if is_unclear or (rivals and any(_store_variables())):
        _warn_once(_RIVALS, " and ".join(repr(app.main) for app in stores))
    if is_unclear:
        return current or default
    return next(iter(configured or stores), default)


def _has_settings(app: Any) -> bool:
    return any(_from_conf(app.conf, name) is not None for name in _names())


def _store_of(app: Any) -> list[Any]:
    """Return the settings that decide which locks an app's clients see, or none if it cannot be loaded."""
    try:
        return [_from_conf(app.conf, name) for name in _STORE]
    except Exception as error:  # noqa: BLE001 - loading a configuration runs the code of an unrelated app
        logger.debug("the configuration of the Celery app %r cannot be loaded: %r", app.main, error)
        return []
