"""Advice about one run can be pasted, and says more than "wait" if waiting cannot help."""

import pytest
from msgspec.structs import replace

from jobguard import observe
from jobguard.alarms.message_text import Writer
from jobguard.errors import Unavailable
from jobguard.observe.health.attention import job_concerns
from jobguard.observe.problems import Kind
from jobguard.observe.wording import why_ended
from jobguard.operate.error_codes import kind_of
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import Unfit
from jobguard.runs.summary.job_summary import JobSummary, add
from tests.alarms.judged_jobs import facts, judged
from tests.harness.sample_records import NOW, put
from tests.observe.problem_cases import CASES
from tests.observe.scene import Scene, kind, scene
from tests.runs.summary.verdicts import run

__all__ = ["kind", "scene"]


@pytest.mark.parametrize("problem", [Kind.UNDONE_RUNS, Kind.RESTORED, Kind.UNCLAIMED])
def test_the_command_for_one_run_repeats_it(scene: Scene, problem: Kind) -> None:
    CASES[problem].stage(scene)
    (concern,) = observe.status(scene.client).attention
    pasted = scene.paste(concern.fix.splitlines()[-1])
    assert pasted.exit_code == 0, pasted.output
    assert observe.audit(scene.client).items[0].action == "run again"


def test_a_waiting_run_whose_task_no_worker_knows_needs_a_fix(scene: Scene) -> None:
    scene.waits(60, published=1, task="misspelt")
    (concern,) = observe.status(scene.client).attention
    assert concern.kind is Kind.WAITING
    assert concern.fix.startswith("correct the job's task name")


@pytest.mark.parametrize("jobs", [["digest"], ["digest", "export"]])
@pytest.mark.parametrize(
    ("death", "is_named"), [("signal 9 (SIGKILL)", True), ("signal 11 (SIGSEGV)", False)]
)
def test_the_advice_after_a_sigkill_names_the_oom_killer(jobs: list[str], death: str, is_named: bool) -> None:
    lost = run(1, Verdict.LOST, reason=f"WorkerLostError: Worker exited prematurely: {death} Job: 0")
    (concern,) = job_concerns(judged(facts(job, 60, add(JobSummary(), lost), 2), 2) for job in jobs)
    assert ("OOM killer" in concern.fix) is is_named


@pytest.mark.parametrize(
    ("error", "is_named"),
    [
        ("OperationalError: invalid username-password pair or user is disabled.", True),
        ("OperationalError: Authentication required.", True),
        (
            "AccessRefused: (0, 0): (403) ACCESS_REFUSED - Login was refused using authentication mechanism",
            True,
        ),
        ("OperationalError: Error 111 connecting to localhost:6379. Connection refused.", False),
    ],
)
def test_a_password_that_the_broker_refuses_is_named(scene: Scene, error: str, is_named: bool) -> None:
    CASES[Kind.NO_BROKER].stage(scene)
    key = Keys(scene.client.namespace).unfit()
    put(scene.client, key, replace(decode(scene.client.get(key).value, Unfit), error=error))
    concern = observe.status(scene.client).attention[0]
    assert ("refuses the leading beat's password" in concern.headline) is is_named
    assert ("check that the broker is up" in concern.fix) is not is_named


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ('postgresql://db/shop: password authentication failed for user "shop"', "refuses the password"),
        ("the certificate of https://db1:2379 has expired", "certificate has expired"),
        ("https://db1:2379 refused our certificate: certificate expired", "certificate has expired"),
    ],
)
def test_a_store_that_refuses_this_host_is_not_to_be_started(error: str, cause: str) -> None:
    alarm = Writer("default", None).about_store("app1", error, NOW).body
    (advice,) = (line for line in alarm.splitlines() if line.startswith("What to do"))
    assert cause in advice
    printed = kind_of(Unavailable(error))
    assert (cause in printed.title, "running" in printed.next_step, printed.exit_code) == (True, False, 6)


def test_a_reason_that_ends_with_the_brokers_sentence_gets_one_full_stop() -> None:
    assert why_ended(run(1, Verdict.LATE, reason="sending failed: user is disabled.")).count(".") == 1
