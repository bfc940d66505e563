"""Which project owns a namespace: two projects, two stores behind one broker, and harmless look-alikes."""

import json
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from jobguard.celery import ask_workers
from jobguard.celery.beat import namespace
from jobguard.celery.beat.namespace import NamespaceOwner, Project, SharedNamespace
from jobguard.celery.beat.probe import Probe
from jobguard.celery.beat.schedule.job import PlainMessage
from jobguard.celery.worker.remote_control import SERVES, Serves, asked_at, read_serves, report_serves
from jobguard.client import Client
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys, cluster_name
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.schedule import CLEAN_UP, Identity, StoredSchedule
from jobguard.runs.records.worker import Worker
from jobguard.schedules import take_over
from jobguard.settings import Settings
from tests.celery.stage import START, Stage, job, operators
from tests.harness.beats import Beats, beats
from tests.harness.ports import REFUSING
from tests.harness.stores import Cluster, Kind
from tests.harness.workers import Bench, until

SHOP, BLOG = {"orders": 1.0}, {"posts": 1.0}


@pytest.fixture
def stage_of_beats(bench: Bench) -> Iterator[Beats]:
    with beats(bench) as found:
        yield found


def journal(bench: Bench) -> list[dict[str, Any]]:
    return [json.loads(line) for line in bench.journal_path.read_text().splitlines()]


@pytest.mark.slow
def test_a_second_project_stands_back_and_the_first_keeps_its_jobs(
    stage_of_beats: Beats, bench: Bench
) -> None:
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")

    def start(app: str, schedule: dict[str, float]) -> Any:
        return stage_of_beats.start(TEST_APP=app, TEST_SCHEDULE=schedule)

    shop = start("shop", SHOP)
    until(lambda: shop.leads, "the shop's beat leads")
    for _ in range(2):  # before the shop's beat is started again, and after it
        blog = start("blog", BLOG)
        until(lambda blog=blog: "set jobguard_namespace = 'blog'" in blog.log, "it says what to do")  # type: ignore[misc]
        shop.stop()
        shop = start("shop", SHOP)
        until(lambda shop=shop: shop.leads, "the shop's beat leads again")  # type: ignore[misc]
        blog.stop()
        assert "leads and plans" not in blog.log
    ran = len(journal(bench))
    until(lambda: len(journal(bench)) > ran, "the shop's job goes on")
    assert "no longer planned" not in "".join(beat.log for beat in stage_of_beats.beats)
    assert set(Counter(each["id"] for each in journal(bench)).values()) == {1}


@pytest.mark.slow
def test_a_beat_with_a_store_of_its_own_behind_the_same_broker_stands_back(
    stage_of_beats: Beats, bench: Bench, stores: Callable[[Kind], Cluster]
) -> None:
    """Two hosts each have a store on 127.0.0.1, and share a broker. Each run was sent twice."""
    (other,) = stores("etcd-now").nodes
    bench.worker(app="tests.celery.beat_app", TEST_GUARD="1")
    schedule = dict.fromkeys(("a", "b", "c", "d"), 1.0)  # more at once than the first worker takes
    first = stage_of_beats.start(TEST_SCHEDULE=schedule)
    until(lambda: first.leads, "the first beat leads")
    stray = bench.worker(app="tests.celery.beat_app", TEST_GUARD="1", TEST_STORE=other.url)
    second = stage_of_beats.start(TEST_SCHEDULE=schedule, TEST_STORE=other.url)
    until(lambda: "set jobguard_endpoints" in second.log, "the second beat says what to do")
    until(lambda: "planned in another store" in stray.log, "a worker of the other store gets a message")
    ran = len(journal(bench))
    until(lambda: len(journal(bench)) >= ran + 8, "all goes on")
    runs = Counter(each["id"] for each in journal(bench))
    assert set(runs.values()) == {1}, runs
    assert {each["worker"] for each in journal(bench)} == {"w1@test"}
    assert not second.leads


@pytest.mark.slow
def test_of_two_beats_that_start_together_on_two_new_stores_only_one_ever_leads(
    stage_of_beats: Beats, bench: Bench, stores: Callable[[Kind], Cluster]
) -> None:
    (other,) = stores("etcd-now").nodes
    urls = (bench.store.url, other.url)
    for url in urls:
        bench.worker(app="tests.celery.beat_app", TEST_GUARD="1", TEST_STORE=url)
    both = [stage_of_beats.start(TEST_SCHEDULE=SHOP, TEST_STORE=url) for url in urls]
    until(lambda: any("this beat refuses to lead" in each.log for each in both), "one says what to do")
    until(lambda: bench.journal_path.exists() and len(journal(bench)) >= 3, "the job runs")
    assert sorted(each.leads for each in both) == [False, True]
    assert set(Counter(each["id"] for each in journal(bench)).values()) == {1}


# --- which beat may lead, given what the store and the workers say --------------------------------


class Workers:
    """The workers that answer on this beat's broker: by node, their queues and store."""

    def __init__(self, **nodes: tuple[set[str], Serves | None]) -> None:
        self.nodes = nodes

    def broadcast(self, command: str, *, destination: list[str] | None, **_: Any) -> list[dict[str, Any]]:
        return [
            {node: self._answer(command, *told)}
            for node, told in self.nodes.items()
            if destination is None or node in destination
        ]

    def _answer(self, command: str, queues: set[str], serves: Serves | None) -> Any:
        app = Celery()
        if serves is not None:
            report_serves(app, lambda: serves)
        return {
            "ping": {"ok": "pong"},
            "active_queues": [{"name": queue} for queue in queues],
            "registered": [
                f"{name} [{SERVES}={task.jobguard_serves}]" if hasattr(task, SERVES) else name
                for name, task in app.tasks.items()
            ],
        }[command]


@pytest.fixture(autouse=True)
def no_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """`Workers` answers this process's questions, and its brokers do not exist."""
    monkeypatch.setattr(
        ask_workers, "broadcast", lambda app, *args, **how: app.control.broadcast(*args, **how)
    )


def namespace_owner(
    stage: Stage, app: str, broker: str, workers: Workers, *jobs: str, queue: str = "celery"
) -> NamespaceOwner:
    celery = Celery(app, broker=broker)
    celery.control.broadcast = workers.broadcast
    settings = Settings(endpoints=stage.client.urls, namespace=stage.keys.namespace)
    sent = {"queue": queue}
    known = {name: replace(job(name), plain=PlainMessage(options=sent), options=sent) for name in jobs}
    return NamespaceOwner(celery, settings, lambda: known | {CLEAN_UP: job(CLEAN_UP)})


def led_by(stage: Stage, app: str, broker: str, *jobs: str) -> Identity:
    """Write what a beat of that app leaves after it has led with these jobs."""
    identity = Identity(id="first", since=START, app=app, broker=broker)
    stage.client.put(stage.keys.identity(), encode(identity))
    for name in jobs:
        stage.client.put(stage.keys.schedule(name), encode(job(name).definition(START, 0)))
    return identity


def guards(stage: Stage, node: str, broker: str) -> None:
    worker = Worker(worker=node, host="h", pid=1, since=START, broker=broker)
    stage.client.put(stage.keys.worker(node), encode(worker))
    stage.client.put(stage.keys.consumer(broker, node, lease=1), b'{"v":1}')


A, B = f"redis://{REFUSING}/1", f"redis://{REFUSING}/2"


@pytest.mark.parametrize(
    ("app", "jobs", "may"),
    [
        ("shop", ("posts",), True),  # all jobs are new, in a deploy of the same app
        ("store", ("orders", "returns"), True),  # renamed
        ("__main__", ("posts",), True),  # nobody can tell
        ("blog", ("posts",), False),
        ("blog", (), False),
    ],
)
def test_another_app_may_lead_if_it_has_a_job_in_common(
    stage: Stage, app: str, jobs: tuple[str, ...], may: bool
) -> None:
    led_by(stage, "shop", A, "orders", "celery.backend_cleanup")
    found = namespace_owner(stage, app, A, Workers(), *jobs, "celery.backend_cleanup").objection(stage.client)
    assert (found == "") is may
    assert may or "set jobguard_namespace = 'blog'" in found


def test_a_beat_says_so_when_it_replaces_all_jobs_because_two_projects_may_have_one_name(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    tasks = Project("tasks")
    stage.term(job("orders"), job("returns"), project=tasks)
    stage.term(job("orders"), project=tasks)
    assert "jobguard_namespace" not in caplog.text
    stage.term(job("posts"), project=tasks)
    assert "set jobguard_namespace" in caplog.text


def test_a_beat_whose_schedule_stays_out_says_which_version_it_needs(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.term(job("orders"), version=5)
    stage.term(job("orders"), job("returns"))
    assert "set jobguard_schedule_version to 6 or more" in caplog.text


def test_a_schedule_without_jobs_of_the_code_keeps_no_project_out(stage: Stage) -> None:
    led_by(stage, "shop", A)
    made = StoredSchedule(
        job="made", task="t", text="", fingerprint="every 1000000 us", since=START, source="run time"
    )
    stage.client.put(stage.keys.schedule("made"), encode(made))
    assert namespace_owner(stage, "blog", A, Workers(), "posts").objection(stage.client) == ""


def test_a_namespace_is_handed_over_on_purpose(stage: Stage) -> None:
    led_by(stage, "shop", A, "orders")
    client = Client(stage.client.urls, namespace=stage.keys.namespace)
    blog = namespace_owner(stage, "blog", A, Workers(), "posts")
    assert blog.objection(client)
    assert take_over(client, "blog", actor=Actor("ada", "cli")).id == "first"
    assert blog.objection(client) == ""
    assert [each.action for each in stage.audits()] == ["take over"]


def test_a_project_that_takes_over_a_namespace_installs_its_schedule(stage: Stage) -> None:
    stage.term(job("orders"), version=5)
    client = Client(stage.client.urls, namespace=stage.keys.namespace)
    take_over(client, "blog", actor=Actor("ada", "cli"))
    blog = Project("blog")
    assert set(stage.term(job("posts"), project=blog).definitions.jobs) == {"posts"}
    newer = stage.term(job("posts"), job("drafts"), version=2, project=blog)
    assert set(newer.definitions.jobs) == {"posts", "drafts"}


def test_a_broker_may_move_but_staging_stays_out_of_production(stage: Stage) -> None:
    led_by(stage, "shop", A, "orders")
    moved = namespace_owner(stage, "shop", B, Workers(w1=({"celery"}, None)), "orders")
    assert moved.objection(stage.client) == ""  # nobody uses the old one
    guards(stage, "w1", A)
    assert moved.objection(stage.client) == ""  # two names of one broker
    staging = namespace_owner(stage, "shop", B, Workers(w2=({"celery"}, None)), "orders")
    assert A in staging.objection(stage.client)


@pytest.mark.parametrize(("app", "may_lead"), [("shop", True), ("blog", False)])
def test_an_operator_confirms_a_move_while_a_worker_drains(stage: Stage, app: str, may_lead: bool) -> None:
    led_by(stage, "shop", A, "orders")
    guards(stage, "w1", A)
    moved = namespace_owner(stage, "shop", B, Workers(w2=({"celery"}, None)), "orders")
    assert "jobguard schedules take-over shop" in moved.objection(stage.client)
    with operators(stage) as client:
        take_over(client, app, actor=Actor("ada", "cli"))
    assert (moved.objection(stage.client) == "") is may_lead


def test_a_standby_finds_out_that_the_leader_is_of_another_environment(stage: Stage) -> None:
    """Both have started together, so each entered the election before the other had a worker."""
    led_by(stage, "shop", A, "orders")
    standby = namespace_owner(stage, "shop", B, Workers(w2=({"celery"}, None)), "orders")
    assert standby.objection(stage.client, ask_workers=False) == ""
    guards(stage, "w1", A)
    assert isinstance(standby.objection(stage.client, ask_workers=False), SharedNamespace)


def test_the_workers_that_a_copy_lists_are_no_clash_unless_they_stay(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied = Identity(id="first", since=START, app="shop", broker=A, cluster="production")
    stage.client.put(stage.keys.identity(), encode(copied))
    guards(stage, "w1", A)
    staging = namespace_owner(stage, "shop", B, Workers(w2=({"celery"}, None)), "orders")
    objection = staging.objection(stage.client)
    assert "was restored" in objection
    assert not isinstance(objection, SharedNamespace)
    assert staging.other_broker(stage.client) == ""
    monkeypatch.setattr(namespace, "_BACKUP_TTLS", 0)
    assert isinstance(staging.objection(stage.client), SharedNamespace)


def test_staging_on_the_same_host_stays_out_though_its_worker_has_the_same_name(stage: Stage) -> None:
    led_by(stage, "shop", A, "orders")
    guards(stage, "celery@h", A)
    guards(stage, "celery@h", B)
    staging = namespace_owner(stage, "shop", B, Workers(**{"celery@h": ({"celery"}, None)}), "orders")
    assert A in staging.objection(stage.client)


def test_two_names_of_one_broker_are_remembered_while_its_workers_are_too_busy_to_answer(
    stage: Stage,
) -> None:
    led_by(stage, "shop", A, "orders")
    guards(stage, "w1", A)
    workers = Workers(w1=({"celery"}, None))
    beat = namespace_owner(stage, "shop", B, workers, "orders")
    assert beat.objection(stage.client) == ""
    workers.nodes.clear()
    assert beat.objection(stage.client) == ""


def test_workers_that_never_answer_name_no_broker() -> None:
    app = Celery(broker=A)
    assert asked_at(app) == A
    app.conf.worker_enable_remote_control = False
    assert asked_at(app) == ""


@pytest.mark.slow
def test_of_two_stores_with_one_namespace_the_older_one_goes_on(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    ours = led_by(stage, "shop", A, "orders")

    def beside(since: datetime, queue: str = "celery") -> str:
        identity = Identity(id="second", since=since)
        serves = Serves(namespace=stage.keys.namespace, endpoints=(f"http://{REFUSING}",), identity=identity)
        workers = Workers(w1=({queue}, serves))
        return namespace_owner(stage, "shop", A, workers, "orders").objection(stage.client)

    older, newer = datetime(2020, 1, 1, tzinfo=UTC), datetime(2030, 1, 1, tzinfo=UTC)
    assert "worker w1" in beside(older)
    assert beside(newer) == ""
    assert "set jobguard_endpoints there to this store" in caplog.text
    assert beside(older, queue="blog") == ""  # two projects, with a store each, on one broker
    stage.client.delete(stage.keys.identity())  # a new store has none yet
    assert "set jobguard_endpoints to one store" in beside(newer)
    assert ours.app == "shop"


@pytest.mark.parametrize(
    ("year", "app", "has_workers", "may"),
    [
        (2020, "shop", True, False),
        (2030, "shop", True, True),
        (2030, "shop", False, False),
        (None, "", True, True),  # one worker has a misspelt namespace
        (None, "", False, False),  # the beat has
        (2020, "blog", False, True),
    ],
)
def test_a_beat_does_not_lead_if_the_workers_of_its_app_use_another_namespace(
    stage: Stage, year: int | None, app: str, has_workers: bool, may: bool
) -> None:
    led_by(stage, "shop", A, "orders")
    if has_workers:
        guards(stage, "w2", A)
    identity = Identity(id="second", since=datetime(year, 1, 1, tzinfo=UTC), app=app) if year else None
    workers = Workers(w1=({"celery"}, Serves(namespace="shpo", endpoints=("here",), identity=identity)))
    objection = namespace_owner(stage, "shop", A, workers, "orders").objection(stage.client)
    assert objection == "" if may else f"'shpo' instead of {stage.keys.namespace!r}" in objection


def test_data_under_a_namespace_with_quotes_stays_in_use(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Releases up to 0.2.0 took the quotes of Docker's --env-file for a part of the name."""
    name, quoted = stage.keys.namespace, f'"{stage.keys.namespace}"'
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", ",".join(stage.client.urls))
    monkeypatch.setenv("JOBGUARD_NAMESPACE", quoted)

    def of_new_process() -> str:
        monkeypatch.setattr("jobguard.settings._namespaces", {})
        return Settings.from_environment().namespace

    assert of_new_process() == name
    stage.client.put(Keys(quoted).identity(), encode(Identity(id="old", since=START)))
    assert Settings.from_environment().namespace == name, "a process keeps its namespace"
    assert repr(quoted) in namespace_owner(stage, "shop", A, Workers()).objection(stage.client)
    guards(stage, "w1", A)
    assert of_new_process() == quoted
    led_by(stage, "shop", A)  # the other hosts have always had no quotes
    assert of_new_process() == name


@pytest.mark.parametrize("form", ["{} # production", "{} # production\r", '"{}" # production'], ids="123")
def test_data_under_a_namespace_with_a_comment_stays_in_use(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    """Releases up to 0.3.0 took the comment for a part of the name, and may still run beside this one."""
    name, written = stage.keys.namespace, form.format(stage.keys.namespace)
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", ",".join(stage.client.urls))
    monkeypatch.setenv("JOBGUARD_NAMESPACE", written)
    assert Settings.from_environment().namespace == name
    led_by(stage, "shop", A)
    stage.client.put(Keys(written.strip()).schedule("a job of hosts"), b"{}")
    assert repr(written.strip()) in namespace_owner(stage, "shop", A, Workers()).objection(stage.client)
    monkeypatch.setattr("jobguard.settings._namespaces", {})
    assert Settings.from_environment().namespace == written.strip()


def of_another_store(stage: Stage, identity: Identity | None) -> tuple[set[str], Serves]:
    return {"celery"}, Serves(namespace=stage.keys.namespace, endpoints=("there",), identity=identity)


@pytest.mark.parametrize(("theirs_earlier_s", "may"), [(None, True), (2, False), (-2, True)])
def test_a_beat_marks_its_new_store_and_waits_for_the_beat_of_another_new_one(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, theirs_earlier_s: int | None, may: bool
) -> None:
    """The other beat may write its mark after ours, and still date it earlier, because clocks differ."""
    workers = Workers(w1=of_another_store(stage, None))
    marks: list[Identity] = []

    def meanwhile(seconds: float) -> None:
        if seconds > 1 and (kv := stage.client.get(stage.keys.identity())):
            marks.append(decode(kv.value, Identity))
            if theirs_earlier_s is not None:
                since = marks[0].since - timedelta(seconds=theirs_earlier_s)
                workers.nodes["w1"] = of_another_store(stage, Identity(id="theirs", since=since))

    monkeypatch.setattr(namespace, "time", SimpleNamespace(sleep=meanwhile))
    assert (namespace_owner(stage, "shop", A, workers, "orders").before_leading(stage.client) == "") is may
    assert stage.term().definitions.registration.identity == marks[0].id


def test_only_a_beat_that_meets_another_new_store_marks_its_own(stage: Stage) -> None:
    doctor = namespace_owner(stage, "shop", A, Workers(w1=of_another_store(stage, None)), "orders")
    assert doctor.objection(stage.client) == ""
    assert namespace_owner(stage, "shop", A, Workers(), "orders").before_leading(stage.client) == ""
    assert stage.client.get(stage.keys.identity()) is None


def test_a_beat_is_unsure_until_a_worker_has_answered_and_while_its_store_is_new(stage: Stage) -> None:
    def is_unsure(workers: Workers, age: timedelta) -> bool:
        stage.client.put(stage.keys.identity(), encode(Identity(id="first", since=datetime.now(UTC) - age)))
        owner = namespace_owner(stage, "shop", A, workers, "orders")
        assert owner.before_leading(stage.client) == ""
        return owner.is_unsure()

    ours, hour = Workers(w1=({"celery"}, None)), timedelta(hours=1)
    assert not is_unsure(ours, hour)
    assert is_unsure(Workers(), hour)
    assert is_unsure(ours, timedelta())


@pytest.mark.slow
def test_two_projects_with_a_store_each_may_share_the_queue_of_celerys_own_task(stage: Stage) -> None:
    led_by(stage, "blog", A, "posts")
    older = Identity(id="shop's", since=datetime(2020, 1, 1, tzinfo=UTC))
    serves = Serves(namespace=stage.keys.namespace, endpoints=(f"http://{REFUSING}",), identity=older)
    shops = Workers(w1=({"celery", "shop"}, serves))
    assert namespace_owner(stage, "blog", A, shops, "posts", queue="blog").objection(stage.client) == ""
    assert "set jobguard_endpoints" in namespace_owner(stage, "blog", A, shops, "posts").objection(
        stage.client
    )


@pytest.mark.slow
def test_a_copy_of_a_store_waits_until_no_worker_uses_the_other(stage: Stage) -> None:
    """A project moves to a store that was made from a backup, host by host."""

    def beside(cluster: str, backed_up_in: str) -> str:
        identity = Identity(id="first", since=START, cluster=backed_up_in)
        stage.client.put(stage.keys.identity(), encode(identity))
        serves = Serves(
            namespace=stage.keys.namespace, endpoints=("there",), identity=identity, cluster=cluster
        )
        return namespace_owner(stage, "shop", A, Workers(w1=({"celery"}, serves)), "orders").objection(
            stage.client
        )

    here = cluster_name(stage.client.cluster_id())
    assert "set jobguard_endpoints" in beside("old", backed_up_in="old")
    assert beside(here, backed_up_in="old") == ""  # the worker has come over
    assert beside("new", backed_up_in=here) == ""  # as the beats of the old store see it


@pytest.mark.parametrize("we_are", ["just restored", "restored", "the former store"])
def test_a_restored_copy_gives_way_to_the_former_store(stage: Stage, we_are: str) -> None:
    here, later = cluster_name(stage.client.cluster_id()), START.replace(year=START.year + 1)
    ours = theirs = Identity(id="first", since=START, cluster="there")
    if we_are == "restored":
        ours = Identity(id="second", since=later, cluster=here, former="there")
    elif we_are == "the former store":
        ours = Identity(id="first", since=START, cluster=here)
        theirs = Identity(id="second", since=later, cluster="there", former=here)
    stage.client.put(stage.keys.identity(), encode(ours))
    serves = Serves(namespace=stage.keys.namespace, endpoints=("there",), identity=theirs, cluster="there")
    owner = namespace_owner(stage, "shop", A, Workers(w1=({"celery"}, serves)), "orders")
    # On PostgreSQL, a beat does not ask the backup's workers until their leases have expired.
    if we_are == "just restored" and stage.client.endpoints.kind.has_nodes:
        guards(stage, "w1", A)
    assert bool(owner.objection(stage.client)) == (we_are != "the former store")


def test_a_worker_that_remembers_a_replaced_store_keeps_no_beat_out(stage: Stage) -> None:
    ours = led_by(stage, "shop", A, "orders")

    def told(identity: Identity) -> tuple[set[str], Serves]:
        return {"celery"}, Serves(namespace=stage.keys.namespace, endpoints=("here",), identity=identity)

    class Looking(Workers):
        def broadcast(self, command: str, **how: Any) -> list[dict[str, Any]]:
            answers = super().broadcast(command, **how)
            if command == "registered":  # because it was asked
                self.nodes["w1"] = told(ours)
            return answers

    before = Identity(id="before", since=datetime(2020, 1, 1, tzinfo=UTC))
    assert namespace_owner(stage, "shop", A, Looking(w1=told(before)), "orders").objection(stage.client) == ""


def test_a_broker_that_is_away_keeps_no_beat_out(stage: Stage) -> None:
    led_by(stage, "shop", A, "orders")
    guards(stage, "w1", A)

    class Away(Workers):
        def broadcast(self, *_: Any, **__: Any) -> list[dict[str, Any]]:
            raise ConnectionRefusedError

    assert namespace_owner(stage, "shop", B, Away(), "orders").objection(stage.client) == ""


def test_a_reply_through_a_distant_broker_keeps_another_environment_out(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    led_by(stage, "shop", A, "orders")
    guards(stage, "w1", A)
    has_waited_enough = threading.Event()
    wait = Probe.wait

    def wait_in_no_time(probe: Probe[Any], timeout_s: float) -> None:
        if timeout_s >= 30:
            has_waited_enough.set()
            wait(probe, timeout_s)

    class Distant(Workers):
        def broadcast(self, command: str, **how: Any) -> list[dict[str, Any]]:
            has_waited_enough.wait(10)
            return super().broadcast(command, **how)

    monkeypatch.setattr(Probe, "wait", wait_in_no_time)
    staging = namespace_owner(stage, "shop", B, Distant(w2=({"celery"}, None)), "orders")
    assert "none of them answers on this beat's" in staging.objection(stage.client)


def test_tasks_of_unguarded_workers_name_no_store() -> None:
    assert read_serves(["a", "b [rate_limit=10/m]"]) is None
    assert read_serves([f"celery.backend_cleanup [{SERVES}=]"]) is None
    assert read_serves([f"celery.backend_cleanup [{SERVES}=of newer code]"]) is None


def test_a_namespace_keeps_its_identity_or_gets_one(stage: Stage) -> None:
    first = stage.term().definitions.registration.identity
    assert first
    assert stage.term().definitions.registration.identity == first
    stage.client.delete(stage.keys.identity())  # as a beat of the first release has left it
    assert stage.term().definitions.registration.identity not in ("", first)
    assert Keys("x").identity() == b"/jobguard/x/identity"


def test_a_restored_store_gets_an_identity_of_its_own(stage: Stage) -> None:
    """The original store may still be in use, and each run would start once in either."""
    first = stage.term().definitions.registration.identity
    backed_up = Identity(id=first, since=START, cluster="the other")
    stage.client.put(stage.keys.identity(), encode(backed_up))
    second = stage.term().definitions.registration.identity
    assert second not in ("", first)
    assert stage.term().definitions.registration.identity == second


@pytest.mark.parametrize(
    ("broker", "answering", "is_another"),
    [(A, "", False), (B, "w1", False), (None, "", False), (B, "", True), (B, "w2", True)],
    # The brokers' port differs between the workers of xdist, which must agree on the ids.
    ids=lambda value: {A: "A", B: "B"}.get(value),
)
def test_a_site_or_a_command_can_tell_that_the_jobs_are_another_environments(
    stage: Stage, broker: str | None, answering: str, is_another: bool
) -> None:
    app, client = Celery("shop", broker=broker, set_as_current=False), copy(stage.client)
    client.namespace = stage.keys.namespace
    workers = Workers(**{node: ({"celery"}, None) for node in answering.split()})
    app.control.broadcast = workers.broadcast
    led_by(stage, "shop", A, "orders")
    assert namespace.another_environment(client, app) == "", "without workers, the broker may have moved"
    guards(stage, "w1", A)
    said = namespace.another_environment(client, app)
    assert (A in said and B in said) if is_another else not said
