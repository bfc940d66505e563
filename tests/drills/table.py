"""The drills, one for each fault."""

from contextlib import nullcontext
from dataclasses import dataclass

from tests.drills import faults
from tests.drills.faults import Fault, NodeFault, frozen, killed, of_all, of_followers, of_leader
from tests.drills.record import Harm
from tests.drills.site import Layout

ONE_NODE = Layout()
THREE_NODES = Layout(nodes=3)
POSTGRESQL = Layout(store="postgres")


@dataclass(frozen=True)
class Drill:
    """`meanwhile` is a second fault, which comes only with the lasting one."""

    fault: Fault
    layout: Layout = ONE_NODE
    harm: Harm = Harm.JOBS_STOP
    meanwhile: Fault = lambda _: nullcontext()
    has_sender: bool = True


def _of_nodes(name: str, fault: NodeFault) -> dict[str, Drill]:
    return {
        f"only-node-{name}": Drill(of_all(fault)),
        f"one-of-three-{name}": Drill(of_leader(fault), THREE_NODES, Harm.NO_SPARE),
        f"two-of-three-{name}": Drill(of_followers(fault), THREE_NODES),
    }


DRILLS = {
    **_of_nodes("killed", faults.node_killed),
    **_of_nodes("frozen", faults.node_frozen),
    **_of_nodes("disk-hangs", faults.disk_hangs),
    **_of_nodes("disk-full", faults.disk_full),
    "postgresql-frozen": Drill(of_all(faults.node_frozen), POSTGRESQL),
    "postgresql-read-only": Drill(of_all(faults.read_only), POSTGRESQL),
    "postgresql-commits-hang": Drill(of_all(faults.commits_hang), POSTGRESQL),
    "broker-killed": Drill(faults.redis_killed),
    "broker-frozen": Drill(faults.redis_frozen),
    "broker-refuses": Drill(faults.redis_out_of_memory),
    "broker-blocks": Drill(faults.rabbitmq_out_of_memory, Layout(has_rabbitmq=True)),
    "beat-killed": Drill(lambda site: killed(site.beat)),
    "beat-frozen": Drill(lambda site: frozen(site.beat)),
    "last-sender-killed": Drill(
        lambda site: killed(site.beat), Layout(web_sends_alarms=False), has_sender=False
    ),
    "worker-killed": Drill(lambda site: killed(site.worker)),
    "worker-frozen": Drill(lambda site: frozen(site.worker)),
    "pool-hangs": Drill(faults.tasks_hang),
    "schedule-emptied": Drill(faults.schedule_emptied),
    "receiver-refuses": Drill(faults.chat_refuses, meanwhile=faults.one_job_fails),
    "receiver-hangs": Drill(faults.chat_hangs, meanwhile=faults.one_job_fails),
    "slow-disks": Drill(of_all(faults.disk_slow), THREE_NODES, Harm.NONE),
    "slow-nodes": Drill(of_all(faults.tenth_of_a_core), THREE_NODES, Harm.NONE),
}
