"""A stored traceback has the task's own line, however long the error and the libraries' calls are."""

import traceback
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from jobguard.inputs.masking import MASK
from jobguard.inputs.tracebacks import TRACEBACK_MAX, described, described_text, last_place, parsed

TASKS = """\
def send_digest(work):
    work()
def ping():
    pong()
def pong():
    ping()
"""
LIBRARY = """\
def deep(error, depth=30):
    deeper(error, depth - 1)
def deeper(error, depth):
    if not depth:
        raise error
    deep(error, depth)
def caught(error):
    try:
        deep(error)
    except Exception:
        return error
def chained(links=1):
    error = caught(OSError("no route"))
    for _ in range(links):
        cause, error = error, caught(LookupError("gave up"))
        error.__cause__ = cause
    raise error
def long_chain():
    chained(60)
def group():
    raise ExceptionGroup("mails", [caught(KeyError(f"user {n} " + "x" * 900)) for n in range(12)])
def long_message():
    deep(ValueError("it said password='" + "hunter2 " * 1500 + "' and " + "x" * 20_000 + " the end"))
def quoted_frames():
    raise ValueError('remote:\\n  File "/srv/other.py", line 3, in theirs\\n    pass\\n')
def commit():
    from sqlalchemy import Column, Integer, create_engine, orm
    class Order(orm.declarative_base()):
        __tablename__, id = "orders", Column(Integer, primary_key=True)
    with orm.Session(engine := create_engine("sqlite://")) as session:
        session.add(Order())
        try:
            session.commit()
        finally:
            engine.dispose()
"""
INSTALLED = "venv/lib/python3.11/site-packages"
PLACE = "shop/tasks.py:2 in send_digest"


def failure(root: Path, work: str, folder: str = "srv") -> BaseException:
    names = {}
    for name, source in ((f"{folder}/shop/tasks.py", TASKS), (f"{INSTALLED}/mailer/api.py", LIBRARY)):
        (root / name).parent.mkdir(parents=True)
        (root / name).write_text(source)
        spec = spec_from_file_location(Path(name).stem, root / name)
        spec.loader.exec_module(module := module_from_spec(spec))
        names |= vars(module)
    with pytest.raises(Exception, match=r".") as caught:
        names["send_digest"](names[work])
    return caught.value.with_traceback(caught.tb.tb_next)


@pytest.mark.parametrize("folder", ["srv", INSTALLED])
@pytest.mark.parametrize(
    ("work", "kept"),
    [
        ("commit", ["sqlite3.OperationalError: no such table", "sqlalchemy.exc.OperationalError: "]),
        (
            "chained",
            ["OSError: no route", "direct cause", "LookupError: gave up", "library frames left out]"],
        ),
        ("long_chain", ["OSError: no route", "[frames and messages left out]", "LookupError: gave up"]),
        ("group", ["ExceptionGroup: mails", *(f"KeyError: 'user {n} " for n in range(12))]),
        ("long_message", [f"ValueError: it said password={MASK} and xxx", "x…x", " the end\n"]),
    ],
)
def test_the_tasks_line_and_the_errors_are_kept(
    tmp_path: Path, folder: str, work: str, kept: list[str]
) -> None:
    text, place = described(failure(tmp_path, work, folder), "shop.tasks")
    assert len(text) <= TRACEBACK_MAX
    assert [each for each in ("    work()\n", *kept) if each not in text] == []
    assert "hunter2" not in text
    assert place == last_place(parsed(text, place)) == PLACE
    assert "".join(each.text for each in parsed(text, place)) == text


def test_an_endless_recursion_keeps_its_start_and_its_end(tmp_path: Path) -> None:
    text, _ = described(failure(tmp_path, "ping"), "shop.tasks")
    assert len(text) <= TRACEBACK_MAX
    assert text.index("in send_digest") < text.index(" frames left out]") < text.index("RecursionError")


def test_frames_that_a_message_quotes_are_not_the_place(tmp_path: Path) -> None:
    assert described(failure(tmp_path, "quoted_frames"), "shop.tasks")[1] == PLACE


def test_the_cut_of_an_earlier_release_is_marked(tmp_path: Path) -> None:
    parts = parsed("".join(traceback.format_exception(failure(tmp_path, "chained")))[-TRACEBACK_MAX:], "shop")
    assert (parts[0].text[0], parts[-2].library, last_place(parts)) == ("…", "mailer", "")


def test_a_printed_traceback_is_masked_and_fitted_and_keeps_its_note() -> None:
    frame = '  File "/srv/shop/tasks.py", line 7, in mail\n    get("?token=" + token)\n'
    message = f"OSError: password=hunter2 {'long ' * 2000}\nuser 7\n"
    text, place = described_text(f"Traceback (most recent call last):\n{frame}{message}", "shop.tasks")
    assert place == last_place(parsed(text, "shop.tasks")) == "shop/tasks.py:7 in mail"
    assert "hunter2" not in text
    assert len(text) <= TRACEBACK_MAX
    assert text.endswith("user 7\n")
