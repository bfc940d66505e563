"""A repeated reading of one record for each job costs by what has changed, also after a deletion."""

from random import Random
from typing import Any

import pytest

from jobguard import Client
from jobguard.etcd.txn import prefix_end
from jobguard.observe import records_by_job
from jobguard.observe.reader import ConsistentRead, Reader
from jobguard.observe.records_by_job import RecordsByJob, read_again
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.schedule import Control

PAGE = 4
JOBS = [f"customer/{number} ü" for number in range(30)]


@pytest.fixture
def controls(client: Client, monkeypatch: pytest.MonkeyPatch) -> RecordsByJob[Control]:
    monkeypatch.setattr(records_by_job, "PAGE", PAGE)
    keys = Keys(client.namespace)
    for job in JOBS:
        client.put(keys.control(job), encode(Control()))
    found = RecordsByJob(keys, "controls", Control)
    read_again(Reader(client), [found])
    return found


def test_after_a_deletion_only_the_keys_near_it_are_read_again(
    client: Client, controls: RecordsByJob[Control], monkeypatch: pytest.MonkeyPatch
) -> None:
    received, read = [], Reader.read

    def recorded(*arguments: Any, **named: Any) -> ConsistentRead:
        found = read(*arguments, **named)
        received.extend(kv for kvs in found.ranges for kv in kvs)
        return found

    monkeypatch.setattr(Reader, "read", recorded)
    client.delete(Keys(client.namespace).control(JOBS[17]))
    read_again(Reader(client), [controls])
    assert controls.records.keys() == controls.revisions.keys() == {*JOBS} - {JOBS[17]}
    assert [kv.value for kv in received] == [b""] * (PAGE - 1)


@pytest.mark.slow
def test_a_repeated_reading_finds_what_a_first_one_does(
    client: Client, controls: RecordsByJob[Control]
) -> None:
    keys, random = Keys(client.namespace), Random(1)
    for turn in range(30):
        for job in random.sample(JOBS, 4):
            if random.random() < 0.5:
                client.delete(keys.control(job))
            else:
                client.put(keys.control(job), encode(Control(why=str(turn))))
        if turn == 20:
            client.delete(keys.prefix("controls"), prefix_end(keys.prefix("controls")))
        fresh = RecordsByJob(keys, "controls", Control)
        for each in (controls, fresh):
            read_again(Reader(client), [each])
        assert (controls.records, controls.revisions) == (fresh.records, fresh.revisions)
