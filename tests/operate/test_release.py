"""Operators release a lock from the holder that they saw, in one transaction with its audit entry."""

import re
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.cli import main
from jobguard.operate import release_holders
from jobguard.operate.audited import Actor
from jobguard.runs.call_limits import KEY_OF_RUN, QueuedCall
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Attempt, Done, Open, Verdict
from jobguard_webui import create_app
from tests.harness.proxy import proxied
from tests.harness.sample_records import NOW, put, queue, run_of, worker
from tests.harness.stores import Cluster
from tests.webui.conftest import OURS, TOKEN, Bearer


def only_lock(client: Client) -> observe.Lock:
    (lock,) = observe.locks(client).items
    return lock


def audits(client: Client) -> list[tuple[int, Audit]]:
    found = client.prefix(Keys(client.namespace).prefix("audit")).kvs
    return [(kv.mod_revision, decode(kv.value, Audit)) for kv in found]


def delete(api: FlaskClient, lock: observe.Lock, *, match: str | None = None, **body: Any) -> Any:
    headers = {"If-Match": f'"{lock.revision}"' if match is None else match} if match != "" else {}
    return api.delete(f"/api/v1/locks/{lock.id}", headers=headers, json=body)


# --- the API ---


def test_without_if_match_nothing_is_released(client: Client, api: FlaskClient) -> None:
    with queue(client, "nightly"):
        answer = delete(api, only_lock(client), match="", reason="stuck")
        assert (answer.status_code, answer.mimetype) == (428, "application/problem+json")
        assert only_lock(client).host == "host-0"


@pytest.mark.parametrize("match", ['"1"', '"0"', '"nonsense"', 'W/"1"'])
def test_with_another_revision_the_answer_names_the_present_holder(
    client: Client, api: FlaskClient, match: str
) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
        answer = delete(api, lock, match=match, reason="stuck")
        assert (answer.status_code, answer.mimetype) == (412, "application/problem+json")
        assert answer.json["type"] == "urn:jobguard:problem:holder-changed"
        assert (answer.json["current"]["host"], answer.json["current"]["revision"]) == (
            "host-0",
            lock.revision,
        )
        assert only_lock(client).revision == lock.revision
        assert audits(client) == []


@pytest.mark.parametrize(
    "body", [b"", b"[]", b"{}", b'{"reason": 1}', b'{"reason": " "}', b'{"reason":"x","y":1}']
)
def test_without_a_reason_nothing_is_released(client: Client, api: FlaskClient, body: str) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
        answer = api.delete(f"/api/v1/locks/{lock.id}", headers={"If-Match": f'"{lock.revision}"'}, data=body)
        assert (answer.status_code, answer.mimetype) == (400, "application/problem+json")
        assert only_lock(client).revision == lock.revision


def test_a_free_lock_is_not_found(client: Client, api: FlaskClient) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
    assert delete(api, lock, reason="stuck").status_code == 404


def test_a_release_gives_the_lock_to_the_first_waiter(client: Client, api: FlaskClient) -> None:
    with queue(client, "nightly", contenders=3):
        lock = only_lock(client)
        answer = delete(api, lock, reason="host-0 is gone")
        assert answer.status_code == 200
        assert answer.json["released"]["host"] == "host-0"
        now = only_lock(client)
        assert (now.host, now.waiters) == ("host-1", 1)
        assert now.fencing_token > lock.fencing_token
        assert delete(api, lock, reason="again").status_code == 412


def test_the_audit_entry_is_in_the_same_transaction(client: Client, api: FlaskClient) -> None:
    """The holder's key exists until the revision before the entry, and no longer at the entry's revision."""
    with queue(client, "nightly"):
        prefix = Keys(client.namespace).prefix("locks")
        (holder,) = client.prefix(prefix).kvs
        delete(api, only_lock(client), reason="stuck since noon")
        ((revision, entry),) = audits(client)
        assert client.range(holder.key, revision=revision - 1).kvs
        assert not client.range(holder.key, revision=revision).kvs
    assert (entry.action, entry.target, entry.reason) == ("release", "lock nightly", "stuck since noon")
    assert entry.by.startswith("api at ")
    assert (entry.via, entry.before) == ("api", f"host-0 pid 100, token {holder.create_revision}")


def test_of_two_operators_only_one_releases(client: Client, app: Flask) -> None:
    """Both saw host-0. The second one must not take the lock from host-1."""
    with queue(client, "nightly", contenders=3):
        lock, both = only_lock(client), Barrier(2)

        def operator(_: int) -> int:
            both.wait()
            return int(delete(Bearer(app, app.response_class), lock, reason="stuck").status_code)

        with ThreadPoolExecutor(2) as pool:
            assert sorted(pool.map(operator, range(2))) == [200, 412]
        assert only_lock(client).host == "host-1"
        assert len(audits(client)) == 1


def test_a_lost_answer_neither_fails_nor_releases_twice(client: Client, store: Cluster) -> None:
    with queue(client, "nightly", contenders=2), proxied(store.endpoints[0]) as proxy:
        behind = Client([proxy.url], namespace=client.namespace, timeout=30)
        lock = only_lock(client)
        lost = LoseWrites(behind, proxy)
        actor = Actor(by="ada", via="test", reason="stuck")
        release_holders.release(lost, lock.id, revision=lock.revision, actor=actor)
        assert lost.lost == 1
        assert only_lock(client).host == "host-1"
        assert len(audits(client)) == 1


class LoseWrites(Client):
    """A client that never gets the answer to its first transaction that writes."""

    def __init__(self, client: Client, proxy: Any) -> None:
        super().__init__(client.urls, namespace=client.namespace)
        self.proxy, self.lost = proxy, 0

    def txn_until_known(self, *args: Any, **how: Any) -> Any:
        self.lost += 1
        self.proxy.lose(1)
        return super().txn_until_known(*args, **how)


# --- running jobs ---


@pytest.mark.parametrize("then", ["end", "rerun"])
def test_a_run_is_taken_from_its_holder(client: Client, api: FlaskClient, then: str) -> None:
    """The worker keeps its lease and loses its claim. The run ends, or waits as attempt 2."""
    lease, keys = client.grant(600).id, Keys(client.namespace)
    run = run_of(client, "digest", lease=lease)
    client.put(keys.worker("celery@w1"), "{}", lease)
    lock = only_lock(client)
    assert (lock.kind, lock.attempt) == ("run", 1)
    assert delete(api, lock, reason="hangs", then=then).status_code == 200
    assert client.get(keys.active(run)) is None
    assert client.get(keys.worker("celery@w1")) is not None
    attempt = client.get(keys.attempt(run, 1))
    assert attempt is not None
    assert decode(attempt.value, Attempt).outcome == "released"
    opened, ended = client.get(keys.open(run)), client.get(keys.done(run))
    if then == "end":
        assert opened is None
        assert ended is not None
        record = decode(ended.value, Done)
        assert (record.verdict, record.token) == (Verdict.RELEASED, lock.fencing_token)
        assert "hangs" in record.reason
    else:
        assert ended is None
        assert opened is not None
        assert decode(opened.value, Open).n == 2
    ((_, entry),) = audits(client)
    assert (entry.target, entry.after) == (f"run digest due {run.stamp}", then)


def test_the_key_of_a_released_run_is_free_at_once(client: Client) -> None:
    """Its task has an option such as `lock`. If its worker is dead, nobody else would give the key up."""
    lease, keys = client.grant(600).id, Keys(client.namespace)
    run = run_of(client, "digest", lease=lease)
    attempt = client.get(keys.attempt(run, 1))
    assert attempt is not None
    nonce = decode(attempt.value, Attempt).nonce
    held, other = (keys.turn("send()", lease, each) for each in (nonce + KEY_OF_RUN, "other"))
    for key in (held, other):
        client.put(key, msgspec.json.encode({"v": 1}), lease)
    lock = next(each for each in observe.locks(client).items if each.kind == "run")
    actor = Actor(by="ada", via="test", reason="hangs")
    release_holders.release(client, lock.id, revision=lock.revision, actor=actor)
    assert client.get(held) is None
    assert client.get(other) is not None


def test_a_write_by_the_leading_beat_does_not_stop_a_release(client: Client, api: FlaskClient) -> None:
    keys = Keys(client.namespace)
    run = run_of(client, "digest", lease=client.grant(600).id)

    class Noted(Client):
        noted = False

        def txn_until_known(self, *args: Any, **how: Any) -> Any:
            if not self.noted:
                self.noted = True
                kv = client.get(keys.open(run))
                assert kv is not None
                record = msgspec.structs.replace(decode(kv.value, Open), published=9)
                client.put(keys.open(run), msgspec.json.encode(record))
            return super().txn_until_known(*args, **how)

    lock = only_lock(client)
    actor = Actor(by="ada", via="test", reason="hangs")
    noted = Noted(client.urls, namespace=client.namespace)
    release_holders.release(noted, lock.id, revision=lock.revision, actor=actor)
    assert client.get(keys.done(run)) is not None


# --- the page ---


def form(lock: observe.Lock, **changed: str) -> dict[str, str]:
    return {"revision": str(lock.revision), "reason": "stuck", "confirmation": lock.name, **changed}


@pytest.mark.slow
def test_the_form_releases_and_the_audit_names_who_signed_in(client: Client, pages: FlaskClient) -> None:
    with queue(client, "nightly", contenders=2):
        lock = only_lock(client)
        answer = pages.post(f"/locks/{lock.id}", data=form(lock), headers=OURS)
        assert (answer.status_code, answer.headers["Location"]) == (303, "/locks/")
        assert "nightly was released. host-0 pid 100 no longer" in pages.get("/locks/").text
        assert only_lock(client).host == "host-1"
    ((_, entry),) = audits(client)
    assert (entry.by, entry.via) == ("ada (shared token)", "web")


@pytest.mark.parametrize(
    ("wrong", "told"),
    [({"reason": " "}, "a reason is needed"), ({"confirmation": "night"}, "is not the lock&#39;s name")],
)
def test_the_form_says_what_is_missing_and_keeps_the_rest(
    client: Client, pages: FlaskClient, wrong: dict[str, str], told: str
) -> None:
    with queue(client, "nightly"):
        lock = only_lock(client)
        given = form(lock, **{"reason": "it hangs", **wrong})
        answer = pages.post(f"/locks/{lock.id}", data=given, headers=OURS)
        assert answer.status_code == 422
        assert told in answer.text
        assert ("it hangs" in answer.text) == ("reason" not in wrong)
        assert only_lock(client).revision == lock.revision


@pytest.mark.parametrize(("name", "typed"), [(" nightly ", " nightly "), ("a\nb", "a b"), ("a\r\nb", "ab")])
def test_a_lock_with_blanks_or_line_breaks_in_its_name_is_released(
    client: Client, pages: FlaskClient, name: str, typed: str
) -> None:
    with queue(client, name):
        lock = only_lock(client)
        answer = pages.post(f"/locks/{lock.id}", data=form(lock, then="", confirmation=typed), headers=OURS)
        assert answer.status_code == 303
        assert not observe.locks(client).items


def test_an_old_page_cannot_release_the_next_holder(client: Client, pages: FlaskClient) -> None:
    with queue(client, "nightly", contenders=2):
        lock = only_lock(client)
        pages.post(f"/locks/{lock.id}", data=form(lock), headers=OURS)
        answer = pages.post(f"/locks/{lock.id}", data=form(lock), headers=OURS)
        assert answer.status_code == 412
        assert "Nothing was released, because the lock has another holder" in answer.text
        assert "host-1" in answer.text
        assert only_lock(client).host == "host-1"


def test_the_form_of_a_run_asks_whether_it_runs_again(client: Client, pages: FlaskClient) -> None:
    run_of(client, "digest", lease=client.grant(600).id)
    lock = only_lock(client)
    assert "Run it again as attempt 2" in pages.get(f"/locks/{lock.id}").text
    assert pages.post(f"/locks/{lock.id}", data=form(lock), headers=OURS).status_code == 422
    answer = pages.post(f"/locks/{lock.id}", data=form(lock, then="rerun"), headers=OURS)
    assert answer.status_code == 303


@pytest.mark.parametrize(
    ("pool", "told"),
    [
        ("prefork", "The worker stops the task within about 200 s, and kills its process"),
        ("thread", "Only a prefork worker can interrupt a task, so this task may keep running"),
        ("", "The worker&#39;s pool is not known. Only a prefork worker can interrupt a task"),
    ],
)
def test_the_form_says_what_happens_to_the_process(
    client: Client, pages: FlaskClient, api: FlaskClient, pool: str, told: str
) -> None:
    lease = client.grant(600).id
    run_of(client, "digest", lease=lease)
    if pool:
        worker(client, pool, lease=lease)
    lock = only_lock(client)
    assert told in pages.get(f"/locks/{lock.id}").text
    assert api.get(f"/api/v1/locks/{lock.id}").json["pool"] == lock.pool == pool


OF_LOCKS = re.compile(r"\b(hold\w*|held|lease|fencing|token|release\w*|lock|alive|revision)\b", re.IGNORECASE)


def words_of_locks(page: str) -> list[str]:
    return OF_LOCKS.findall(re.sub(r"<[^>]*>|\(shared token\)", " ", page.partition("<main")[2]))


@pytest.mark.parametrize("pool", ["prefork", "thread", ""])
def test_stopping_a_run_speaks_of_a_job_and_a_worker(client: Client, pages: FlaskClient, pool: str) -> None:
    lease = client.grant(600).id
    run_of(client, "digest", lease=lease)
    if pool:
        worker(client, pool, lease=lease)
    lock = only_lock(client)
    path, given = f"/locks/{lock.id}", form(lock, then="end")
    answers = [
        pages.get(path),
        pages.post(path, data=given | {"confirmation": "dig"}, headers=OURS),
        pages.post(path, data=given | {"revision": "1"}, headers=OURS),
    ]
    assert pages.post(path, data=given, headers=OURS).status_code == 303
    answers.append(pages.get(path))  # as if the page had stayed open
    assert [each.status_code for each in answers] == [200, 422, 412, 404]
    assert [words_of_locks(each.text) for each in answers] == [[]] * 4
    assert "celery@w1" in answers[0].text
    assert re.fullmatch(
        r"Stopped on celery@w1 pid 4242 by ada .*: stuck\.", observe.runs(client).items[0].why
    )


@pytest.mark.parametrize(("then", "said"), [("end", "has ended."), ("rerun", "starts again.")])
def test_the_command_that_stops_a_run_speaks_of_no_lock(client: Client, then: str, said: str) -> None:
    run_of(client, "digest", lease=client.grant(600).id)
    variables = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    result = CliRunner(env=variables).invoke(main, f"runs stop digest --reason stuck --then {then} --yes")
    assert (result.exit_code, said in result.output, OF_LOCKS.findall(result.output)) == (0, True, [])


def test_releasing_the_lock_of_a_runs_task_releases_that_run(client: Client, pages: FlaskClient) -> None:
    """Otherwise the run would continue alongside the lock's next holder, and not know it."""
    lease, keys = client.grant(600).id, Keys(client.namespace)
    worker(client, "prefork", lease=lease)
    run, other = run_of(client, "digest", lease=lease), run_of(client, "report", lease=lease)
    attempt = client.get(keys.attempt(run, 1))
    assert attempt is not None
    nonce = decode(attempt.value, Attempt).nonce + KEY_OF_RUN
    turn = QueuedCall(name="shop", host="worker-1", pid=4242, nonce=nonce, since=NOW, worker="celery@w1")
    put(client, keys.turn("shop", lease, nonce), turn, lease)
    (lock,) = observe.locks(client, name="shop").items
    assert "The worker stops the task" in pages.get(f"/locks/{lock.id}").text
    actor = Actor(by="ada", via="test", reason="hangs")
    release_holders.release(client, lock.id, revision=lock.revision, actor=actor)
    assert [each.name for each in observe.locks(client).items] == [other.job]
    assert observe.run(client, observe.run_id(run)).verdict == "released"
    assert [entry.target for _, entry in audits(client)] == ["lock shop"]


def test_the_page_needs_no_script(client: Client) -> None:
    """A release works with links and forms alone."""
    browser = create_app(client, token=TOKEN).test_client()
    here = {"Origin": "http://localhost"}
    browser.post("/sign-in", data={"token": TOKEN}, headers=here)
    with queue(client, "nightly"):
        lock = only_lock(client)
        assert f'href="/locks/{lock.id}"' in browser.get("/locks/").text
        page = browser.get(f"/locks/{lock.id}").text
        assert f'name="revision" value="{lock.revision}"' in page
        assert browser.post(f"/locks/{lock.id}", data=form(lock), headers=here).status_code == 303
