"""The leading beat cuts the history to its limits of age and count, and keeps what is still needed."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import msgspec
import pytest

from jobguard import schedules
from jobguard.client import Client
from jobguard.etcd import wire
from jobguard.etcd.txn import prefix_end
from jobguard.history.trim import HistoryLimits, Trimmer
from jobguard.operate.audited import Actor
from jobguard.runs.call_limits import Completed
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.summary.job_summary import JobSummary, Summarised
from jobguard.runs.transaction_parts import Fence
from tests.history import past_runs
from tests.history.past_runs import MINUTE, THEN, planned

START = datetime(2025, 3, 1, 2, tzinfo=UTC)
ANN = Actor(by="ann", via="test", reason="asked for")


@pytest.fixture(autouse=True)
def frozen_clock(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "store_time", lambda: START)


def ended(client: Client, minutes: Iterable[int], job: str = "work", **facts: Any) -> None:
    """Write verdicts of runs that were due so many minutes ago."""
    record = Done(job=job, nominal=START, verdict=Verdict.RAN, nonce="x", finished=START)
    for minute in minutes:
        then = START - timedelta(minutes=minute)
        done = msgspec.structs.replace(record, nominal=then, **{"finished": then, **facts})
        revision = client.put(
            Keys(client.namespace).done(done.occurrence), msgspec.json.encode(done)
        ).revision
    client.put(Keys(client.namespace).summarised(), encode(Summarised(revision=int(revision))))


def left(client: Client, job: str = "work") -> list[int]:
    """Return how many minutes ago the runs were due whose verdicts are still there."""
    found = readable(client.prefix(Keys(client.namespace).prefix("done", job)).kvs, Done)
    return [(START - each.nominal) // MINUTE for each in found]


def elected(client: Client) -> Fence:
    key = Keys(client.namespace).key("elections", "beat", "1")
    client.delete(key)
    return Fence(key, client.put(key, b"x").revision)


def rounds(client: Client, times: int, **kept: Any) -> list[float]:
    """Let a new leader trim so many times, and return its pauses."""
    trimmer, fence = Trimmer(client, HistoryLimits(**kept)), elected(client)
    return [trimmer.round(fence, jobs=1) for _ in range(times)]


def trimmed(client: Client, **kept: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("jobguard.history.trim._ROUND_S", 0.0)
        rounds(client, 8, **kept)


def test_the_history_is_cut_to_a_bounded_length(client: Client) -> None:
    ended(client, range(75))
    trimmed(client, count=10)
    assert left(client) == list(reversed(range(25)))


def test_a_history_within_its_limits_is_not_fetched(client: Client) -> None:
    ended(client, range(20))
    with mock.patch.object(client.endpoints, "ask", wraps=client.endpoints.ask) as ask:
        rounds(client, 1)
    asked = [wire.decode(each.args[1], wire.RangeRequest) for each in ask.call_args_list]
    assert {each.limit for each in asked if each.key.startswith(Keys(client.namespace).prefix("done"))} == {1}


def test_the_completed_calls_of_trimmed_runs_go_also_if_an_older_beat_has_trimmed(client: Client) -> None:
    ended(client, [5, 70])
    calls = [
        Keys(client.namespace).completed("a()", Occurrence("work", START - timedelta(minutes=n)))
        for n in (5, 70, 1)
    ]
    for key in calls:
        client.put(key, b"{}")
    trimmed(client, age=timedelta(minutes=60))
    assert [bool(client.get(key)) for key in calls] == [True, False, False]


@pytest.mark.slow
def test_the_history_of_a_job_that_runs_often_is_cut_as_fast_as_it_grows(client: Client) -> None:
    """It has more old verdicts than one round deletes, so the next round takes it again, and at once."""
    ended(client, range(300))
    for number in range(8):
        ended(client, [1], f"yearly {number}")
    rounds(client, 8, count=10)
    assert left(client) == list(reversed(range(50)))


@pytest.mark.slow
def test_the_trimmer_pauses_only_when_it_has_nothing_to_delete(client: Client) -> None:
    """With a pause after each job, a hundred frequent jobs made verdicts faster than it deleted them."""
    names = [f"job {number}" for number in range(4)]
    for name in names:
        ended(client, range(70), name)
    pauses = rounds(client, 5, age=timedelta(minutes=50))
    assert [len(left(client, name)) for name in names] == [51] * 4
    assert [pause > 0 for pause in pauses] == [False] * 4 + [True]


@pytest.mark.slow
def test_the_trimmer_does_not_pause_after_a_job_that_it_has_cut_to_its_limit(client: Client) -> None:
    names = [f"job {number}" for number in range(3)]
    for name in names:
        ended(client, range(115), name)
    assert [pause > 0 for pause in rounds(client, 7, count=10)] == [False] * 6 + [True]
    assert [len(left(client, name)) for name in names] == [15] * 3


def test_old_verdicts_are_deleted_but_for_the_last_one_of_a_planned_job(client: Client) -> None:
    ended(client, [5, 61, 62, 70])
    ended(client, [80, 90], "quarterly")
    ended(client, [100], "backfilled", finished=START)  # an old window, run just now
    for job in ("work", "quarterly", "backfilled"):
        planned(client, job, until=(START - THEN) // MINUTE)
    trimmed(client, age=timedelta(minutes=60))
    assert [left(client, each) for each in ("work", "quarterly", "backfilled")] == [[5], [80], [100]]


def test_verdicts_that_hosts_or_the_summaries_still_need_stay_beyond_the_limits(client: Client) -> None:
    """Without its verdict, a host that starts late would run the job again."""
    latest = START - timedelta(minutes=70)
    once = OnceJob(job="cron", task="t", text="", fingerprint="", since=latest, latest=latest)
    client.put(Keys(client.namespace).once("cron"), encode(once))
    ended(client, [70, 80], "cron")
    counted = client.get(Keys(client.namespace).summarised())
    assert counted
    ended(client, [70, 80], "uncounted")
    client.put(counted.key, counted.value)
    trimmed(client, age=timedelta(minutes=60))
    assert (left(client, "cron"), left(client, "uncounted")) == ([70], [80, 70])


def test_a_history_that_is_gone_since_it_was_found_is_left_alone(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store was restored between the two."""
    ended(client, [5])
    trimmer, fence, read = Trimmer(client), elected(client), Client.range

    def lose_it(client: Client, *where: Any, **how: Any) -> Any:
        found = read(client, *where, **how)
        client.delete(
            Keys(client.namespace).prefix("done"), prefix_end(Keys(client.namespace).prefix("done"))
        )
        return found

    monkeypatch.setattr(Client, "range", lose_it)
    trimmer.round(fence, jobs=1)
    assert left(client) == []


def test_the_history_of_a_removed_job_is_deleted_too(client: Client) -> None:
    """Otherwise schedules made and removed at run time would fill the store."""
    ended(client, range(100), "long gone", finished=START)
    ended(client, [80, 90], "a while ago")
    keys = Keys(client.namespace)
    summed_up = [key(name) for name in ("long gone", "a while ago") for key in (keys.summary, keys.days)]
    for key in summed_up:
        client.put(key, encode(JobSummary()))
    trimmed(client, count=10, age=timedelta(minutes=60))
    assert left(client, "long gone") == list(reversed(range(50)))
    assert left(client, "a while ago") == []
    assert [client.get(key) is not None for key in summed_up] == [True, True, False, False]


def test_a_completed_call_without_a_lease_is_forgotten_when_its_window_is_over(client: Client) -> None:
    """The store was away for a moment when the call completed, and granted no lease."""
    record = Completed(name="", host="h", pid=1, nonce="x", finished=START, until=START)
    for name, minutes in (("over", -1), ("valid", 1)):
        until = START + timedelta(minutes=minutes)
        client.put(
            Keys(client.namespace).completed(name),
            encode(msgspec.structs.replace(record, name=name, until=until)),
        )
    trimmed(client)
    found = client.prefix(Keys(client.namespace).prefix("completed")).kvs
    assert [Keys(client.namespace).parts(kv.key)[1] for kv in found] == ["valid"]


def test_a_removed_definition_is_kept_while_a_run_of_it_is_open(client: Client) -> None:
    keys = Keys(client.namespace)
    schedules.add(client, "made", schedules.Definition(task="t", cron="0 3 1 1 *"), actor=ANN)
    schedules.trigger(client, "made", actor=ANN)
    client.put(keys.removed("made"), client.range(keys.schedule("made")).kvs[0].value)
    client.delete(keys.schedule("made"))
    ended(client, [1], "made")
    trimmed(client, age=timedelta(0))
    assert left(client, "made") == []
    assert client.get(keys.removed("made"))
    client.delete(keys.prefix("open"), prefix_end(keys.prefix("open")))
    ended(client, [1], "made")
    trimmed(client, age=timedelta(0))
    assert not client.get(keys.removed("made"))


def test_a_beat_that_has_lost_the_lead_deletes_no_verdict(client: Client) -> None:
    ended(client, range(75))
    old = elected(client)
    client.delete(old.key)
    Trimmer(client, HistoryLimits(count=10)).round(old, jobs=1)
    assert len(left(client)) == 75


def test_finished_one_offs_are_removed(client: Client) -> None:
    planned(client, "order", once_at=5)
    past_runs.ended(client, "order", range(5, 6))
    trimmed(client)
    assert not client.get(Keys(client.namespace).schedule("order"))


def audited(client: Client, minutes: Iterable[int]) -> None:
    """Write audit entries of so many minutes ago."""
    for minute in minutes:
        at = START - timedelta(minutes=minute)
        entry = Audit(at=at, by="ann", action="pause", target="schedule work", reason=f"{minute}")
        client.put(Keys(client.namespace).audit(at, "nonce"), msgspec.json.encode(entry))


@pytest.mark.parametrize(
    ("kept", "left"),
    [
        ({"audits": 10}, range(1, 26)),
        ({"age": timedelta(minutes=60)}, range(1, 61)),
        ({}, range(1, 76)),
    ],
)
def test_the_audit_log_is_cut_by_count_and_by_age(client: Client, kept: dict[str, Any], left: range) -> None:
    audited(client, range(1, 76))
    trimmed(client, **kept)
    entries = readable(client.prefix(Keys(client.namespace).prefix("audit")).kvs, Audit)
    assert [each.reason for each in entries] == [str(minute) for minute in reversed(left)]
