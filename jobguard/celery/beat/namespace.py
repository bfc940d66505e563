"""Find out whether the namespace belongs to this beat's project, or to another project or store.

`NamespaceOwner` says whether this beat may lead. As the leader, it then writes its `Registration`.

Two projects in one namespace would remove each other's schedules. One project with two stores, or with two
namespaces, would start every run twice. A beat that finds this out does not lead, and says what to change.

Hosts may know one broker by different addresses, and a broker may move. So another address does not prove
that it is another broker, and the beat asks the workers instead.

Of two stores or namespaces, the one with the older `Identity` stays in use. If both are new and have none,
each beat first writes its own, and then looks at the other. So at least one of them sees the other.
"""

import logging
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

import msgspec
from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.ask_workers import Question, ask, can_be_asked, route_of
from jobguard.celery.beat.candidates import candidates
from jobguard.celery.beat.leader_store import (
    LONG_AGO,
    AwaitsStandbys,
    LeadershipEnded,
    LeaderStore,
    NamespaceTaken,
    Stale,
)
from jobguard.celery.beat.probe import Probe
from jobguard.celery.beat.roll_call import has_failed_over
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.worker.remote_control import SERVES, Serves, broker_address, read_serves
from jobguard.client import Client
from jobguard.etcd.txn import compare_absent, get_op, keys_read, put_op
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.urls import without_login
from jobguard.observe.wording import as_argument
from jobguard.operate.audited import store_time
from jobguard.runs import beat_transactions
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.schedule import CLEAN_UP, CODE, Deploy, Identity, StoredSchedule
from jobguard.runs.restore import is_from_backup, outranks
from jobguard.runs.transaction_parts import Seen, Written, see
from jobguard.settings import Settings, former_namespace

logger = get_logger("jobguard.beat")

_WORKER_LOOKS_S = 0.5
"""After this time, a worker that was asked has read its store again."""
_BROKER_TIMEOUT_S = 10.0
"""How long to wait for a distant or silent broker. A beat may lead without one, and then soon asks again."""
_TAKEOVER_TIMEOUT_S = 60.0
"""The same, if the namespace may be another environment's. To resign would then be too late, because a leader
makes the namespace its own. A question to a silent broker fails sooner, unless the app has long timeouts."""
_HEAD_START = timedelta(seconds=3)
"""How old a store's identity must be before its beat ignores another store that has none. An identity that is
written there afterwards is then the younger one, even if the clocks of the two stores differ a little."""
_NEW_STORE = timedelta(minutes=1)
"""For this long after a store's first use, the workers of another store may be starting too."""
_STANDBYS_JOIN = timedelta(seconds=10)
"""After a restore, all running beats are in the election again within this time of the first."""
_MAKES_WAY_AGAIN = timedelta(minutes=10)
"""A beat with newer code may be unable to work, and hand the lead back. It then waits this long."""
_ABANDONED_AFTER = timedelta(minutes=5)
"""A schedule without a version outlives its beat by this long, which covers a restart or a rolling deploy."""
_BACKUP_TTLS = 3
"""The workers that a backup lists are gone after one TTL, but their environment may have set a longer one."""


class SharedNamespace(str):
    """An objection because another project or environment has the namespace, so no beat sends our jobs."""


@dataclass(frozen=True, slots=True)
class Project:
    """A Celery app, identified by its name, which may be empty, and the address of its broker."""

    app: str = ""
    broker: str = ""

    @classmethod
    def of(cls, app: Celery) -> Project:
        return cls("" if app.main in (None, "__main__") else app.main, broker_address(app))

    def is_another(self, owner: Identity) -> bool:
        return "" not in (self.app, owner.app) and self.app != owner.app

    def would_replace(
        self, owner: Identity, job_names: Collection[str], schedules: Iterable[KeyValue]
    ) -> bool:
        """Return whether jobs with these names would replace the schedule of another project, the `owner`."""
        # An app that was only renamed still has a job in common with the active schedule.
        return self.is_another(owner) and replaces_all(job_names, schedules)


NAMELESS = Project()


def replaces_all(job_names: Collection[str], schedules: Iterable[KeyValue]) -> bool:
    """Return whether the stored schedule has none of these jobs, so it is probably another project's.

    Jobs that operators made at run time do not count.
    """
    theirs = {
        schedule.job for schedule in readable(schedules, StoredSchedule) if not schedule.made_at_run_time
    }
    theirs.discard(CLEAN_UP)
    return bool(theirs) and theirs.isdisjoint(job_names)


def _stays_in_use(theirs: Identity, ours: Identity | None, our_cluster: str) -> bool:
    """Whether another store or namespace stays in use instead of ours.

    The older one stays. A store that was restored from a backup counts as new, even while the former store
    has no beat. Otherwise a restore drill could take production's jobs over during a deploy.
    """
    if ours and theirs.id == ours.id:
        return is_from_backup(ours, our_cluster)
    return ours is None or (theirs.since, theirs.id) < (ours.since, ours.id)


@dataclass
class Registration:
    """Records in the store whose schedule is active, and which project owns the namespace.

    This beat's schedule replaces the stored one if its `version` is higher or, with the same version, if it
    was `registered` later. Without versions, the start time is only a guess at which code is newer. So it
    counts only among running beats: see `replaces_abandoned`.

    After a restore, the stored deploy may be another environment's. So the beat with the newest code among
    the running ones installs its schedule, and any other beat makes way for it: see `restore.outranks`.
    A failover is no such restore, because the stored deploy is this environment's.
    """

    store: LeaderStore
    version: int = 0
    registered: datetime = LONG_AGO
    host: str = ""
    project: Project = NAMELESS
    source: str = CODE
    elected: datetime = LONG_AGO
    # This says when this beat last made way for each standby, by its host and pid. It outlasts the term.
    made_way: dict[tuple[str, int], datetime] = field(default_factory=dict)
    # These are the store's records as of the last `register`. `owner` is None if only versions that write no
    # identity have led there.
    deploy: Seen[Deploy] | None = None
    owner: Identity | None = None
    _abandoned_since: datetime | None = None
    _may_replace: Deploy | None = None

    @property
    def identity(self) -> str:
        return self.owner.id if self.owner else ""

    def register(self, job_names: Collection[str], schedules: Iterable[KeyValue]) -> bool:
        """Activate this beat's schedule if it is newer than the stored one. Return whether it is active.

        Raises NamespaceTaken if the stored schedule belongs to another project. After a restore, it may raise
        AwaitsStandbys or LeadershipEnded.
        """
        keys = self.store.keys
        answer = self.store.client.txn(success=[get_op(keys.deploy()), get_op(keys.identity())])
        deploy_kv, identity_kv = keys_read(answer)
        self.deploy = deploy = see(deploy_kv, Deploy)
        owner = see(identity_kv, Identity)
        if owner and self.project.would_replace(owner.record, job_names, schedules):
            raise NamespaceTaken(f"the namespace belongs to the app {owner.record.app!r}")
        self.owner = owner.record if owner else None
        if deploy and deploy.record.has_led and deploy.record.is_of(self.version, self.registered):
            self.look_for_newer_code()
            self._identify(owner)
            return True
        deciding = deploy.record.deciding if deploy else None
        handed_over = owner is not None and owner.record.handed_over and owner.record.app == self.project.app
        if deciding is None or handed_over or deciding.admits(self._code) or deciding == self._may_replace:
            over = deciding.over if deciding and deciding.version == self.version else 0
            self._activate(msgspec.structs.replace(self._code, over=over), owner)
            return True
        if self._follow_new_cluster(deciding, owner):
            return True
        if self.source == CODE:
            self._log_active_schedule(deciding)
        return False

    def replaces_abandoned(self) -> bool:
        """Return whether the next `register` replaces the active schedule, because its beat is long gone.

        Green's beat has led for a moment, and was then removed. Blue's beats started earlier, but theirs is
        the only code that runs. Raises LeadershipEnded if a standby has started later than this beat,
        because that one may run green's code.
        """
        active = self.deploy.record if self.deploy else None
        if active is None or active.version or self.version:
            return False
        beats = candidates(self.store.client, self.store.keys)
        if any(beat.runs(active) for beat in beats):
            self._abandoned_since = None
            return False
        now = self.store.clock()
        self._abandoned_since = self._abandoned_since or now
        if now - self._abandoned_since < _ABANDONED_AFTER:
            return False
        gone = f"jobguard: the beat {active.by} has left its schedule behind, so"
        for beat in beats:
            if beat.code and self._code.gives_way_to(beat.code.version, beat.code.registered):
                logger.warning(
                    "%s this beat resigns for %s pid %d, which is newer", gone, beat.host, beat.pid
                )
                raise LeadershipEnded
        logger.warning("%s this beat installs its own", gone)
        self._may_replace = active
        return True

    def _follow_new_cluster(self, deciding: Deploy, owner: Seen[Identity] | None) -> bool:
        """Deal with a restore or a failover, if there was one. Return whether our schedule is active now."""
        is_just_restored = owner is not None and self._is_restored(owner.record)
        stands_in = self.deploy is not None and self.deploy.record.restored is not None
        if owner and is_just_restored and not stands_in and self._has_failed_over(owner.record):
            # Record the new cluster now, because a later leader may find no survivor of the failover.
            self._write_identity(self._in_this_cluster(owner), owner)
            return False
        if is_just_restored or stands_in:
            self._replace_restored(deciding, owner, awaits_standbys=is_just_restored)
            return True
        return False

    def _replace_restored(
        self, restored: Deploy, owner: Seen[Identity] | None, *, awaits_standbys: bool
    ) -> None:
        """Activate this beat's schedule in place of a backup's, unless a standby has a better claim."""
        self._make_way_if_outranked(restored)
        if awaits_standbys and self.store.clock() < self.elected + _STANDBYS_JOIN:
            raise AwaitsStandbys
        self._activate(msgspec.structs.replace(self._code, restored=restored), owner)

    def look_for_newer_code(self) -> None:
        """Raise LeadershipEnded if our schedule has replaced a restored one, and a standby outranks us."""
        if self.deploy and self.deploy.record.restored:
            self._make_way_if_outranked(self.deploy.record.restored)

    def _make_way_if_outranked(self, restored: Deploy) -> None:
        now = self.store.clock()
        for beat in candidates(self.store.client, self.store.keys):
            has_had_its_turn = now - self.made_way.get((beat.host, beat.pid), LONG_AGO) < _MAKES_WAY_AGAIN
            if beat.code and not has_had_its_turn and outranks(beat.code, self._code, restored):
                self.made_way[beat.host, beat.pid] = now
                logger.warning(
                    "jobguard: the store was restored, and the schedule of %s pid %d (version %d) goes "
                    "before this beat's (version %d), so this beat resigns",
                    *(beat.host, beat.pid, beat.code.version, self.version),
                )
                raise LeadershipEnded

    @property
    def _code(self) -> Deploy:
        return Deploy(version=self.version, registered=self.registered, by=self.host)

    def _is_restored(self, owner: Identity) -> bool:
        return is_from_backup(owner, self.store.cluster) and not self.store.past.is_replayed(owner)

    def _has_failed_over(self, owner: Identity) -> bool:
        return has_failed_over(self.store.client, self.store.keys, owner.cluster)

    def _activate(self, ours: Deploy, owner: Seen[Identity] | None) -> None:
        keys = self.store.keys
        identity = self._our_identity(owner)
        deploy_mod, owner_mod = (seen.mod_revision if seen else 0 for seen in (self.deploy, owner))
        step = beat_transactions.register(keys, self.store.fence, ours, deploy_mod, identity, owner_mod)
        if not isinstance(outcome := self.store.send(step), Written):
            raise Stale("deploy")
        self.deploy = Seen(ours, outcome.revision)
        self.owner = identity

    def _identify(self, owner: Seen[Identity] | None) -> None:
        """Write which app, broker and store own the namespace, unless the record `owner` says the same."""
        identity = self._our_identity(owner)
        if owner and owner.record == identity:
            return
        self._write_identity(identity, owner)

    def _write_identity(self, identity: Identity, owner: Seen[Identity] | None) -> None:
        owner_mod = owner.mod_revision if owner else 0
        step = beat_transactions.identify(self.store.keys, self.store.fence, identity, owner_mod)
        if not isinstance(self.store.send(step), Written):
            raise Stale("identity")
        self.owner = identity

    def _our_identity(self, owner: Seen[Identity] | None) -> Identity:
        ours = self.project
        known = self._in_this_cluster(owner)
        return msgspec.structs.replace(known, app=ours.app, broker=ours.broker, handed_over=False)

    def _in_this_cluster(self, owner: Seen[Identity] | None) -> Identity:
        """Return the identity that the namespace has in the store's present cluster."""
        cluster = self.store.cluster
        if owner and not self._is_restored(owner.record):
            return msgspec.structs.replace(owner.record, cluster=cluster)
        new = Identity(id=secrets.token_hex(8), since=store_time(self.store.client), cluster=cluster)
        if owner is None:
            return new
        # The store that the backup came from may still be in use, so this one needs an id of its own.
        known = owner.record
        return msgspec.structs.replace(
            known, id=new.id, since=new.since, cluster=cluster, former=known.cluster
        )

    def _log_active_schedule(self, deploy: Deploy) -> None:
        older = deploy.version != self.version
        enough = max(deploy.version, deploy.over) + 1
        logger.log(
            logging.WARNING if older else logging.INFO,
            "jobguard: the active schedule is version %d, registered by %s at %s; this beat's, version %d, "
            "is not installed%s",
            *(deploy.version, deploy.by or "an operator", deploy.registered.isoformat(), self.version),
            f". If it is newer, set jobguard_schedule_version to {enough} or more" if older else "",
        )


def another_environment(client: Client, app: Celery) -> str:
    """Return a sentence if the namespace's jobs belong to another environment than `app`. Otherwise empty.

    A review app may have inherited production's store, and yet have its own broker. If the two addresses
    differ, this asks the workers, which takes a second. Where that leaves a doubt, the result is empty.
    """
    if not (app.conf.broker_url or app.conf.broker_write_url):
        return ""
    owner = NamespaceOwner(app, Settings(namespace=client.namespace), dict)
    if not (broker := owner.other_broker(client)):
        return ""
    return (
        f"the jobs in the namespace {client.namespace!r} belong to another environment, whose workers use "
        f"the broker {broker} and do not answer on {owner.project.broker}: give this environment its own "
        "JOBGUARD_ENDPOINTS or JOBGUARD_NAMESPACE"
    )


class NamespaceOwner:
    """Finds out whether this beat may lead in its namespace, before an election and during leadership."""

    def __init__(
        self, app: Celery, settings: Settings, jobs: Callable[[], Mapping[str, ScheduledJob]]
    ) -> None:
        self.project = Project.of(app)
        self._app = app
        self._settings = settings
        self._jobs = jobs
        self._keys = Keys(settings.namespace)
        self._asking = Probe[dict[str, Any] | None]("namespace-owner")
        self._ping = Question(app, "ping")
        # These are the known addresses of our broker. An empty address proves nothing, so it counts as ours.
        self._broker_names = {"", self.project.broker}
        self._warned: set[str] = set()
        # This says that, at the last question, a worker used another store that had no identity.
        self._met_new_store = False
        self._unsure = True
        # This has the time when each restored cluster was first seen to list workers on another broker.
        self._backup_seen_at: dict[str, float] = {}

    def before_leading(self, client: Client) -> str:
        """Return the `objection` to this beat's leadership. If two new stores compete, settle that first."""
        asked_at = client.store_time()
        objection = self.objection(client)
        if objection or not self._met_new_store:
            return objection
        if asked_at - self._ensure_identity(client).since >= _HEAD_START:
            return ""
        time.sleep(_HEAD_START.total_seconds())
        return self.objection(client)

    def is_unsure(self) -> bool:
        """Return whether workers of another store may still show up, so the beat should ask again soon."""
        return self._unsure and self._app.conf.worker_enable_remote_control

    def _ensure_identity(self, client: Client) -> Identity:
        # The identity names no app and no broker, because this beat may never lead. The first leader adds
        # them.
        key = self._keys.identity()
        cluster = cluster_name(client.cluster_id())
        new = Identity(id=secrets.token_hex(8), since=client.store_time(), cluster=cluster)
        answer = client.txn([compare_absent(key)], [put_op(key, encode(new))], [get_op(key)])
        (stored,) = keys_read(answer)
        there = None if answer.succeeded else see(stored, Identity)
        return there.record if there else new

    def objection(self, client: Client, *, ask_workers: bool = True) -> str:
        """Return why this beat must not lead, in a sentence that says what to do; empty if it may.

        `ask_workers` also asks workers whether they use another store, which takes a second.
        """
        identity = see(client.get(self._keys.identity()), Identity)
        owner = identity.record if identity else None
        if owner and (objection := self._of_another_project(client, owner)):
            return objection
        # Two environments that start together both enter the election. The standby finds that out only now.
        may_be_foreign = owner is not None and bool(self._workers_elsewhere(client, owner)[0])
        if not ask_workers and not may_be_foreign:
            return ""
        if former := former_namespace(client, self._settings.namespace):
            return (
                f"the project's data is in the namespace {former!r}, with the quotes, spaces or comment of "
                "JOBGUARD_NAMESPACE: restart the beats and workers that started while the store was down"
            )
        answering = self._answers(
            self._ping.answers, _TAKEOVER_TIMEOUT_S if may_be_foreign else _BROKER_TIMEOUT_S
        )
        self._met_new_store = False
        self._unsure = not answering or owner is None or client.store_time() - owner.since < _NEW_STORE
        if answering is None:
            return ""
        listed = {parts[1] for parts in self._keys_under(client, "workers")}
        cluster = cluster_name(client.known_cluster_id)
        if owner and (objection := self._of_another_broker(client, owner, answering.keys())):
            return self._of_a_backup(owner, cluster) or objection
        # Restored nodes list the backup's workers until their leases expire, wherever those are now.
        is_restored = owner and is_from_backup(owner, cluster)
        surely_ours = set() if is_restored and client.endpoints.kind.has_nodes else listed
        others = self._other_guarded_workers(sorted(answering.keys() - surely_ours))
        return self._of_another_identity(owner, cluster, others, bool(listed))

    def _keys_under(self, client: Client, part: str) -> list[tuple[str, ...]]:
        stored = client.prefix(self._keys.prefix(part), keys_only=True).kvs
        return [self._keys.parts(kv.key) for kv in stored]

    # --- another project ---

    def _of_another_project(self, client: Client, owner: Identity) -> str:
        ours = self.project
        if not ours.is_another(owner):
            return ""
        if not replaces_all(self._jobs(), client.prefix(self._keys.prefix("schedules")).kvs):
            return ""
        return SharedNamespace(
            f"namespace {self._settings.namespace!r} belongs to the app {owner.app!r}, whose jobs this beat "
            f"would remove: set jobguard_namespace = {ours.app!r} in this project's beats and workers, "
            f"or hand it over: jobguard schedules take-over {ours.app}"
        )

    # --- another broker ---

    def other_broker(self, client: Client) -> str:
        """Return the broker of the namespace's workers, if that is known to differ from this app's."""
        owner = see(client.get(self._keys.identity()), Identity)
        if owner is None or not self._workers_elsewhere(client, owner.record)[0]:
            return ""
        if is_from_backup(owner.record, cluster_name(client.known_cluster_id)):
            return ""
        answering = self._answers(self._ping.answers)
        if answering is None or not self._of_another_broker(client, owner.record, answering.keys()):
            return ""
        return owner.record.broker

    def _workers_elsewhere(self, client: Client, owner: Identity) -> tuple[set[str], set[str]]:
        """Return the workers on the owner's broker and those on ours, if these may be two brokers."""
        consumers = [] if owner.broker in self._broker_names else self._keys_under(client, "consumers")
        there = {node for _, broker, node, _ in consumers if broker == owner.broker}
        return there, {node for _, broker, node, _ in consumers if broker == self.project.broker}

    def _of_another_broker(self, client: Client, owner: Identity, answering: Set[str]) -> str:
        there, here = self._workers_elsewhere(client, owner)
        if not there:
            return ""
        # If a worker of the owner's broker answers on this beat's broker, both addresses lead to one broker.
        # Ignore the names that are listed for both, because two deployments may use the same worker name.
        if there & (answering - here):
            # Remember that this address is ours, because a busy worker may not answer the next time.
            self._broker_names.add(owner.broker)
            return ""
        return SharedNamespace(
            f"namespace {self._settings.namespace!r} has workers on the broker {owner.broker}, and none of "
            f"them answers on this beat's, {self.project.broker}. If the project has moved here, stop its "
            f"old beats, and run `jobguard schedules take-over {as_argument(owner.app or 'APP')}`. If this "
            "is another environment, set another jobguard_namespace"
        )

    def _of_a_backup(self, owner: Identity, cluster: str) -> str:
        """Return a harmless objection while the workers on another broker may be only a backup's records."""
        if not is_from_backup(owner, cluster):
            return ""
        seen_at = self._backup_seen_at.setdefault(cluster, time.monotonic())
        if time.monotonic() - seen_at >= _BACKUP_TTLS * self._settings.session_ttl:
            return ""
        return (
            f"the store was restored, and still lists workers on the broker {owner.broker}. If it is a copy, "
            "their leases expire in a moment, and this beat then leads"
        )

    # --- another namespace or store ---

    def _of_another_identity(
        self, owner: Identity | None, cluster: str, others: Mapping[str, Serves], lists_workers: bool
    ) -> str:
        """Return why this beat must not lead, if one of the workers `others` uses another store or namespace.

        The older one stays in use. But a namespace that no worker uses always gives way.
        """
        ours = self._settings.namespace
        has_workers = lists_workers or any(identity.namespace == ours for identity in others.values())
        for node, serves in others.items():
            theirs = serves.identity
            self._met_new_store |= theirs is None
            if serves.namespace != ours:
                if theirs and self.project.is_another(theirs):
                    continue
                uses = f"the namespace {serves.namespace!r} instead of {ours!r}"
                fix = fix_there = "set jobguard_namespace to the same for all beats and workers"
            else:
                if theirs is None or (owner and theirs.id == owner.id and serves.cluster in ("", cluster)):
                    # This worker may use our store, and be unlisted only because its lease has just expired.
                    continue
                there = ", ".join(map(without_login, serves.endpoints))
                uses = f"another store ({there}; here {', '.join(self._settings.endpoints)})"
                fix = "set jobguard_endpoints to one store for all beats and workers"
                fix_there = "set jobguard_endpoints there to this store"
            text = f"worker {node} takes messages from the same queue, and uses {uses}"
            if not has_workers or (theirs and _stays_in_use(theirs, owner, cluster)):
                return f"{text}: {fix}"
            if text not in self._warned:
                self._warned.add(text)
                logger.warning("jobguard: %s: %s", text, fix_there)
        return ""

    def _other_guarded_workers(self, strangers: Sequence[str]) -> dict[str, Serves]:
        """Return the workers in `strangers` that guard tasks from our jobs' queues, each with its store."""
        if not strangers:
            return {}
        serving = self._ask_for_stores(strangers)
        if not serving:
            return {}
        # A worker answers from memory, and its store may have been replaced since. The question makes it read
        # the store again, so the second answer is true.
        time.sleep(_WORKER_LOOKS_S)
        serving |= self._ask_for_stores(sorted(serving))
        queues = self._queues_of_jobs()
        consumed = self._ask("active_queues", sorted(serving)) or {}
        return {
            node: serves
            for node, serves in serving.items()
            if queues & {queue["name"] for queue in consumed.get(node) or ()}
        }

    def _ask_for_stores(self, nodes: Sequence[str]) -> dict[str, Serves]:
        answers = self._ask("registered", nodes, taskinfoitems=[SERVES], builtins=True) or {}
        return {node: serves for node, tasks in answers.items() if (serves := read_serves(tasks))}

    def _queues_of_jobs(self) -> set[str | None]:
        # Leave out Celery's own clean-up entry, because projects often share a queue for it.
        jobs = [job for name, job in self._jobs().items() if name != CLEAN_UP]
        return {route_of(self._app, job.task, job.options).queue for job in jobs}

    def _ask(self, command: str, nodes: Sequence[str], **arguments: Any) -> dict[str, Any] | None:
        return self._answers(lambda: ask(self._app, command, nodes, **arguments))

    def _answers(
        self, question: Callable[[], dict[str, Any]], wait_s: float = _BROKER_TIMEOUT_S
    ) -> dict[str, Any] | None:
        """Return workers' answers to a remote control command, by node name; None if the broker is silent."""

        def asking() -> dict[str, Any] | None:
            try:
                return question() if can_be_asked(self._app) else None
            except Exception as error:  # noqa: BLE001 - each transport has errors of its own
                logger.debug("jobguard: the workers could not be asked which store they use: %s", error)
                return None

        if self._asking.is_open():
            return None
        self._asking.ask(asking)
        return self._asking.take(wait_s)
