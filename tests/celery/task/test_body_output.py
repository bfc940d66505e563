"""A body's last log lines are those that were written, and collecting them changes nothing."""

import logging
from collections.abc import Iterator
from logging.handlers import BufferingHandler

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from jobguard.celery.task.body_output import LOG_BYTES_MAX, BodyOutput, log_so_far
from jobguard.celery.task.pool.pool_process import PoolProcess
from jobguard.celery.task.pool.shared_files import WorkerDirectory
from jobguard.runs.records.run import Attempt, Verdict
from jobguard.settings import Settings
from tests.harness.sample_records import NOW

logger = logging.getLogger(__name__)


def redact(record: logging.LogRecord) -> bool:
    record.msg = record.msg.replace("4111", "card")
    return "private" not in record.msg


@pytest.fixture
def handler(monkeypatch: pytest.MonkeyPatch) -> BufferingHandler:
    """The only handler that our logger reaches. The root logger has those of pytest."""
    made = BufferingHandler(1000)
    made.addFilter(redact)
    monkeypatch.setattr(logger, "handlers", [made])
    monkeypatch.setattr(logger, "parent", None)
    return made


@pytest.fixture
def output(directory: WorkerDirectory, handler: BufferingHandler) -> Iterator[BodyOutput]:
    made = BodyOutput()
    with made.collected(PoolProcess(Settings(record_output=True), directory), "nonce"):
        yield made


def test_the_projects_filters_come_first(output: BodyOutput, handler: BufferingHandler) -> None:
    logger.error("private")
    logger.error("paid with 4111", exc_info=KeyError("id"))
    assert (output.log or "").partition(" ")[2] == "ERROR paid with card (KeyError: 'id')"
    assert len(handler.buffer) == 1


def test_only_the_last_whole_lines_stay(output: BodyOutput) -> None:
    for number in range(50):
        logger.error("%d %s", number, "😀" * 100 * (number % 20))
    assert output.log
    assert len(output.log.encode()) <= LOG_BYTES_MAX
    assert output.log.splitlines()[-1].split()[1:3] == ["ERROR", "49"]
    assert all(" ERROR " in line for line in output.log.splitlines())


def test_a_broken_line_raises_nothing_but_the_soft_time_limit_passes(output: BodyOutput) -> None:
    class Slow:
        def __str__(self) -> str:
            raise SoftTimeLimitExceeded

    logger.error("%d", "no number")
    assert output.log == "(a line could not be formatted: TypeError)"
    with pytest.raises(SoftTimeLimitExceeded):
        logger.error("%s", Slow())


@pytest.mark.usefixtures("handler")
@pytest.mark.parametrize("results", [False, True])
@pytest.mark.parametrize("all_logs", [False, True])
def test_a_success_stores_only_what_the_project_has_chosen(
    directory: WorkerDirectory, results: bool, all_logs: bool
) -> None:
    output = BodyOutput()
    with output.collected(
        PoolProcess(Settings(record_output=results, record_all_logs=all_logs), directory), "n"
    ):
        logger.error("caught")
        output.returned = 7
        assert ("caught" in (log_so_far(directory, "n") or "")) is (results or all_logs)
    assert log_so_far(directory, "n") is None
    attempt = Attempt(n=1, r=0, host="h", pid=1, nonce="n", since=NOW, worker="w", task_id="t")
    stored = output.added_to(attempt, Verdict.RAN) or attempt
    assert (stored.returned == "7", "caught" in (stored.log or "")) == (results, all_logs)
