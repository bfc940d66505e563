"""Code under `client.once` reaches its run through `jobguard.current()`."""

import asyncio
import difflib
import functools
import inspect
import os
import subprocess
import sys
from collections.abc import Callable
from contextvars import copy_context

import pytest

import jobguard
from jobguard.client import Client
from jobguard.errors import LockLost, NotGuarded
from jobguard.observe.facts.runs import runs
from jobguard.testing import fake_run
from tests.harness.stores import Cluster

pytestmark = pytest.mark.parametrize("kind", ["jobguard"], scope="session")

YEARLY = {"cron": "@yearly", "zone": "UTC"}


def outside() -> None:
    with pytest.raises(NotGuarded):
        jobguard.current()


@pytest.mark.parametrize("is_async", [False, True])
def test_each_try_of_a_function_has_its_own_token(client: Client, is_async: bool) -> None:
    seen: list[jobguard.Run] = []

    def work() -> None:
        seen.append(jobguard.current())
        seen[-1].check()
        assert len(seen) == 2, "the first try fails"

    async def work_async() -> None:
        work()

    job = client.once("report", tries=2, **YEARLY)
    asyncio.run(job(work_async)()) if is_async else job(work)()
    assert seen[0].key == seen[1].key != ""
    first, second = seen
    (stored,) = runs(client).items
    assert (first.job, first.attempt, second.attempt) == ("report", 1, 2)
    assert first.nominal_time == second.nominal_time == stored.nominal_time
    assert first.fencing_token < second.fencing_token == stored.fencing_token
    assert second.cluster_id == client.cluster_id()
    outside()


def test_blocks_nest_and_check_their_lease(client: Client) -> None:
    with client.once("outer", **YEARLY) as turn:
        with client.once("inner", **YEARLY):
            assert jobguard.current().job == "inner"
        assert jobguard.current().fencing_token == turn.fencing_token
        turn.session.close()
        with pytest.raises(LockLost):
            jobguard.current().check()
    outside()


async def test_an_async_block(client: Client) -> None:
    async with client.once("report", **YEARLY) as turn:
        assert jobguard.current().fencing_token == turn.fencing_token
    outside()


def test_a_block_may_end_in_another_context(client: Client) -> None:
    job = client.once("report", **YEARLY)
    copy_context().run(job.__enter__)
    copy_context().run(job.__exit__, None, None)
    assert [run.verdict for run in runs(client).items] == ["ran"]


def test_a_scheduled_task_keeps_its_own_run(client: Client) -> None:
    async def in_a_coroutine() -> jobguard.Run:
        return jobguard.current()

    with fake_run("digest") as run:
        assert client.once("plain", **YEARLY)(jobguard.current)() is run
        assert asyncio.run(client.once("async", **YEARLY)(in_a_coroutine)()) is run


@pytest.mark.slow
def test_it_imports_no_celery(store: Cluster) -> None:
    program = """
import sys, jobguard
job = jobguard.client().once("report", cron="@yearly")(lambda: jobguard.current().job)
print(job(), "celery" in sys.modules)
"""
    env = {**os.environ, "JOBGUARD_ENDPOINTS": ",".join(store.endpoints), "JOBGUARD_NAMESPACE": "no-celery"}
    said = subprocess.check_output([sys.executable, "-c", program], env=env, text=True, timeout=120)
    assert said.split() == ["report", "False"]


@pytest.mark.parametrize("work", [asyncio.sleep, difflib.unified_diff])
def test_a_call_that_only_creates_a_coroutine_or_generator_has_not_run(
    client: Client, work: Callable[..., object]
) -> None:
    @client.once("report", **YEARLY)
    @functools.wraps(work)
    def logged() -> object:  # like any decorator that knows nothing of `async def` or `yield`
        return work(0, 0)

    with pytest.raises(TypeError, match=r"only created a coroutine|is a generator"):
        logged()
    assert [run.verdict for run in runs(client).items] == ["failed"]


def test_a_function_may_do_its_work_and_return_a_generator(client: Client) -> None:
    assert list(client.once("report", **YEARLY)(lambda: (line for line in "ab"))() or ()) == ["a", "b"]


def test_a_failed_function_is_called_again_as_the_manual_says(client: Client) -> None:
    @client.once("report", **YEARLY)
    def report(divisor: int) -> float:
        return 1 / divisor

    with pytest.raises(ZeroDivisionError):
        report(0)
    assert report(1) is None
    job = client.once("report", **YEARLY)
    job.again = True
    assert job(inspect.unwrap(report))(1) == 1
    assert [run.verdict for run in runs(client).items] == ["ran"]


def test_a_lasting_thread_that_inherits_the_context_keeps_no_ended_run(client: Client) -> None:
    """With `-X thread_inherit_context=1`, each new thread gets such a copy."""
    with client.once("report", **YEARLY):
        inherited = copy_context()
        assert inherited.run(jobguard.current) is jobguard.current()
    inherited.run(outside)


@pytest.mark.usefixtures("client")
def test_nor_does_it_keep_the_key_of_an_ended_call() -> None:
    with fake_run("digest"):
        inherited = copy_context()
        assert inherited.run(jobguard.held) is jobguard.held()
    with pytest.raises(NotGuarded):
        inherited.run(jobguard.held)
