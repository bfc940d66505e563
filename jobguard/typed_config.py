"""Live configuration as one validated object, which is replaced when its values change.

    @dataclass(frozen=True)
    class Database:
        host: str
        port: int = 5432

    database = client.config("db", Database)      # the values db/host and db/port
    connect(database.value.host, database.value.port)

Each field is a value of its own, the same one that `jobguard.Config`, `jobguard config`, the pages and REST
read and write. They do not know the type, so they may write a value that does not fit it. Programs then keep
the last good object, and `jobguard config status` names them.

Invariant: an object has the values of one revision, so never half of a change.
Invariant: no lock is held while the type's own code runs, which may import modules or take locks. So two
threads may build an object of the same values, and the first one counts.
"""

import dataclasses
import logging
import os
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import compare_mod, name_of, put_op, segment
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.masking import error_text, kept_text
from jobguard.live_config.config_mirror import ConfigMirror, withdraw_reports
from jobguard.live_config.field_types import (
    decoded,
    encoded,
    forbids_other_keys,
    is_time_limit,
    is_usable,
    prepare,
    stored_names,
)
from jobguard.live_config.outcomes import Topic
from jobguard.live_config.reader import Subscription
from jobguard.live_config.storage import explained_limits, root_key, trimmed_prefix
from jobguard.live_config.values import read_value
from jobguard.live_config.workers_copy import WorkersCopy
from jobguard.locking.late_settings import warn_if_made_too_early
from jobguard.runs.keys import Keys
from jobguard.runs.records.config_readers import refusal_text
from jobguard.runs.records.operator import Audit
from jobguard.runs.transaction_parts import audited_change
from jobguard.system import uwsgi
from jobguard.system.forks import this_process

log = logging.getLogger("jobguard.config")


@dataclasses.dataclass(frozen=True, slots=True)
class _Checked[T]:
    """The stored `items` that were checked last, why they do not fit, and the last object that did."""

    items: Mapping[bytes, KeyValue] | None = None
    refusal: str = ""
    value: T | None = None


class TypedConfig[T]:
    """The values below `prefix` as an object of type `T`. It connects at its first use.

    Reads come from memory, also while the store cannot be reached.

    >>> from dataclasses import dataclass
    >>> @dataclass(frozen=True)
    ... class Mail:
    ...     host: str
    ...     port: int = 25
    >>> mail = client.config("mail", Mail)
    >>> mail.update(host="mx2", port=465)  # in one transaction
    >>> mail.value
    Mail(host='mx2', port=465)
    >>> mail.update(port="many")
    Traceback (most recent call last):
    jobguard.errors.ConfigurationError: ... was not changed: Expected `int`, got `str` - at `$.port`
    """

    def __init__(self, client: EtcdClient, prefix: str, kind: type[T]) -> None:
        prepare(kind)
        self.prefix = trimmed_prefix(prefix)
        self.kind = kind
        self._client = client
        self._root = root_key(client, self.prefix)
        self._stored_names = stored_names(kind)
        subscription = Subscription(
            self.prefix,
            type=kind.__name__,
            fields=tuple(self._stored_names.values()),
            check=self._refusal,
            forbids_other_keys=forbids_other_keys(kind),
        )
        self._mirror = ConfigMirror(client, self._root, subscription)
        self._follows = False
        # The program's thread builds the first object, because it may be importing what the type needs.
        self._has_built = False
        self._checked: _Checked[T] = _Checked()
        self._workers_last_good = WorkersCopy() if uwsgi.is_loading_site() else None
        self._after_fork()

    def __repr__(self) -> str:
        return f"TypedConfig({self.prefix!r}, {self.kind.__name__})"

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy in another process follows the store by itself, and has no callbacks."""
        return config_of, (self._client, self.prefix, self.kind)

    def _after_fork(self) -> None:
        # A signal handler may read while its thread holds this mutex.
        self._replacing = threading.RLock()
        self._checked = _Checked(value=self._checked.value)
        # This comes last, so that no other thread uses the parent's mutex.
        self._pid = this_process()

    @property
    def value(self) -> T:
        """The current object, or the last good one. Raises ConfigurationError if there was none yet."""
        value = self._latest()
        if value is None:
            raise ConfigurationError(f"{self._title} cannot be used: {self._checked.refusal}")
        return value

    def update(self, new: T | None = None, /, **fields: Any) -> None:
        """Write all fields of `new`, or only the named ones, in one transaction.

        Raises ConfigurationError, and writes nothing, if the result would not fit the type. When this
        returns, `value` has the change. After Unavailable or OutcomeUnknown it is safe to write the same
        again.
        """
        given = {} if new is None else {name: getattr(new, name) for name in stored_names(type(new))}
        given |= fields
        if unknown := given.keys() - self._stored_names.keys():
            raise ConfigurationError(f"{self.kind.__name__} has no field {min(unknown)!r}")
        wanted = {self._stored_names[name]: encoded(value) for name, value in given.items()}
        while (revision := self._write(wanted)) is None:
            # Another program wrote first, so read the values again.
            pass
        if revision:
            self._mirror.wait_for(revision, self._client.timeout)
            self._latest()

    def on_change[R](self, callback: Callable[[T], R]) -> Callable[[T], R]:
        """Call `callback(value)` after each change by any host, once for values that changed together.

        One thread makes all the calls, one after the other. Read `value` only after adding the callback, or a
        change in between may be missed. A forked child makes the calls, too. An `async def` runs on the event
        loop that added it. `on_change` can be a decorator.
        """
        reported = self._latest()
        tried = self._checked.items
        topic = Topic(self._mirror.reported(callback), "")

        def changed(key: bytes, kv: KeyValue | None) -> None:
            nonlocal reported, tried
            value = self._latest()
            checked = self._checked
            # An operator who has fixed the cause of a failure saves the same value again.
            is_retry = checked.items is not tried and not checked.refusal and self._mirror.has_failed(topic)
            tried = checked.items
            if value is not None and (value is not reported or is_retry):
                reported = value
                self._mirror.call(topic, value)

        self._mirror.on_change(changed)
        return callback

    def close(self) -> None:
        """Stop following the store until the next use."""
        self._mirror.close()

    # --- reading ---

    @property
    def _title(self) -> str:
        return f"the configuration {self.prefix!r} of type {self.kind.__name__}"

    def _latest(self) -> T | None:
        if self._pid != this_process():
            self._after_fork()
        if not self._follows:
            self._follows = True
            warn_if_made_too_early(self._client, self._title)
            # Check each change at once, so that a refusal is reported even if the program does not read.
            self._mirror._while_followed(self._check_change)
        checked = self._checked
        if self._mirror.snapshot() is not checked.items or checked.value is None:
            checked = self._take(self._mirror.snapshot, Exception)
        if not self._has_built:
            self._has_built = True
            self._mirror.update_report()
        return checked.value

    def _check_change(self, key: bytes, kv: KeyValue | None) -> None:
        self._refusal(self._mirror.snapshot)

    def _refusal(self, newest: Callable[[], Mapping[bytes, KeyValue]]) -> str | None:
        """Check the newest values in one of our own threads. See `reader.Check`."""
        if not self._has_built:
            return None
        if self._pid != this_process():
            self._after_fork()
        # Signal handlers do not run in this thread, so even a SystemExit comes from the type.
        refusal = self._take(newest, BaseException).refusal
        return refusal and refusal_text(self.kind.__name__, refusal)

    def _take(
        self, newest: Callable[[], Mapping[bytes, KeyValue]], refusing: type[BaseException]
    ) -> _Checked[T]:
        """Check the stored values if they have changed. An error of the kind `refusing` is a refusal.

        Without any object, the same values are checked again, because a file or a host may be back.
        """
        while True:
            # In this order, older values never replace newer ones.
            before = self._checked
            items = newest()
            if items is before.items and before.value is not None:
                return before
            after = self._check(items, before, refusing)
            with self._replacing:
                if self._checked is before:
                    self._checked = after
                    break
        if self._workers_last_good and not after.refusal:
            self._workers_last_good.keep(items)
        if after.refusal and after.refusal != before.refusal and after.value is not None:
            log.warning("%s keeps its last good values: %s", self._title, after.refusal)
        return after

    def _check(
        self, items: Mapping[bytes, KeyValue], before: _Checked[T], refusing: type[BaseException]
    ) -> _Checked[T]:
        try:
            return _Checked(items, "", self._object_of(items, before.value))
        except refusing as error:
            if refusing is Exception and is_time_limit(error):
                raise
            last_good = self._inherited(before.value) if before.items is None else before.value
            return _Checked(items, self._reason(error, items), last_good)

    def _object_of(self, items: Mapping[bytes, KeyValue], present: T | None) -> T | None:
        """Return the `present` object if it is equal, because a new one would make `on_change` call back."""
        value = self._validated(self._read(items))
        return present if _contents(value) == _contents(present) else value

    def _forget(self) -> None:
        if self._checked.items is None:
            return
        defaults = self._check({}, self._checked, Exception)
        self._checked = _Checked(value=None if defaults.refusal else defaults.value)

    def _inherited(self, masters: T | None) -> T | None:
        """Return the last good values of uWSGI's other workers. The master's are as old as the deploy."""
        items = self._workers_last_good.read() if self._workers_last_good else None
        if items is not None:
            # The type's own check may refuse them by now, for example because a file is gone.
            with suppress(Exception):
                return self._object_of(items, masters)
        return masters

    def _read(self, items: Mapping[bytes, KeyValue]) -> dict[str, Any]:
        """Return the values by their names, without those of longer paths such as db/replica/host."""
        named = {key.decode(errors="replace").removeprefix(self._root): kv for key, kv in items.items()}
        return {name_of(name): read_value(kv.value) for name, kv in named.items() if "/" not in name}

    def _validated(self, values: Mapping[str, Any]) -> T:
        return decoded(encoded(values), self.kind)

    def _reason(self, error: BaseException, *states: Mapping[bytes, KeyValue]) -> str:
        """Say why the type refuses some values, without the secrets of these states."""
        if isinstance(error, msgspec.ValidationError):
            return kept_text(self._mirror.masked(str(error), *states))
        return error_text(error, lambda text: self._mirror.masked(text, *states))

    # --- writing ---

    def _write(self, wanted: Mapping[str, bytes]) -> int | None:
        """Write what differs, and return the revision, or 0 if nothing differs. None: try again."""
        by_key = {kv.key: kv for kv in self._client.prefix(self._root).kvs}
        stored = self._read(by_key)
        new = {name: read_value(value) for name, value in wanted.items()}
        try:
            self._validated(stored | new)
        except Exception as error:  # noqa: BLE001 - a type's own check may raise anything
            given = {self._key(name): KeyValue(value=value) for name, value in wanted.items()}
            why = self._reason(error, by_key, given)
            raise ConfigurationError(f"{self._title} was not changed: {why}") from None
        changed = [name for name in wanted if name not in stored or stored[name] != new[name]]
        if not changed:
            return 0
        seen = {name: by_key.get(self._key(name)) for name in self._stored_names.values()}
        by = f"{socket.gethostname()} pid {os.getpid()}"
        at = datetime.now(UTC)
        audits = [
            Audit(
                at=at,
                by=by,
                via="python",
                action="config",
                target=f"{self.prefix}/{name}".lstrip("/"),
                reason="",
                before=before.value.decode(errors="replace") if (before := seen[name]) else "",
                after=wanted[name].decode(),
            )
            for name in changed
        ]
        step = audited_change(
            Keys(self._client.namespace),
            audits,
            secrets.token_hex(8),
            [compare_mod(self._key(name), kv.mod_revision if kv else 0) for name, kv in seen.items()],
            [put_op(self._key(name), wanted[name]) for name in changed],
        )
        with explained_limits(self._title):
            return step.send(self._client) or None

    def _key(self, name: str) -> bytes:
        return (self._root + segment(name)).encode()


def _contents(value: Any) -> object:
    """Return what to compare. A dataclass's own `==` may ignore a field, such as a password."""
    return dataclasses.astuple(value) if dataclasses.is_dataclass(type(value)) else value


_configs: WeakKeyDictionary[EtcdClient, dict[tuple[str, type[Any]], TypedConfig[Any]]] = WeakKeyDictionary()


def config_of[T](client: EtcdClient, prefix: str, kind: type[T]) -> TypedConfig[T]:
    """Return the client's only TypedConfig for these values, so that asking for it again costs nothing."""
    if not is_usable(kind):
        raise ConfigurationError(
            f"the configuration {prefix!r} needs a subclass of msgspec.Struct or a frozen dataclass as its "
            f"type, not {kind!r}"
        )
    configs = _configs.setdefault(client, {})
    key = (trimmed_prefix(prefix), kind)
    return configs.get(key) or configs.setdefault(key, TypedConfig(client, prefix, kind))


def close_configs(client: EtcdClient) -> None:
    configs = list(_configs.get(client, {}).values())
    if not configs:
        return
    withdraw_reports(config._mirror for config in configs)
    for config in configs:
        config.close()


def forget_values(is_meant: Callable[[EtcdClient], bool]) -> None:
    """Drop the last good values of these clients' configurations, so that no test leaves any to the next."""
    for client in filter(is_meant, list(_configs)):
        for config in list(_configs[client].values()):
            config._forget()
