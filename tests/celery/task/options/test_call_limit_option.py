"""The task option `jobguard=`: what it may say, which mistakes are errors, and which key a call gets."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery, Task
from celery.app.task import Context
from celery.exceptions import Retry

from jobguard.celery.task.options import call_limits
from jobguard.celery.task.options.call_limit_option import CallLimitOption, read_option
from jobguard.celery.worker.wrap_tasks import CannotGuard, wrap_tasks
from jobguard.errors import ConfigurationError
from tests.harness.celery_version import needs_celery

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.covers("O8")


class NoGuard:
    """A guard that lets every body run."""

    def run(self, task: Any, request: Any, header: object, body: Any) -> Any:
        return body()

    def own_process(self) -> None: ...


@pytest.fixture(autouse=True)
def every_key_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_limits, "run", lambda *given: ("turn", given[-2], given[-1]()))


@pytest.fixture
def app() -> Celery:
    return Celery("optin", set_as_current=False)


def asked(app: Celery, said: Any, **options: Any) -> CallLimitOption:
    @app.task(name="invoice", jobguard=said, **options)
    def invoice(customer: int, month: str = "may", *, token: str = "") -> None: ...

    found = read_option(app.tasks["invoice"])
    assert found is not None
    return found


def test_what_it_says(app: Celery) -> None:
    said = asked(app, {"once": ["customer"], "window": 60, "wait": 5, "on_skip": "raise"})
    assert (said.at_most, said.window, said.wait, said.raises) == (1, 60, 5, True)


@needs_celery(5, 6, "annotations that cannot be evaluated")
@pytest.mark.parametrize("options", [{}, {"bind": True}, {"autoretry_for": (OSError,)}], ids=str)
def test_an_annotation_may_be_known_only_to_type_checkers(app: Celery, options: dict[str, Any]) -> None:
    def refund(first: Any = None, /, *, customer: int, amount: Decimal | None = None) -> Decimal | None: ...

    said = read_option(app.task(refund, name="refund", jobguard={"lock": ["customer"]}, **options))
    assert said is not None
    assert said.name((), {"customer": 7}) == "refund(customer=7)"


def test_what_the_others_say(app: Celery) -> None:
    said = asked(app, {"limit": [], "at_most": 3})
    assert (said.at_most, said.window, said.wait, said.raises) == (3, 0, 0, False)
    assert said.name((1,), {}) == "invoice()"


@pytest.mark.parametrize(
    ("said", "text"),
    [
        ({"lock": ["custmer"]}, "no argument 'custmer'; did you mean 'customer'"),
        ({"lok": ["customer"]}, "no 'lok'; did you mean 'lock'"),
        ({"lock": ["customer"], "wiat": 3}, "no 'wiat'; did you mean 'wait'"),
        ({"lock": ["customer"], "on_skip": "rise"}, "did you mean 'raise'"),
        ({"lock": "customer"}, "names of arguments are needed"),
        ({"lock": ["customer"], "wait": -1}, '"wait"'),
        ({"lock": ["customer"], "wait": "3"}, '"wait"'),
        ({"lock": ["customer"], "window": 3}, '"window" is for "once"'),
        ({"once": ["customer"]}, '"once" needs "window"'),
        ({"once": ["customer"], "window": 0}, '"window"'),
        ({"once": ["customer"], "window": "job"}, '"run", or a number of seconds'),
        ({"once": ["customer"], "window": "run", "wait": 5}, 'remove "wait"'),
        ({"once": ["customer"], "window": float("inf")}, "100 years at most"),
        ({"limit": ["customer"]}, '"limit" needs "at_most"'),
        ({"limit": ["customer"], "at_most": True}, '"at_most"'),
        ({"lock": [], "once": [], "window": 3}, "one of"),
        ({"wait": 3}, "one of"),
        (["customer"], "a mapping is needed"),
    ],
)
def test_what_is_misspelt_is_refused_with_the_nearest_name(app: Celery, said: Any, text: str) -> None:
    with pytest.raises(ConfigurationError, match=r"jobguard=") as refused:
        asked(app, said)
    assert text in str(refused.value)


def test_a_worker_does_not_start_with_it(app: Celery) -> None:
    @app.task(name="wrong", jobguard={"lock": ["b"]})
    def wrong(a: int) -> None: ...

    with pytest.raises(CannotGuard, match=r"task wrong cannot be guarded: .*'b'"):
        wrap_tasks(app, NoGuard())


def test_equal_arguments_make_the_same_key_however_they_are_passed(app: Celery) -> None:
    said = asked(app, {"lock": ["customer", "month"]})
    names = {
        said.name((7,), {}),
        said.name((7, "may"), {}),
        said.name((), {"month": "may", "customer": 7}),
    }
    assert names == {'invoice(customer=7, month="may")'}
    assert said.name(("7",), {}) not in names
    with pytest.raises(TypeError, match="customer"):
        said.name((), {})


def test_all_arguments(app: Celery) -> None:
    said = asked(app, {"lock": "*"})
    assert said.names == ("customer", "month", "token")
    assert said.name((1,), {"token": "a"}) != said.name((1,), {"token": "b"})


def test_secrets_and_long_arguments_are_not_shown(app: Celery) -> None:
    said = asked(app, {"lock": ["customer", "token"]})
    name = said.name(("x" * 1000,), {"token": "hush"})
    assert "hush" not in name
    assert len(name) < 120
    assert name == said.name(("x" * 1000,), {"token": "hush"}) != said.name(("x" * 1001,), {"token": "hush"})


def test_an_argument_that_cannot_be_written_down(app: Celery) -> None:
    with pytest.raises(TypeError, match="'customer' cannot be part of a key"):
        asked(app, {"lock": ["customer"]}).name((object(),), {})


def test_the_order_in_a_mapping_makes_no_difference(app: Celery) -> None:
    said = asked(app, {"lock": ["customer"]})
    assert said.name(({"a": 1, "b": 2},), {}) == said.name(({"b": 2, "a": 1},), {})


def test_bound_retried_inherited_and_open_ones(app: Celery) -> None:
    lock = {"lock": ["customer"]}

    @app.task(name="bound", bind=True, jobguard=lock, autoretry_for=(ValueError,))
    def bound(self: Any, customer: int) -> None: ...

    @app.task(name="open", jobguard={"lock": ["customer", "color"]})
    def opened(customer: int, **others: Any) -> None: ...

    class Base(Task):  # type: ignore[type-arg]
        jobguard = lock

    class Derived(Base):
        name = "derived"

        def run(self, customer: int) -> None: ...

    app.register_task(Derived())
    names = {}
    for name in ("bound", "open", "derived"):
        found = read_option(app.tasks[name])
        assert found is not None
        names[name] = found.name((), {"customer": 1} | ({"color": "red"} if name == "open" else {}))
    assert names == {
        "bound": "bound(customer=1)",
        "open": 'open(customer=1, color="red")',
        "derived": "derived(customer=1)",
    }


def test_a_plain_call_and_an_eager_one_take_no_turn(app: Celery) -> None:
    @app.task(name="calls", bind=True, jobguard={"lock": ["number"]})
    def calls(self: Any, number: int) -> int:
        return number

    wrap_tasks(app, NoGuard())
    task = app.tasks["calls"]
    assert task(3) == 3
    assert task.apply((3,)).get() == 3


def test_a_class_that_does_not_want_what_its_base_asks_for_takes_no_turn(app: Celery) -> None:
    class Base(Task):  # type: ignore[type-arg]
        name = "base"
        jobguard = {"lock": ["number"]}

        def run(self, number: int) -> int:
            return number

    class Derived(Base):
        name = "derived"
        jobguard = None  # type: ignore[assignment]

    for task in (app.register_task(Base()), app.register_task(Derived())):
        wrap_tasks(app, NoGuard())
        task.push_request(id="1", called_directly=False, is_eager=False, args=(2,), kwargs={})
        assert task(2) == (("turn", "base(number=2)", 2) if task.name == "base" else 2)
        task.pop_request()


def test_tasks_of_one_class_have_a_key_each(app: Celery) -> None:
    """Such tasks may be made for several sources, say, and each may have another option."""

    class Import(Task):  # type: ignore[type-arg]
        def __init__(self, source: str, asked: dict[str, Any] | None) -> None:
            self.name = f"import {source}"
            self.jobguard = asked

        def run(self) -> str:
            return "ran"

    lock: dict[str, Any] = {"lock": []}
    tasks = [
        app.register_task(Import(source, asked))
        for source, asked in {"a": None, "b": lock, "c": lock}.items()
    ]
    wrap_tasks(app, NoGuard())
    said = []
    for task in tasks:
        task.push_request(id="1", called_directly=False, is_eager=False, args=(), kwargs={})
        said.append(task())
        task.pop_request()
    assert said == ["ran", ("turn", "import b()", "ran"), ("turn", "import c()", "ran")]


def test_a_delivered_one_takes_its_turn_once_though_it_calls_itself(app: Celery) -> None:
    @app.task(name="calls", bind=True, jobguard={"lock": ["number"]})
    def calls(self: Any, number: int) -> Any:
        return self(number - 1) if number else "end"

    wrap_tasks(app, NoGuard())
    task = app.tasks["calls"]
    task.push_request(id="1", called_directly=False, is_eager=False, args=(2,), kwargs={})
    assert task(2) == ("turn", "calls(number=2)", "end")
    task.pop_request()


def test_a_retry_from_a_copy_of_the_request_carries_none_of_our_notes() -> None:
    """Celery 5.7 took them for headers. They told the next worker that the retry had its key already."""
    sent: list[dict[str, Any]] = []

    class Inspected(Task):  # type: ignore[type-arg]
        def apply_async(self, *_: Any, **options: Any) -> None:
            sent.append(options.get("headers") or {})

    app = Celery("copies", set_as_current=False)

    @app.task(name="calls", bind=True, base=Inspected, jobguard={"lock": []})
    def calls(self: Any) -> None:
        self.retry(throw=False)

    wrap_tasks(app, NoGuard())
    task = app.tasks["calls"]
    task.request_stack.push(Context(id="1", called_directly=False, args=(), kwargs={}, delivery_info={}))
    with suppress(Retry):  # before 5.7, the body's request is that of a plain call
        task()
    assert not any(sent)


RATE = {"limit": ["customer"], "at_most": 100, "per": "1m", "name": "crm"}


@pytest.mark.parametrize(("per", "seconds"), [("1m", 60), ("1h30m", 5400), (0.5, 0.5)])
def test_a_rate_has_a_duration(app: Celery, per: object, seconds: float) -> None:
    assert asked(app, RATE | {"per": per}).per == seconds


@pytest.mark.parametrize(
    ("said", "refusal"),
    [
        *(
            (RATE | {"per": per}, 'is needed for "per"')
            for per in (0, "soon", None, True, float("nan"), "9999w")
        ),
        *((RATE | {"name": name}, 'is needed for "name"') for name in ("", 7, "crm()")),
        (RATE | {"wait": 5}, 'remove "wait" and "on_skip"'),
        ({"lock": [], "per": 60}, '"per" is for "limit"'),
        ({"once": [], "window": 60, "name": "crm"}, '"name" is for "lock" and "limit"'),
    ],
    ids=str,
)
def test_a_rate_or_name_that_makes_no_sense_is_refused(app: Celery, said: object, refusal: str) -> None:
    with pytest.raises(ConfigurationError, match=refusal):
        asked(app, said)


def other_task(app: Celery, said: object) -> CallLimitOption | None:
    @app.task(name="other", jobguard=said, shared=False)
    def other(page: int, account: int, token: str = "") -> None: ...

    return read_option(other)


def test_tasks_with_one_name_share_a_key_whatever_their_arguments_are_called(app: Celery) -> None:
    other = other_task(app, RATE | {"limit": ["account"]})
    assert other
    assert asked(app, RATE, shared=False).name((7,), {}) == other.name((1, 7), {}) == "crm(7)"
    wrap_tasks(app, NoGuard())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("said", "what"),
    [
        ({"lock": ["account"], "name": "crm"}, "their kind"),
        (RATE | {"limit": ["account"], "per": 30}, '"at_most" and "per"'),
        (RATE | {"limit": []}, "their number of arguments"),
        (RATE | {"limit": ["token"]}, "which arguments have names that sound secret"),
    ],
)
def test_tasks_with_one_name_must_agree(app: Celery, said: object, what: str) -> None:
    asked(app, RATE, shared=False)
    other_task(app, said)
    with pytest.raises(CannotGuard, match=f"share the name 'crm', so they must agree in {what}"):
        wrap_tasks(app, NoGuard())  # type: ignore[arg-type]
