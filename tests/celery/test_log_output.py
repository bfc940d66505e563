"""Each of jobguard's errors is printed exactly once, however a project has set up logging."""

import logging
import logging.config
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery.utils.log import get_logger

from jobguard.celery.log_output import ensure_output

OUT = {"handlers": ["out"]}


@contextmanager
def new_process() -> Iterator[None]:
    """Replace all loggers. A fixture would come too early, because pytest adds its handlers afterwards."""
    root = logging.RootLogger(logging.WARNING)
    root.manager = logging.Manager(root)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging, "root", root)
        patch.setattr(logging.Logger, "manager", root.manager)
        patch.setattr("logging.config._clearExistingHandlers", lambda: None)
        patch.setattr("celery.utils.log.base_logger", get_logger("celery"))
        yield


def configure(loggers: dict[str, Any]) -> None:
    handlers = {"out": {"class": "logging.StreamHandler"}, "null": {"class": "logging.NullHandler"}}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "loggers": loggers})


@pytest.mark.parametrize("imported_first", [True, False])
@pytest.mark.parametrize("with_handler", ["", "celery", "jobguard", "proj"], ids=lambda name: name or "root")
def test_an_error_is_printed_once(
    capsys: pytest.CaptureFixture[str], with_handler: str, imported_first: bool
) -> None:
    with new_process():
        if imported_first:
            get_logger("jobguard.beat")
        configure({"celery": {}, with_handler: OUT})
        beat = get_logger("jobguard.beat")
        ensure_output()
        ensure_output()
        beat.error("of the beat")
        logging.getLogger("jobguard.alarms").error("of a module that is imported later")
    assert capsys.readouterr().err == "of the beat\nof a module that is imported later\n"


def test_info_lines_follow_the_level_of_celerys_logger(capsys: pytest.CaptureFixture[str]) -> None:
    with new_process():
        logging.getLogger("jobguard")
        beat = get_logger("jobguard.beat")
        configure({"celery": OUT | {"level": "INFO"}})
        beat.info("too early, but the logger remembers its level")
        ensure_output()
        beat.info("this beat leads")
    assert capsys.readouterr().err == "this beat leads\n"


def test_a_handler_that_comes_later_takes_over(capsys: pytest.CaptureFixture[str]) -> None:
    with new_process():
        beat = get_logger("jobguard.beat")
        ensure_output()
        logging.basicConfig(format="root: %(message)s")
        beat.error("no store")
    assert capsys.readouterr().err == "root: no store\n"


def test_a_project_may_silence_jobguard(capsys: pytest.CaptureFixture[str]) -> None:
    with new_process():
        beat = get_logger("jobguard.beat")
        configure({"celery": OUT, "jobguard": {"handlers": ["null"], "propagate": False}})
        ensure_output()
        beat.error("no store")
    assert capsys.readouterr().err == ""
