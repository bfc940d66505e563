"""What PostgreSQL reads, and how often it is asked, does not grow with the history."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from benchmarks.history import fill, readers, requests_of
from jobguard import Client, observe
from jobguard.doctor.store import latest_verdicts
from jobguard.etcd.txn import prefix_end, put_op
from jobguard.etcd.wire import RangeRequest, int64
from jobguard.history.budget import weighed
from jobguard.observe.reader import Reader
from jobguard.runs.keys import Keys
from tests.harness.stores import eventually
from tests.postgres.conftest import Admin, connections, value

JOBS, EACH = 100, 200
_ROWS = """
    SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i WHERE i.relid = t.relid)
    FROM pg_stat_user_tables t WHERE relname = 'keys'"""


def rows_read(client: Client, admin: Admin, work: Callable[[], object]) -> int:
    def so_far() -> int:
        client.close()  # a session reports its counts at the latest when it ends
        eventually(lambda: not connections(admin), 60, "the sessions have ended")
        return int(value(admin, _ROWS))

    client.put("changed", "")  # or the process could answer from memory
    before = so_far()
    work()
    return so_far() - before


@pytest.mark.slow
def test_no_look_and_no_page_reads_the_whole_history(client: Client, admin: Admin) -> None:
    fill(client, admin, JOBS, EACH)
    again_and_again = readers(client)
    again_and_again["a health look"]()
    rows = {name: rows_read(client, admin, work) for name, work in again_and_again.items()}
    assert {name: count for name, count in rows.items() if count > 10 * JOBS} == {}
    assert min(rows["a health look"], rows["a page of `runs list`"]) > 50

    verdicts = JOBS * EACH
    assert rows_read(client, admin, partial(latest_verdicts, client)) < verdicts / 2
    assert rows_read(client, admin, partial(weighed, client)) < 2 * verdicts
    every = partial(client.prefix, Keys(client.namespace).prefix("done"), keys_only=True)
    assert verdicts <= rows_read(client, admin, every) < 1.1 * verdicts


@pytest.mark.slow
def test_a_window_of_5000_jobs_takes_at_most_50_requests(client: Client, admin: Admin) -> None:
    fill(client, admin, 5000, 3)
    pages = []

    def list_since(since: datetime) -> None:
        pages.append(observe.runs(client, since=since))

    now = datetime.now(UTC)
    for since in now - timedelta(hours=3), now:
        assert requests_of(client, partial(list_since, since)) <= 50
    assert [len(page.items) for page in pages] == [50, 0]
    assert [run.job for run in pages[0].items] == sorted(f"job-{n}" for n in range(1, 5000))[:50]


@pytest.mark.parametrize("namespace", ["default", "done"])
def test_the_index_of_verdicts_gives_the_same_answers_as_the_keys(client: Client, namespace: str) -> None:
    """The verdicts of one transaction share a revision. One is written twice, and one is another's."""
    keys = Keys(namespace)
    done = keys.prefix("done")
    first = client.txn(success=[put_op(done + name, "") for name in (b"c/1", b"a/1", b"done/1")]).revision
    client.txn(
        success=[put_op(key, "") for key in (done + b"e/1", done + b"b/1", keys.key("open", "done", "1"))]
    )
    client.put(Keys("other").key("done", "a", "1"), "")
    client.put(done + b"c/1", "again")

    def names(order: str, limit: int = 0, **bounds: int) -> list[bytes]:
        asked = RangeRequest(
            key=done,
            range_end=prefix_end(done),
            limit=int64(limit),
            sort_target="MOD",
            sort_order="DESCEND" if order == "newest" else "ASCEND",
            **{name: int64(revision) for name, revision in bounds.items()},  # type: ignore[arg-type]
        )
        found = Reader(client).read(asked)
        assert found.counts == (5,)
        return [kv.key.removeprefix(done).removesuffix(b"/1") for kv in found.ranges[0]]

    assert names("oldest") == [b"a", b"done", b"b", b"e", b"c"]
    assert names("oldest", 1) == [b"a"]
    assert names("newest", 2) == [b"c", b"b"]
    assert names("newest", min_mod_revision=first + 1, max_mod_revision=first + 2) == [b"b", b"e"]
