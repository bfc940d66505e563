"""What goes first when the history exceeds its budget, and what never goes."""

from collections.abc import Callable, Iterator
from datetime import timedelta

import pytest

from jobguard.client import Client, put_op
from jobguard.history.budget import weighed
from jobguard.history.one_offs import REMEMBERED, remove_finished
from jobguard.history.summarise import catch_up
from jobguard.history.trim import forget_completed_calls
from jobguard.observe.facts.verdicts import names_in_history
from jobguard.observe.reader import Reader
from jobguard.operate.definition import Definition
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.summary.job_summary import JobSummary
from jobguard.runs.summary.trimming import budget, weight
from tests.harness.stores import KINDS, Cluster, Kind
from tests.history.past_runs import MINUTE, THEN, ended, left, planned


@pytest.fixture(params=KINDS)
def client(request: pytest.FixtureRequest, stores: Callable[[Kind], Cluster]) -> Iterator[Client]:
    with Client(stores(request.param).endpoints, namespace=request.node.nodeid[-60:], timeout=30) as client:
        yield client


def names(client: Client, part: str) -> list[str]:
    keys = Keys(client.namespace)
    return [keys.parts(kv.key)[1] for kv in client.prefix(keys.prefix(part)).kvs]


def shrunk(client: Client, to: float) -> None:
    catch_up(client)
    shrink = weighed(client)
    shrink.to(to * shrink.size)


@pytest.mark.parametrize("namespaces", [1, 2, 5, 40])
def test_namespaces_that_share_a_store_leave_it_room(namespaces: int) -> None:
    quota, sizes = 2 << 30, [0] * namespaces
    for turn in range(100 * namespaces):
        sizes[turn % namespaces] = budget(quota, sum(sizes) - sizes[turn % namespaces])
    assert sum(sizes) < 0.96 * quota
    assert max(sizes) <= quota / 4
    assert min(sizes) > 0.9 * max(sizes)


def test_the_weight_is_close_without_reading_everything(client: Client) -> None:
    ended(client, "a", range(150))
    ended(client, "a/b", range(70), output="x" * 2000)
    for number in range(30):
        ended(client, f"small {number}", range(2))
    exact = sum(map(weight, client.prefix(Keys(client.namespace).prefix()).kvs))
    shrink = weighed(client)
    assert shrink.size == pytest.approx(exact, rel=0.02)
    assert sorted(each.verdicts for each in shrink.jobs) == [*[2] * 30, 70, 150]


def test_old_successes_of_the_largest_history_go_first(client: Client) -> None:
    for job in ("often", "yearly"):
        planned(client, job)
    ended(client, "yearly", range(20))
    ended(client, "often", range(5), Verdict.FAILED)
    ended(client, "often", range(5, 6), trigger="manual")
    ended(client, "often", range(6, 200))
    shrunk(client, 0.5)
    assert left(client, "yearly") == list(range(20))
    often = left(client, "often")
    assert 60 < len(often) <= 90
    assert often == [*range(6), *range(206 - len(often), 200)] == left(client, "often", "attempts")


def test_failures_go_only_when_no_old_success_is_left(client: Client) -> None:
    for job in ("broken", "fine"):
        planned(client, job)
    ended(client, "broken", range(100), Verdict.FAILED)
    ended(client, "fine", range(50))
    shrunk(client, 0.8)
    assert len(left(client, "broken")) == 100
    shrunk(client, 0.5)
    assert left(client, "fine") == list(range(40, 50))
    assert 30 < len(left(client, "broken")) < 55


def test_what_prevents_a_duplicate_or_is_not_summarised_never_goes(client: Client) -> None:
    keys = Keys(client.namespace)
    planned(client, "planned")
    planned(client, "ran without the store", until=26)
    record = Definition(task="t", every_seconds=60).record("cron", by="h1", since=THEN)
    once = OnceJob(
        **{name: getattr(record, name) for name in record.__struct_fields__}, latest=THEN + 29 * MINUTE
    )
    client.put(keys.once("cron"), encode(once))
    client.put(keys.completed("a call"), "{}")
    for job in ("planned", "ran without the store", "cron", "removed"):
        ended(client, job, range(30))
    catch_up(client)
    ended(client, "uncounted", range(30))
    weighed(client).to(0)
    assert left(client, "planned") == [29]
    assert left(client, "ran without the store") == [27, 28, 29]
    assert left(client, "cron") == [28, 29]
    assert left(client, "removed") == []
    assert left(client, "uncounted") == list(range(30))
    assert names(client, "completed") == ["a call"]
    assert "removed" not in names(client, "summaries")
    summary = client.get(keys.summary("cron"))
    assert summary
    assert decode(summary.value, JobSummary).ended == {"ran": 30}


def test_a_job_that_hosts_started_after_their_last_summary_is_found(client: Client) -> None:
    ended(client, "old", range(1))
    catch_up(client)
    client.put(Keys(client.namespace).once("new"), "{}")
    ended(client, "new", range(1))
    assert names_in_history(Reader(client)) == ["new", "old"]


def test_a_large_audit_log_loses_its_oldest_entries(client: Client) -> None:
    keys = Keys(client.namespace)
    entries = [keys.audit(THEN + minute * MINUTE, "x") for minute in range(100)]
    client.txn(success=[put_op(key, "x" * 1000) for key in entries])
    shrunk(client, 0.81)
    assert [kv.key for kv in client.prefix(keys.prefix("audit")).kvs] == entries[-20:]


def test_a_one_off_is_removed_a_week_after_its_success(client: Client) -> None:
    keys = Keys(client.namespace)
    for job in ("ran", "failed", "imported", "started again", "only triggered"):
        planned(client, job, until=0 if job == "only triggered" else 5, once_at=5)
        ended(client, job, range(5, 6), Verdict.FAILED if job == "failed" else Verdict.RAN)
    planned(client, "regular")
    ended(client, "regular", range(1))
    client.put(keys.imported("redbeat", "imported"), "{}")
    client.put(keys.key("open", "started again", "2020-01-02T00:00:00.000001Z"), "{}")
    remove_finished(client, THEN + REMEMBERED, REMEMBERED, 2 * REMEMBERED)
    assert "ran" in names(client, "schedules")
    remove_finished(client, THEN + REMEMBERED + 6 * MINUTE, REMEMBERED, 2 * REMEMBERED)
    staying = ["failed", "imported", "only triggered", "regular", "started again"]
    assert names(client, "schedules") == names(client, "cursors") == staying
    assert left(client, "ran") == [5]


def test_finished_one_offs_go_before_failures_do(client: Client) -> None:
    planned(client, "broken")
    ended(client, "broken", range(20), Verdict.FAILED)
    for number in range(20):
        planned(client, f"order {number}", once_at=number)
        ended(client, f"order {number}", range(number, number + 1))
    shrunk(client, 0.75)
    assert names(client, "schedules") == ["broken"]
    assert len(left(client, "broken")) == 20
    assert (left(client, "order 0"), left(client, "order 19")) == ([], [19])


def test_successes_of_removed_one_offs_go_before_those_of_planned_jobs(client: Client) -> None:
    for number in range(40):
        ended(client, f"order {number:02}", range(number, number + 1))
    planned(client, "hourly")
    ended(client, "hourly", range(100, 140))
    shrunk(client, 0.8)
    assert len(left(client, "hourly")) == 40
    assert (left(client, "order 00"), left(client, "order 39")) == ([], [39])


def test_with_many_short_histories_successes_still_go_first(client: Client) -> None:
    planned(client, "order", once_at=0)
    ended(client, "order", range(1), Verdict.FAILED)
    for job in "abcde":
        planned(client, job)
        ended(client, job, range(1), Verdict.FAILED)
        ended(client, job, range(1, 8))
    shrunk(client, 0.7)
    assert [left(client, job)[0] for job in "abcde"] == [0] * 5
    assert "order" in names(client, "schedules")
    assert len(names(client, "done")) <= 0.7 * 41


def test_the_last_resort_counts_only_the_verdicts_that_no_summary_has(client: Client) -> None:
    planned(client, "job")
    ended(client, "job", range(30))
    catch_up(client)
    ended(client, "job", range(30, 40))
    shrink = weighed(client)
    shrink.unsummarised_too = True
    shrink.to(0)
    assert (left(client, "job"), shrink.deleted, shrink.unsummarised) == ([39], 39, 9)


def completed(client: Client, run: Occurrence, count: int) -> None:
    writes = [put_op(Keys(client.namespace).completed(f"mail({n})", run), "{}") for n in range(count)]
    for position in range(0, count, 100):
        client.txn(success=writes[position : position + 100])


def test_completed_subtasks_count_against_the_budget_and_go_with_their_run(client: Client) -> None:
    planned(client, "digest")
    ended(client, "digest", range(2))
    without = weighed(client).size
    completed(client, Occurrence("digest", THEN), 600)
    completed(client, Occurrence("digest", THEN + MINUTE), 1)
    assert weighed(client).size > without + 600 * 150
    shrunk(client, 0.1)
    assert left(client, "digest") == left(client, "digest", "subtasks-once") == [1]


@pytest.mark.parametrize("microsecond", [0, 123_000])
@pytest.mark.parametrize("part", ["open", "done"])
def test_completed_subtasks_stay_until_the_last_repeat_is_gone(
    client: Client, part: str, microsecond: int
) -> None:
    keys = Keys(client.namespace)
    key = getattr(keys, part)
    run, repeat, other = (
        Occurrence("digest", THEN + timedelta(microseconds=microsecond + n)) for n in (0, 2, 1000)
    )
    completed(client, run, 1)
    client.put(key(other), "{}")
    for kept in (run, repeat):
        client.put(key(kept), "{}")
        forget_completed_calls(client, [run, repeat])
        assert names(client, "subtasks-once") == ["digest"]
        client.delete(key(kept))
    forget_completed_calls(client, [repeat])
    assert names(client, "subtasks-once") == []
