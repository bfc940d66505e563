"""Code under `client.once` resumes at its last checkpoint."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

import jobguard
from jobguard.body.current import HandedOver
from jobguard.client import Client
from jobguard.errors import LockLost
from jobguard.observe.facts.runs import runs
from jobguard.once import Once, Turn
from jobguard.runs import host_runs
from jobguard.runs.keys import Keys
from tests.harness.stores import eventually

pytestmark = pytest.mark.parametrize("kind", ["jobguard"], scope="session")

YEARLY = {"cron": "@yearly", "zone": "UTC"}


def stored(client: Client) -> int:
    return len(client.prefix(Keys(client.namespace).prefix("checkpoints")).kvs)


@pytest.mark.parametrize("is_async", [False, True])
def test_the_next_try_resumes(client: Client, is_async: bool) -> None:
    steps: list[int] = []

    def work() -> None:
        run = jobguard.current()
        for step in range((run.last_checkpoint or 0) + 1, 5):
            assert (run.attempt, step) != (1, 3), "the first try fails"
            steps.append(step)
            run.checkpoint(step)

    async def work_async() -> None:
        work()

    job = client.once("report", tries=2, **YEARLY)
    asyncio.run(job(work_async)()) if is_async else job(work)()
    assert (steps, runs(client).items[0].verdict, stored(client)) == ([1, 2, 3, 4], "ran", 0)


def test_a_function_that_loses_its_lease_resumes_without_a_further_try(client: Client) -> None:
    found = []

    def work() -> None:
        run = jobguard.current()
        found.append(run.last_checkpoint)
        run.checkpoint(1)
        if run.attempt == 1:
            holder = client.get(host_runs.holder_key(Keys(client.namespace), "report"))
            assert holder
            client.revoke(holder.lease)
        run.checkpoint(2)

    client.once("report", **YEARLY)(work)()
    assert (found, runs(client).items[0].verdict) == ([None, 1], "ran")


def die_at(client: Client, value: int) -> bool:
    """Take the run, store a checkpoint, and lose the lease. Return whether the run could be taken."""
    turn = client.once("report", **YEARLY).take()
    if not isinstance(turn, Turn):
        return False
    with turn.as_current():
        run = jobguard.current()
        assert run.last_checkpoint in (None, value - 1, value)
        run.checkpoint(value)
        client.revoke(turn.session.lease_id)
        with pytest.raises(LockLost):
            run.checkpoint(99)
    turn.session.close()
    return True


def test_only_hosts_that_die_without_progress_count_against_a_run(client: Client) -> None:
    assert [die_at(client, value) for value in (1, 2, 3, 4, 5, 5, 5, 5, 5)] == [True] * 8 + [False]
    assert runs(client).items[0].verdict == "lost"


def test_a_job_keeps_one_checkpoint_and_knows_its_last_success(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, seen = client.once("report", **YEARLY).due(), []
    times = [now - timedelta(days=days) for days in (3, 2, 1)]
    for due in times:
        monkeypatch.setattr(Once, "due", lambda _, due=due: due)
        with suppress(KeyError), client.once("report", **YEARLY):
            run = jobguard.current()
            seen.append((run.last_checkpoint, run.last_success))
            run.checkpoint(1)
            if due != times[0]:
                raise KeyError
    assert (seen, stored(client)) == ([(None, None), (None, times[0]), (None, times[0])], 1)


def test_a_run_is_left_to_the_next_attempt_of_the_task_around_it(client: Client) -> None:
    """If it had failed, that attempt would skip the block, and end as if all were done."""
    with pytest.raises(HandedOver), client.once("report", **YEARLY):
        raise HandedOver
    eventually(lambda: not client.get(host_runs.holder_key(Keys(client.namespace), "report")))
    assert client.once("report", **YEARLY)(lambda: "done")() == "done"
