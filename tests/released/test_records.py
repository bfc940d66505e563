"""What each released build has stored opens whole: a node's file, a backup, and a schema in PostgreSQL."""

import json
import lzma
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
import psycopg
import pytest

from jobguard import Client, observe, schedules
from jobguard.celery.beat.latest_plan import LatestPlan
from jobguard.celery.task.messages.saved_results import decode_result, kept_result
from jobguard.celery.task.pool.claim_journal import ClaimJournal
from jobguard.etcd import wire
from jobguard.operate.holds import hold_state
from jobguard.runs.backlog import backlog_of
from jobguard.runs.call_limits import Completed, DroppedCalls
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.keys import HOLD, Keys
from jobguard.runs.periods import RunKind, kind_of
from jobguard.runs.records.alarm import (
    Acknowledgement,
    Alarm,
    LastReports,
    Message,
    Receipt,
    RolledBack,
    Silence,
)
from jobguard.runs.records.clash import OwnEntries
from jobguard.runs.records.config_readers import ReaderReport
from jobguard.runs.records.encoding import Record, decode, encode
from jobguard.runs.records.header import Header
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Attempt, Done, Ground, LateFinish, Open
from jobguard.runs.records.schedule import Deploy, Gone, StoredSchedule
from jobguard.runs.records.subtasks import (
    Cause,
    Failing,
    Lookout,
    OpenAccount,
    Outstanding,
    SubtaskSummary,
    Tally,
    read_subtask,
)
from jobguard.runs.records.worker import Worker
from jobguard.runs.summary.job_summary import JobSummary
from tests.harness.postgres import Postgres
from tests.harness.releases import (
    RELEASES,
    SINCE_0_2,
    SINCE_0_3,
    SINCE_0_4,
    SINCE_0_5,
    SINCE_0_6,
    SINCE_0_7,
    SINCE_0_8,
    SINCE_1_0,
    SINCE_1_1,
    SINCE_1_2,
    SINCE_1_3,
    SINCE_1_4,
)
from tests.harness.stores import Cluster, Kind, make
from tests.released.readings import FLAGS, keys_of, readings
from tests.released.recordings import node_on, unpack

HERE = Path(__file__).parent


@pytest.fixture(scope="module", params=RELEASES)
def recorded(request: pytest.FixtureRequest) -> Path:
    return HERE / str(request.param)


@pytest.fixture(scope="module", params=[False, True], ids=["its file", "its backup"])
def restored(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.fixture(scope="module")
def client(recorded: Path, restored: bool, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """Of today's node, on what the released one left."""
    data = unpack(recorded / "records.tar.xz", tmp_path_factory.mktemp("released"))
    if not restored:
        cluster = make("jobguard", data, extra=FLAGS)
    else:
        cluster = make("jobguard", data / "restored")
        restore(cluster, data / "backup")
    (node,) = cluster.nodes
    try:
        node.start()
        node.wait_until_ready()
        with Client(cluster.endpoints, timeout=30) as client:
            yield client
    finally:
        cluster.stop()


def restore(cluster: Cluster, backup: Path) -> None:
    flags = cluster.nodes[0].command[3:]
    told = dict(zip(flags[::2], flags[1::2], strict=True))
    given = [word for name in ("--name", "--data-dir", "--initial-cluster") for word in (name, told[name])]
    subprocess.run(
        [sys.executable, "-m", "jobguard_store", "restore", str(backup), *given], check=True, timeout=60
    )


@pytest.mark.slow
def test_every_key_is_there_with_its_value_and_revision(
    client: Client, recorded: Path, restored: bool
) -> None:
    """A restored store is another one, and begins later, so that its tokens are larger."""
    store, *keys = keys_of(client)
    released_store, *released_keys = (recorded / "keys.txt").read_text().splitlines()
    assert (store == released_store) is not restored
    assert int(store.split()[1]) >= int(released_store.split()[1])
    assert keys == released_keys


@pytest.mark.slow
def test_operators_see_what_they_saw(client: Client, recorded: Path) -> None:
    """Schedules, pauses, runs with verdicts and attempts, locks, configuration, audit. More may be told."""
    assert_same_readings(client, recorded)


def assert_same_readings(client: Client, recorded: Path) -> None:
    for file in recorded.glob("readings*.txt"):
        namespace = file.stem.partition("-")[2] or "default"
        with Client(client.urls, namespace=namespace, timeout=30) as reader:
            assert_says_as_much(list(readings(reader)), file.read_text().splitlines())


def assert_says_as_much(told: list[str], released: list[str]) -> None:
    assert len(told) == len(released)
    for before, now in zip(released, told, strict=True):
        (kind, item), (kind_now, item_now) = before.split(" ", 1), now.split(" ", 1)
        expected = as_shown_today(kind, json.loads(item))
        assert (kind_now, without_more(json.loads(item_now), expected)) == (kind, expected)


def as_shown_today(kind: str, item: dict[str, Any]) -> dict[str, Any]:
    """Up to 1.4.0, the default of `on_lost` was shown as "fail". The changelog has the upgrade step."""
    if kind == "schedules" and item["policy"].get("on_lost") == "fail" and not item.get("fail_chosen"):
        return item | {"policy": item["policy"] | {"on_lost": None}}
    # A value's refusals now come from its readers' reports, so they include some that 1.4.0 did not show.
    if kind == "config" and not item.get("refused_by"):
        return {name: value for name, value in item.items() if name != "refused_by"}
    return item


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_2, indirect=True)
def test_alarms_are_read_whole(client: Client) -> None:
    """No page shows them. A field that this build dropped would be lost at its next write of the record."""
    kinds = {"alarms": Alarm, "outbox-xml": Message, "undelivered": Receipt, "acknowledged": Acknowledgement}
    assert_read_whole(client, Keys("shop"), kinds)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_4, indirect=True)
def test_open_and_closed_incidents_are_read_whole(client: Client) -> None:
    assert_read_whole(client, Keys("mail"), {"alarms": Alarm, "closed-subtasks": Acknowledgement})


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_5, indirect=True)
def test_holds_silences_and_setbacks_are_read_whole(client: Client) -> None:
    keys = Keys("night")
    kinds = {"silenced": Silence, "gone": Gone, "summaries": JobSummary}
    assert_read_whole(client, keys, kinds)
    with Client(client.urls, namespace="night", timeout=30) as night:
        hold = hold_state(night).active(night.store_time())
    stored = client.get(keys.key(HOLD, "record"))
    assert hold
    assert stored
    before = json.loads(stored.value)
    # Only releases before 1.4.0 acted on this field.
    before.pop("stops_begun_runs", None)
    assert without_more(json.loads(encode(hold)), before) == before


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_6, indirect=True)
def test_a_hold_until_a_restart_still_waits_for_its_old_worker(client: Client) -> None:
    with Client(client.urls, namespace="night", timeout=30) as night:
        hold = hold_state(night).active(night.store_time())
    assert hold
    assert len(hold.old_workers) == 1


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_7, indirect=True)
def test_a_backlog_is_read_whole_and_in_its_order(client: Client) -> None:
    assert_read_whole(client, Keys("night"), {"open": Open})
    runs = [each for each, _ in backlog_of(Keys("night"), "bill").send(client).runs]
    assert [kind_of(each) for each in runs[:4]] == 2 * [RunKind.REPEAT] + 2 * [RunKind.REGULAR]
    assert all(each.takes_turns for each in runs)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_4, indirect=True)
@pytest.mark.parametrize("restored", [False], indirect=True, ids=["its file"])
def test_readers_reports_and_a_rollback_of_the_configuration_are_read_whole(client: Client) -> None:
    assert_read_whole(client, Keys("late"), {"config-readers": ReaderReport, "audit": Audit})
    with Client(client.urls, namespace="late", timeout=30) as late:
        readers = [reader for _, reader in observe.config_status(late).readers]
    assert sorted((reader.prefix, reader.state) for reader in readers) == [
        ("db", "rejected"),
        ("mail", "applied"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_4, indirect=True)
def test_late_outcomes_and_dropped_calls_are_read_whole(client: Client) -> None:
    kinds = {"late-finishes": LateFinish, "open": Open, "dropped-calls": DroppedCalls}
    assert_read_whole(client, Keys("late"), kinds)


@pytest.mark.slow
@pytest.mark.parametrize("release", SINCE_1_4)
def test_an_outcome_that_a_worker_has_left_ends_its_run(release: str, tmp_path: Path) -> None:
    """The next worker on the host sends it, if the store was down during the upgrade."""
    step = wire.decode((HERE / release / "left-outcome.json").read_bytes(), wire.TxnRequest)
    with (
        node_on(HERE / release / "records.tar.xz", tmp_path) as node,
        Client(node.url, namespace="late", timeout=30) as client,
    ):
        client.txn(step.compare, step.success, step.failure)
        assert [run.verdict for run in observe.runs(client).items if run.job == "digest"] == ["ran"]


@pytest.mark.parametrize("release", SINCE_1_4)
def test_a_beats_latest_plan_is_read_whole(release: str) -> None:
    stored = (HERE / release / "latest-plan.json").read_bytes()
    before = json.loads(stored)
    assert without_more(json.loads(encode(decode(stored, LatestPlan))), before) == before


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_3, indirect=True)
def test_a_rollback_a_stall_and_a_restored_deploy_are_read_whole(client: Client) -> None:
    kinds = {"rolled-back": RolledBack, "workers": Worker, "deploy": Deploy}
    assert_read_whole(client, Keys("copy"), kinds)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_3, indirect=True)
def test_messages_that_may_not_have_left_keep_their_causes(client: Client) -> None:
    keys = Keys("copy")
    (verdict,) = client.prefix(keys.prefix("done", "unconfirmed")).kvs
    assert decode(verdict.value, Done).read_reason()[0] is Ground.UNCONFIRMED
    (tally,) = client.prefix(keys.prefix("subtasks", "tenants")).kvs
    (error,) = decode(tally.value, Tally).errors
    assert (Cause(error.cause), error.count) == (Cause.NOT_SENT, 2)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_2, indirect=True)
def test_a_successful_run_keeps_its_log(client: Client) -> None:
    assert_read_whole(client, Keys("night"), {"attempts": Attempt})
    with Client(client.urls, namespace="night", timeout=30) as night:
        (listed,) = (run for run in observe.runs(night).items if run.job == "fine")
        run = observe.run_in_full(night, listed.id, output=True)
    assert run.verdict == "ran"
    assert "fine has 12 invoices" in str(run.log)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_1, indirect=True)
def test_a_failed_subtask_keeps_its_line_and_its_traceback(client: Client) -> None:
    (stored,) = client.prefix(Keys("mail").prefix("subtasks", "bounced")).kvs
    (error,) = decode(stored.value, Tally).errors
    assert "mail.py" in error.failed_in
    assert 'raise LookupError("no such mailbox")' in error.traceback


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_1_0, indirect=True)
def test_apschedulers_missed_and_passed_over_runs_are_read_whole(client: Client) -> None:
    keys = Keys("site")
    assert_read_whole(client, keys, {"done": Done, "once": OnceJob})
    assert "missed" in {decode(kv.value, Done).verdict for kv in client.prefix(keys.prefix("done")).kvs}
    stored = client.get(keys.once("sync"))
    assert stored
    assert decode(stored.value, OnceJob).passed_over


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_8, indirect=True)
def test_the_line_of_a_failure_and_the_entries_of_a_standby_are_read_whole(client: Client) -> None:
    keys = Keys("night")
    assert_read_whole(client, keys, {"done": Done, "own-entries": OwnEntries})
    failures = [decode(kv.value, Done) for kv in client.prefix(keys.prefix("done", "broken")).kvs]
    assert failures
    assert all("night.py" in failure.failed_in for failure in failures)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_5, indirect=True)
def test_the_time_of_the_last_daily_report_is_read(client: Client) -> None:
    stored = client.get(Keys("night").key("named-setbacks"))
    assert stored
    before = datetime.fromisoformat(json.loads(stored.value)["reported_at"])
    assert decode(stored.value, LastReports).reported_at == before


@pytest.mark.parametrize("release", SINCE_0_5)
def test_a_claim_journal_is_read_whole(release: str) -> None:
    """The next worker on the host replays it, if the database fails over during the upgrade."""
    folder = HERE / release / "postgres" / "journal"
    journal = ClaimJournal(folder)
    records = [journal.coverage(), *journal.entries()]
    files = [
        folder / "coverage",
        *sorted(folder.glob("[0-9]*"), key=lambda each: int(each.name.split("-")[0])),
    ]
    assert len(records) > 1
    for record, file in zip(records, files, strict=True):
        before = json.loads(file.read_bytes())
        assert without_more(json.loads(encode(record)), before) == before


@pytest.mark.slow
@pytest.mark.parametrize("release", SINCE_0_4)
def test_a_released_schema_in_postgres_opens_whole_and_accepts_writes(
    release: str, stores: Callable[[Kind], Cluster]
) -> None:
    """The database has the released tables and functions, and jobguard takes it for the same server's."""
    recorded, (server,) = HERE / release / "postgres", stores("postgres").nodes
    assert isinstance(server, Postgres)
    url = server.url_of(server.new_database())
    with psycopg.connect(url) as database:
        database.execute(lzma.decompress((recorded / "records.sql.xz").read_bytes()))
        database.execute("UPDATE jobguard.store SET origin = jobguard.origin()")
    with Client(url, timeout=60) as client:
        store, *keys = keys_of(client)
        released_store, *released_keys = (recorded / "keys.txt").read_text().splitlines()
        assert (store.split()[0], keys) == (released_store.split()[0], released_keys)
        assert_same_readings(client, recorded)
        assert observe.schedule(client, "poll").paused
        schedules.resume(client, "poll", actor=schedules.Actor(by="ann", via="test"))
        assert not observe.schedule(client, "poll").paused


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_3, indirect=True)
def test_subtasks_and_the_runs_that_wait_for_them_are_read_whole(client: Client, recorded: Path) -> None:
    of_0_3 = {"outstanding-subtasks": Outstanding}
    since_0_4 = {"open-accounts": OpenAccount, "unreported-subtasks": Failing, "lookout": Lookout}
    kinds: dict[str, type[Record]] = {
        "subtasks": Tally,
        "failed-subtasks": Failing,
        **(since_0_4 if recorded.name in SINCE_0_4 else of_0_3),
        "subtask-days": SubtaskSummary,
        "subtasks-once": Completed,
        "open": Open,
        "done": Done,
        "former": StoredSchedule,
    }
    assert_read_whole(client, Keys("mail"), kinds)


@pytest.mark.slow
@pytest.mark.parametrize("recorded", SINCE_0_3, indirect=True)
def test_a_result_is_decrypted_with_the_key_in_its_message(client: Client, recorded: Path) -> None:
    header = msgspec.convert(sent_header(recorded, "jobguard")[1], Header)
    stored = client.get(Keys("mail").done(header.occurrence))
    assert stored
    done = decode(stored.value, Done)
    assert done.result is None
    assert decode_result(kept_result(done, header.result_key)) == {"total": 42}


@pytest.mark.parametrize("release", SINCE_0_3)
def test_the_header_of_a_subtask_is_read_whole(release: str) -> None:
    """Its message may wait in the broker during an upgrade."""
    task_id, header = sent_header(HERE / release, "jobguard_subtask")
    subtask, before = read_subtask(header, task_id), json.loads(header)
    assert subtask
    assert without_more(json.loads(encode(subtask)), before) == before


def sent_header(recorded: Path, name: str) -> tuple[str, Any]:
    """Return the task id of a message that the released build has sent, and the value of its header."""
    lines = [line.split(" ", 2) for line in (recorded / "headers.txt").read_text().splitlines()]
    return next((task_id, json.loads(value)) for header, task_id, value in lines if header == name)


def assert_read_whole(client: Client, keys: Keys, kinds: Mapping[str, type[Record]]) -> None:
    for part, kind in kinds.items():
        stored = [
            kv.value for kv in client.prefix(keys.prefix(part)).kvs or client.prefix(keys.key(part)).kvs
        ]
        assert stored, part
        for value in stored:
            before = json.loads(value)
            assert without_more(json.loads(encode(decode(value, kind))), before) == before


def without_more(now: Any, before: Any) -> Any:
    """Today's answer, without the fields that the released build did not have."""
    match now, before:
        case dict(), dict():
            return {name: without_more(now[name], before[name]) for name in before if name in now}
        case list(), list() if len(now) == len(before):
            return [without_more(*each) for each in zip(now, before, strict=True)]
        case _:
            return now
