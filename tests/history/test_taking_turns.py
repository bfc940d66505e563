"""Which process trims the history: one at a time, and a host only where no beat does."""

from collections.abc import Callable, Iterator
from datetime import timedelta

import pytest

from jobguard.client import Client
from jobguard.etcd.space import DEFAULT_QUOTA, Space
from jobguard.history import budget
from jobguard.history.budget import Budget, JobHistory, Shrink, trim_after_run
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.summary.job_summary import JobSummary
from tests.harness.stores import Cluster, Kind
from tests.history.past_runs import MINUTE, THEN, ended, left


@pytest.fixture
def client(request: pytest.FixtureRequest, stores: Callable[[Kind], Cluster]) -> Iterator[Client]:
    with Client(stores("jobguard").endpoints, namespace=request.node.nodeid[-60:], timeout=30) as client:
        yield client


class Scales:
    """Stands in for the clock and for the weighing, in a store that is a third full."""

    def __init__(self, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.weighings, self.jobs = THEN, 0, 1
        self.meanwhile: list[Callable[[], object]] = []
        monkeypatch.setattr(client, "store_time", lambda: self.now)
        monkeypatch.setattr(budget, "read_space", lambda _: Space(DEFAULT_QUOTA // 3, DEFAULT_QUOTA))
        monkeypatch.setattr(budget, "weighed", self._weigh)
        monkeypatch.setattr(budget, "_budgets", {})

    def _weigh(self, client: Client) -> Shrink:
        self.weighings += 1
        if self.meanwhile:
            self.meanwhile.pop()()
        return Shrink(client, [JobHistory()] * self.jobs, 0)

    def later(self, passed: timedelta, act: Callable[[], None]) -> int:
        self.now += passed
        act()
        return self.weighings


@pytest.fixture
def scales(client: Client, monkeypatch: pytest.MonkeyPatch) -> Scales:
    return Scales(client, monkeypatch)


def add_beat(client: Client) -> None:
    client.put(Keys(client.namespace).key("elections", "beat", "1"), "{}")


def test_a_slow_weighing_is_neither_joined_nor_repeated(client: Client, scales: Scales) -> None:
    def keep() -> None:
        Budget().keep(client)

    scales.meanwhile.append(lambda: scales.later(2 * MINUTE, keep))
    keep()
    assert scales.later(MINUTE, keep) == 1


def test_another_process_continues_for_one_that_died(client: Client, scales: Scales) -> None:
    def die() -> None:
        raise SystemExit

    scales.meanwhile.append(die)
    with pytest.raises(SystemExit):
        Budget().keep(client)
    assert scales.later(10 * MINUTE, lambda: Budget().keep(client)) == 2


def test_many_jobs_are_weighed_less_often(client: Client, scales: Scales) -> None:
    def keep() -> None:
        Budget().keep(client)

    keep()
    scales.jobs = 100_000
    assert [scales.later(minutes * MINUTE, keep) for minutes in (11, 60, 60)] == [2, 2, 3]


def test_a_host_leaves_the_weighing_to_a_beat_that_keeps_the_budget(client: Client, scales: Scales) -> None:
    def run_ends() -> None:
        budget._budgets.clear()  # each run is a new process
        trim_after_run(client, "job")

    add_beat(client)
    Budget().keep(client)
    scales.later(9.5 * MINUTE, lambda: Budget().keep(client))
    assert scales.later(0.9 * MINUTE, run_ends) == 1
    assert scales.later(5 * MINUTE, run_ends) == 2  # the beat is of an older release


def test_a_host_counts_its_verdicts_before_it_deletes_them(client: Client) -> None:
    ended(client, "cron", range(1050))
    trim_after_run(client, "cron")
    assert left(client, "cron") == list(range(50, 1050))
    summary = client.get(Keys(client.namespace).summary("cron"))
    assert summary
    assert decode(summary.value, JobSummary).ended == {"ran": 1050}


def test_a_host_leaves_its_verdicts_to_a_beat_which_may_keep_more(client: Client) -> None:
    add_beat(client)
    ended(client, "cron", range(1050))
    trim_after_run(client, "cron")
    assert len(left(client, "cron")) == 1050
