"""Real beats send alarms, also if the receiver was down, or if the beat that sent them died meanwhile."""

import signal
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from jobguard import Client
from jobguard.runs.records.run import Verdict
from tests.alarms.desk import SECRET
from tests.alarms.webhook_events import told
from tests.harness.beats import beats
from tests.harness.ports import free_ports
from tests.harness.receiver import Receiver
from tests.harness.sample_records import done, ended
from tests.harness.workers import Bench, until

pytestmark = pytest.mark.slow


def test_an_event_survives_the_leader_while_its_receiver_is_away(bench: Bench) -> None:
    (port,) = free_ports(1)
    service = Receiver(port)
    how = {
        "JOBGUARD_WEBHOOK": service.url,
        "JOBGUARD_WEBHOOK_SECRET": SECRET,
        "TEST_SCHEDULE": {"digest": 86400.0},
    }
    with beats(bench) as found:
        leader = found.start(**how)
        until(lambda: leader.leads, "it leads")
        with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
            ended(client, done("digest", 60, Verdict.FAILED))
            until(lambda: client.prefix(bench.keys.prefix("events")).kvs, "the event is in the store")
            until(lambda: "webhook is not accepting alarms" in leader.log, "the receiver was missed")
            leader.process.send_signal(signal.SIGKILL)
            successor = found.start(**how)
            until(lambda: successor.leads, "the other beat leads")
            with service.listening():
                until(lambda: service.requests, "the event")
                # Only a run that succeeded after the alarm is a recovery.
                ended(client, replace(done("digest", 10), finished=datetime.now(UTC)))
                until(lambda: told(service.requests[-1])[1] == "recovered", "the recovery")
            events = dict.fromkeys((each.headers["webhook-id"], told(each)) for each in service.requests)
            assert [event for _, event in events] == [("digest", "failed"), ("digest", "recovered")]
            until(lambda: not client.prefix(bench.keys.prefix("events")).kvs, "nothing is left to send")
