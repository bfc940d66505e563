"""Trim the history at the end of a run that a host started itself, since perhaps no beat does."""

import logging
import time

from jobguard.errors import JobguardError
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import prefix_end
from jobguard.history.budget import Budget, summarise_if_possible
from jobguard.history.summarise import has_beat
from jobguard.runs import history_transactions
from jobguard.runs.history_budget import needed
from jobguard.runs.keys import Keys

log = logging.getLogger("jobguard.history")

_KEPT = 1000  # verdicts of each job, as the beats keep them by default
_TRIMMED = 50  # at a time

_budgets: dict[tuple[str, ...], tuple[Budget, float]] = {}  # by namespace and URLs, with the next look


def trim_after_run(client: EtcdClient, job: str) -> None:
    """Delete the oldest verdicts of `job`, and keep the namespace's budget. Errors are only logged."""
    try:
        _trim(client, job)
        store = (client.namespace, *client.urls)
        budget, due = _budgets.get(store, (Budget(on_host=True), 0.0))
        if time.monotonic() >= due:
            _budgets[store] = budget, time.monotonic() + budget.pause_s
            budget.keep(client)
    except JobguardError as error:
        log.info("%s: the history is trimmed after a later run: %s", job, error)
    except Exception:  # the caller must not take a finished run for a failed one
        log.exception("%s: the history could not be trimmed", job)


def _trim(client: EtcdClient, job: str) -> None:
    keys = Keys(client.namespace)
    prefix = keys.prefix("done", job)
    oldest = client.range(prefix, prefix_end(prefix), limit=_TRIMMED, keys_only=True)
    if oldest.count >= _KEPT + _TRIMMED and not has_beat(client):  # a beat may be set to keep more
        summarise_if_possible(client)
        need = needed(keys, job).send(client)
        if gone := [keys.occurrence(kv.key) for kv in need.unneeded(keys, oldest.kvs)]:
            history_transactions.trim(keys, None, gone).send(client)
