"""What the live configuration adds to a mirror: it reports how far it has followed, and it keeps lost values.

    follower ── has dealt with a revision ──▶ ConfigReader ──▶ Reporter ──▶ config-readers/<lease>
    callbacks ── have ended, or raised ──▶ Outcomes ──┘

Invariant: a report names a revision only when its values are readable, and all their callbacks have ended.
"""

import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from msgspec.structs import replace

from jobguard.etcd import isolation
from jobguard.etcd.client import EtcdClient
from jobguard.live_config.callbacks import Items
from jobguard.live_config.kept_values import KeptValues
from jobguard.live_config.outcomes import Outcomes
from jobguard.live_config.reporter import Reporter
from jobguard.runs.keys import Keys
from jobguard.runs.records.config_readers import ReaderReport
from jobguard.system import uwsgi
from jobguard.system.forks import forked_at

_FAILED_KEYS_MAX = 20

Check = Callable[[Callable[[], Items]], str | None]
"""Gets a function that returns the newest values. Returns why they do not fit the type, or an empty text.

It returns None while the program is still building its first object.
"""


@dataclass(slots=True)
class Subscription:
    """What a program follows. A typed configuration has a `type` with `fields`, and a `check`."""

    prefix: str
    type: str = ""
    fields: tuple[str, ...] | None = None
    check: Check | None = None
    forbids_other_keys: bool = False
    has_callbacks: bool = False


@dataclass(frozen=True, slots=True)
class _Progress:
    """A state that the follower has dealt with. `refusal` is the result of the subscription's check."""

    report: ReaderReport
    newest: Callable[[], Items]
    refusal: str | None


class ConfigReader:
    """The companion of one process's follower. `parent` is the reader from before a fork."""

    def __init__(self, subscription: Subscription, keys: Keys, parent: ConfigReader | None) -> None:
        self._subscription = subscription
        self.kept: KeptValues = KeptValues(keys, parent.kept if parent else None)
        # A forked child owes its callbacks from the fork on, although it begins to follow only later.
        since = forked_at() if parent and subscription.has_callbacks else time.monotonic()
        self.reporter = Reporter(self._describe, self.kept.note_origin, since)
        self.outcomes: Outcomes = Outcomes(parent.outcomes if parent else None, self.reporter.notify)
        # The follower has dealt with the state of `_reached`. For `_confirmed`, async callbacks have, too.
        self._reached: _Progress | None = None
        self._confirmed = ReaderReport(
            prefix=subscription.prefix,
            host=socket.gethostname(),
            pid=os.getpid(),
            at=datetime.now(UTC),
            type=subscription.type,
            fields=subscription.fields,
            forbids_other_keys=subscription.forbids_other_keys,
        )

    @property
    def _is_isolated(self) -> bool:
        return self.kept.cluster == isolation.CLUSTER_ID

    def announce(self, client: EtcdClient, is_followed: Callable[[], bool]) -> None:
        """Have this process listed, unless it belongs to an isolated test."""
        # uWSGI's master serves no request, and reloads without telling Python.
        if not (self._is_isolated or uwsgi.is_master()):
            self.reporter.start(client, is_followed)

    def note_progress(self, revision: int, items: Callable[[], Items]) -> None:
        """Note that the values of `revision` are readable, and that their callbacks have been called."""
        if self._is_isolated:
            return
        report = replace(
            self._confirmed,
            cluster=self.kept.cluster,
            revision=revision,
            count=len(items()) - len(self.kept.items),
            kept=self.kept.names,
        )
        self._reached = _Progress(report, items, self._refusal(items))
        self.reporter.notify()

    def _refusal(self, items: Callable[[], Items]) -> str | None:
        return self._subscription.check(items) if self._subscription.check else ""

    def _describe(self) -> ReaderReport:
        # Read this first. All its callbacks have begun, so they have ended if none is running afterwards.
        reached = self._reached
        if reached and not self.outcomes.is_running:
            refusal = self._refusal(reached.newest) if reached.refusal is None else reached.refusal
            if refusal is not None:
                self._confirmed = _with_failures(reached.report, refusal, self.outcomes.failures)
        return replace(self._confirmed, has_callbacks=self._subscription.has_callbacks)


def _with_failures(report: ReaderReport, refusal: str, failures: dict[str, str]) -> ReaderReport:
    is_about_all = bool(refusal) or "" in failures or len(failures) > _FAILED_KEYS_MAX
    return replace(
        report,
        failure=refusal or next(iter(failures.values()), ""),
        failed_keys={} if is_about_all else failures,
    )
