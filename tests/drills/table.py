"""The drills, one for each fault."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial

from tests.drills import faults
from tests.drills.faults import Fault, NodeFault, frozen, killed, of_all, of_beats, of_followers, of_leader
from tests.drills.record import Due, Harm
from tests.drills.servers import BrokerKind
from tests.drills.site import Layout

_LATE_S = 3.0

ONE_NODE = Layout()
THREE_NODES = Layout(nodes=3)
POSTGRESQL = Layout(store="postgres")
ONLY_NIGHTLY = Layout(has_frequent_jobs=False)
OWN_SCHEDULER = Layout(scheduler="OwnScheduler")
FALSE_CLOCKS = Layout(has_false_clocks=True)
SILENT_WORKER = Layout(
    are_workers_apart=True, worker_options=("--without-heartbeat", "--without-gossip", "--without-mingle")
)


@dataclass(frozen=True)
class Drill:
    """A fault, and what it does. `Record` explains the fields that it shares.

    - `meanwhile` is a second fault, which comes only with the lasting one.
    - `brief_s` is 0 for a fault that never ends by itself.
    - With `meets_tenants`, the fault begins while the beat sends a message for each tenant.
    - If it `drops_runs`, nothing is caught up, so a job is well again only after its next regular run.
    """

    fault: Fault
    layout: Layout = ONE_NODE
    harm: Harm = Harm.JOBS_STOP
    due: Due = Due.FREQUENT_JOBS
    meanwhile: Fault = lambda _: nullcontext()
    brief_s: float = 10
    meets_tenants: bool = False
    drops_runs: bool = False
    has_sender: bool = True
    harms_no_task: bool = False


_outage: Callable[..., Drill] = partial(Drill, harms_no_task=True)
_stall: Callable[..., Drill] = partial(Drill, faults.redis_frozen, brief_s=25, meets_tenants=True)
_at_night: Callable[..., Drill] = partial(Drill, layout=ONLY_NIGHTLY, due=Due.NIGHTLY)


def _of_nodes(name: str, fault: NodeFault) -> dict[str, Drill]:
    return {
        f"only-node-{name}": _outage(of_all(fault)),
        f"one-of-three-{name}": Drill(of_leader(fault), THREE_NODES, Harm.AT_RISK),
        f"two-of-three-{name}": _outage(of_followers(fault), THREE_NODES),
    }


DRILLS = {
    **_of_nodes("killed", faults.node_killed),
    **_of_nodes("frozen", faults.node_frozen),
    **_of_nodes("disk-hangs", faults.disk_hangs),
    **_of_nodes("disk-full", faults.disk_full),
    "slow-disks": Drill(of_all(faults.disk_slow), THREE_NODES, Harm.NONE),
    "slow-nodes": Drill(of_all(faults.tenth_of_a_core), THREE_NODES, Harm.NONE),
    "certificate-expires": _outage(
        faults.certificate_expired, Layout(has_tls=True, reply_transit_s=_LATE_S), brief_s=0
    ),
    "first-sentinel-and-store-frozen": _outage(
        faults.first_sentinel_and_store_frozen, Layout(broker=BrokerKind.SENTINEL)
    ),
    "postgresql-frozen": _outage(of_all(faults.node_frozen), POSTGRESQL),
    "postgresql-read-only": _outage(of_all(faults.read_only), POSTGRESQL),
    "postgresql-commits-hang": _outage(of_all(faults.commits_hang), POSTGRESQL),
    "postgresql-tables-locked": _outage(faults.tables_locked, POSTGRESQL),
    "postgresql-connections-exhausted": _outage(
        faults.connections_exhausted, replace(POSTGRESQL, reply_transit_s=_LATE_S)
    ),
    "postgresql-password": Drill(faults.database_password_changed, POSTGRESQL, brief_s=0),
    "broker-killed": Drill(faults.redis_killed),
    "broker-killed-between-nights": Drill(faults.redis_killed, ONLY_NIGHTLY, due=Due.NOTHING, brief_s=100),
    "broker-frozen-between-nights": Drill(faults.redis_frozen, ONLY_NIGHTLY, due=Due.NOTHING, brief_s=100),
    "broker-frozen": _stall(),
    "broker-frozen-own-scheduler": _stall(OWN_SCHEDULER),
    "broker-frozen-with-spare": _stall(replace(OWN_SCHEDULER, broker=BrokerKind.REDIS_WITH_SPARE)),
    "broker-refuses": Drill(faults.redis_out_of_memory),
    "broker-blocks": Drill(faults.rabbitmq_out_of_memory, Layout(broker=BrokerKind.RABBITMQ)),
    "broker-password": Drill(faults.redis_password_changed, brief_s=0),
    "backend-hangs": Drill(faults.backend_frozen),
    "backend-hangs-at-night": _at_night(faults.backend_frozen),
    # Killed beats and workers also stand for those whose import crashes.
    "beats-killed": Drill(of_beats(killed)),
    "beats-frozen": Drill(of_beats(frozen)),
    "last-senders-killed": Drill(of_beats(killed), Layout(web_sends_alarms=False), has_sender=False),
    "leader-killed": Drill(lambda site: killed(site.leader()), harm=Harm.NONE),
    "leader-log-blocks": Drill(lambda site: site.leader().log_blocked(), harm=Harm.NONE),
    "beats-clock-wrong": Drill(faults.clocks_of_beats_ahead, FALSE_CLOCKS),
    "clock-jumps-and-returns": Drill(faults.clocks_jump_and_return, FALSE_CLOCKS, brief_s=0),
    "staging-shares-namespace": Drill(faults.staging_in_namespace, harm=Harm.AT_RISK, brief_s=0),
    # This also stands for the locked tables of django-celery-beat.
    "scheduler-hangs": Drill(faults.scheduler_hangs, OWN_SCHEDULER),
    "schedule-emptied": Drill(faults.schedule_emptied, drops_runs=True),
    "worker-killed": Drill(lambda site: killed(site.worker)),
    "worker-killed-repeatedly": Drill(faults.long_job_kills_worker, due=Due.LONG, brief_s=0),
    "worker-frozen": Drill(lambda site: frozen(site.worker)),
    "worker-paused": Drill(faults.worker_paused, harm=Harm.NONE, harms_no_task=True),
    "worker-log-blocks": Drill(lambda site: site.worker.log_blocked()),
    # This also stands for idle connections that a firewall has forgotten.
    "worker-cut-off": Drill(faults.worker_cut_off_from_broker, SILENT_WORKER),
    "queue-unconsumed": _at_night(faults.queue_unconsumed),
    "pool-out-of-descriptors": _at_night(faults.descriptors_exhausted),
    "pool-cannot-reach-store": _at_night(
        faults.new_store_connections_blocked, layout=replace(ONLY_NIGHTLY, are_workers_apart=True)
    ),
    "pool-hangs": Drill(faults.tasks_hang),
    "nightly-hangs": _at_night(faults.tasks_hang),
    "tasks-killed": Drill(faults.tasks_die),
    "receiver-refuses": Drill(faults.chat_refuses, meanwhile=faults.one_job_fails),
    "receiver-hangs": Drill(faults.chat_hangs, meanwhile=faults.one_job_fails),
}
