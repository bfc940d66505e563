"""Set how long the product and the tests wait, in one place.

On a busy machine a healthy store may be silent for seconds, and `status` would call it down. So each test,
and each process that is forked for one, gets these values. A test whose subject is a timeout lowers that one,
or asks for the fixture `real_timeouts`.
"""

from importlib import import_module

from tests.harness.clocks import HOUR_S

PATIENCE_S = 120.0
"""How long a test waits for a fact. The product tries some things again only after a minute."""

ANSWER_S = 30.0
"""How long a client waits for the store."""

_TIMEOUTS = {
    "jobguard.cli.health.STORE_TIMEOUT_S": ANSWER_S,
    "jobguard.doctor.store._TIMEOUT_S": ANSWER_S,
    "jobguard.doctor.store.MEMBER_ANSWER_S": ANSWER_S,
    "jobguard.observe.facts.cluster.MEMBER_ANSWER_S": ANSWER_S,
    "jobguard.observe.health.store_health.MEMBER_ANSWER_S": ANSWER_S,
    "jobguard.celery.broker_link._BRIEF_TEST_S": ANSWER_S,
    # A leader ends its round early after these, and would plan or recover less than the test expects.
    "jobguard.celery.beat.plan.planner._TICK_S": HOUR_S,
    "jobguard.celery.beat.recover.recovery._ROUND_S": HOUR_S,
    # Each test with a reader of the configuration would wait for these.
    "jobguard.live_config.reporter.FIRST_REPORT_S": 0.0,
    "jobguard.operate.config_readers.SHORTEST_WAIT_S": 0.0,
}


class OutOfTime(AssertionError):
    """A fact that a test has waited for did not come. Unlike a wrong fact, a busy machine can cause this."""


def in_time[T](answer: T | None) -> T:
    """Check the answer of a call with a timeout, as in `in_time(lost.wait(30))`, and return it."""
    if not answer:
        raise OutOfTime("the wait has timed out")
    return answer


def raise_timeouts() -> dict[str, float]:
    """Raise the product's timeouts in this process. Return their real values, by their dotted names."""
    real = {}
    for dotted, seconds in _TIMEOUTS.items():
        path, _, name = dotted.rpartition(".")
        module = import_module(path)
        real[dotted] = getattr(module, name)
        setattr(module, name, seconds)
    return real
