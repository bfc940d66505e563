"""A log whose reader has stalled holds up none of jobguard's own work."""

import logging
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest
from celery import Celery

from jobguard.celery import log_writer
from jobguard.celery.beat import services
from jobguard.celery.beat.services import BeatStatus, watchdog
from jobguard.celery.log_output import ensure_output
from jobguard.system.beat_pulse import STALLED_S
from jobguard.system.forks import PerProcess
from tests.harness.clocks import HOUR_S
from tests.harness.forked import ROOT
from tests.harness.workers import PATIENCE_S, until


class Pipe(logging.Handler):
    """Takes lines only while it `is_read`, and notes the thread that wrote each."""

    def __init__(self) -> None:
        super().__init__()
        self.is_read = threading.Event()
        self.lines: list[str] = []
        self.writers: list[threading.Thread] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.is_read.wait()
        self.writers.append(threading.current_thread())
        self.lines.append(record.getMessage())


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pipe]:
    pipe = Pipe()
    monkeypatch.setattr(services.logger, "handlers", [pipe])
    monkeypatch.setattr(services.logger, "filters", [])
    monkeypatch.setattr(log_writer, "_writer", PerProcess(log_writer._Writer))
    yield pipe
    pipe.is_read.set()


@pytest.fixture
def logger(pipe: Pipe, monkeypatch: pytest.MonkeyPatch) -> logging.Logger:
    """The beat's logger, as a starting beat leaves it."""
    with monkeypatch.context() as patch:
        patch.setattr(logging.root.manager, "loggerDict", {services.logger.name: services.logger})
        ensure_output()
    return services.logger


def test_a_line_is_written_when_its_call_returns(pipe: Pipe, logger: logging.Logger) -> None:
    pipe.is_read.set()
    logger.error("run %d", 1)
    assert pipe.lines == ["run 1"]


def test_a_blocked_log_holds_up_no_caller_and_later_gets_the_latest_lines(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "_WAITING_MAX", 3)
    monkeypatch.setattr(log_writer, "_WAIT_S", 0.01)
    logger.error("first")
    until(lambda: not log_writer._writer.get()._waiting, "the thread has taken it")
    # Only the first line is waited for.
    monkeypatch.setattr(log_writer, "_WAIT_S", HOUR_S)
    for number in range(10):
        logger.error("%d", number)
    assert pipe.lines == []
    pipe.is_read.set()
    until(lambda: pipe.lines == ["first", "7", "8", "9"], "the lines are written")


def test_callers_wait_again_once_the_log_is_no_longer_blocked(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "_WAIT_S", 0)
    logger.error("blocked")
    logger.error("still blocked")
    pipe.is_read.set()
    until(lambda: len(pipe.lines) == 2, "the lines are written")
    monkeypatch.setattr(log_writer, "_WAIT_S", HOUR_S)
    for number in range(100):
        logger.error("%d", number)
        assert pipe.lines[-1] == str(number)


def test_one_thread_writes_all_lines(pipe: Pipe, logger: logging.Logger) -> None:
    """A handler that uses Django's ORM opens a database connection for each thread."""
    pipe.is_read.set()
    for number in range(100):
        logger.error("%d", number)
    until(lambda: len(pipe.lines) == 100, "the lines are written")
    assert len(set(pipe.writers)) == 1


def test_an_idle_thread_ends_and_closes_its_connections(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A firewall may forget them. The next line would then hang, and keep the handler's lock from Celery."""
    closers: list[threading.Thread] = []
    database = Mock()
    database.connections.all.return_value = []
    database.connections.close_all = lambda: closers.append(threading.current_thread())
    monkeypatch.setitem(sys.modules, "django.db", database)
    monkeypatch.setitem(sys.modules, "django.conf", Mock())
    monkeypatch.setattr(log_writer, "_WAIT_S", HOUR_S)
    monkeypatch.setattr(log_writer, "_IDLE_S", 0.01)
    pipe.is_read.set()
    for line in ("in the evening", "in the morning"):
        logger.error(line)
        until(lambda: not pipe.writers[-1].is_alive(), "the idle thread has ended")
    assert pipe.lines == ["in the evening", "in the morning"]
    assert set(pipe.writers) <= set(closers)


def test_a_connection_that_the_database_has_closed_is_replaced_before_the_next_line(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed_after: list[list[str]] = []
    connection = Mock(is_usable=lambda: True, close=lambda: closed_after.append(list(pipe.lines)))
    database = Mock()
    database.connections.all.return_value = [connection]
    monkeypatch.setitem(sys.modules, "django.db", database)
    monkeypatch.setitem(sys.modules, "django.conf", Mock())
    monkeypatch.setattr(log_writer, "_WAIT_S", HOUR_S)
    pipe.is_read.set()
    logger.error("before the restart")
    logger.error("still before it")
    assert closed_after == []
    connection.is_usable = lambda: bool(closed_after)
    until(lambda: logger.error("after the restart") or closed_after, "the connection is closed")
    assert len(closed_after) == 1


def test_a_handler_that_raises_is_reported_and_gets_the_next_line_in_a_new_thread(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[threading.ExceptHookArgs] = []
    monkeypatch.setattr(threading, "excepthook", reported.append)
    monkeypatch.setattr(log_writer, "_WAIT_S", HOUR_S)
    pipe.is_read.set()
    logger.error("%d", "no number")
    logger.error("next")
    assert pipe.lines == ["next"]
    (error,) = until(lambda: reported, "the error is reported")
    assert error.exc_type is TypeError
    assert error.thread is not pipe.writers[-1]


def test_a_process_that_can_start_no_thread_writes_its_lines_itself(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "start_without_signals", Mock(side_effect=RuntimeError))
    pipe.is_read.set()
    logger.error("first")
    logger.error("second")
    assert pipe.writers == [threading.current_thread()] * 2


BACKLOG = """
import logging, os
from celery import signals
from jobguard.celery import log_writer
from jobguard.celery.log_output import ensure_output
from tests.harness.workers import until

class Slow(logging.Handler):
    def handle(self, record):
        until(lambda: log_writer._writer.get()._is_closed, "the process exits")
        os.write(1, f"{record.getMessage()}\\n".encode())

log_writer._WAIT_S = 0
log_writer._EXIT_S = 3600
logger = logging.getLogger("jobguard.beat")
logger.addHandler(Slow())
ensure_output()
for number in range(500):
    logger.error("%d", number)
"""
EXITS = {
    "the interpreter ends": "",
    "a pool process ends": "signals.worker_process_shutdown.send(None); os._exit(0)",
    "a worker restarts itself": "signals.worker_shutdown.send(None); os.execv('/bin/sh', ['sh', '-c', ''])",
    "a forked child ends first": "os.fork() and os.wait()",
}


@pytest.mark.slow
@pytest.mark.parametrize("ending", EXITS.values(), ids=EXITS)
def test_a_slow_handler_gets_each_waiting_line_once_before_the_process_ends(ending: str) -> None:
    printed = subprocess.check_output([sys.executable, "-c", BACKLOG + ending], cwd=ROOT, timeout=PATIENCE_S)
    assert list(map(int, printed.split())) == list(range(500))


BLOCKED = """
import logging, threading
from jobguard.celery import log_writer
from jobguard.celery.log_output import ensure_output

is_blocked = threading.Event()

class Blocked(logging.Handler):
    def emit(self, record):
        is_blocked.set()
        threading.Event().wait()

class Healthy(logging.Handler):
    def close(self):
        print("closed")

log_writer._WAIT_S = log_writer._EXIT_S = 0.01
logger = logging.getLogger("jobguard.beat")
logger.addHandler(Blocked())
logging.getLogger("other").addHandler(Healthy())
ensure_output()
logger.error("never written")
is_blocked.wait()
"""


@pytest.mark.slow
def test_a_handler_that_blocks_forever_does_not_keep_the_process_from_ending() -> None:
    assert subprocess.check_output([sys.executable, "-c", BLOCKED], timeout=PATIENCE_S) == b"closed\n"


def test_an_exit_waits_for_a_blocked_log_only_once(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "_WAIT_S", 0)
    logger.error("blocked")
    for seconds in (0.01, HOUR_S):
        monkeypatch.setattr(log_writer, "_EXIT_S", seconds)
        log_writer._close()
    assert pipe.lines == []


def test_the_thread_ends_at_exit_and_a_later_line_is_still_written(
    pipe: Pipe, logger: logging.Logger, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "_WAIT_S", HOUR_S)
    pipe.is_read.set()
    logger.error("first")
    log_writer._close()
    assert not pipe.writers[0].is_alive()
    logger.error("late")
    assert pipe.lines == ["first", "late"]


def test_each_filter_of_the_logger_sees_a_line_once_in_the_thread_that_logs_it(
    pipe: Pipe, logger: logging.Logger
) -> None:
    earlier: list[threading.Thread] = []
    later: list[threading.Thread] = []

    def note_earlier(record: logging.LogRecord) -> bool:
        earlier.append(threading.current_thread())
        return True

    def drop_noise(record: logging.LogRecord) -> bool:
        later.append(threading.current_thread())
        return record.msg != "noise"

    logger.filters.insert(0, note_earlier)
    logger.addFilter(drop_noise)
    pipe.is_read.set()
    logger.error("noise")
    logger.error("news")
    assert until(lambda: pipe.lines, "a line is written") == ["news"]
    assert earlier == later == [threading.current_thread()] * 2


def test_a_later_filter_may_replace_the_record(pipe: Pipe, logger: logging.Logger) -> None:
    logger.addFilter(Mock(filter=lambda record: logging.makeLogRecord(vars(record) | {"msg": "masked"})))
    pipe.is_read.set()
    logger.error("secret")
    assert until(lambda: pipe.lines, "a line is written") == ["masked"]


def test_a_task_writes_its_lines_itself(pipe: Pipe, logger: logging.Logger) -> None:
    """Celery's formatter finds the task's name and id by the thread."""
    pipe.is_read.set()
    with Celery(set_as_current=False) as app:

        @app.task(shared=False)
        def logs() -> None:
            logger.error("started")

        logs()
    assert pipe.writers == [threading.current_thread()]


def test_a_hanging_leader_resigns_before_it_says_so(pipe: Pipe) -> None:
    election = Mock()
    status = BeatStatus()
    thread = watchdog(election, lambda: replace(status, at=status.at - STALLED_S))
    ((_, look),) = thread._added
    looking = threading.Thread(target=look)
    looking.start()
    try:
        until(lambda: election.resign.called, "it has resigned")
    finally:
        pipe.is_read.set()
        looking.join()
    assert "it resigns" in pipe.lines[0]
