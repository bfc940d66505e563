"""The crontab, timer and CronJob in examples/run are understood by the programs that read them."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from jobguard.cli.run import run
from jobguard.jobs.host_times import host_times
from tests.harness import systemd

EXAMPLES = Path(__file__).resolve().parents[2] / "examples" / "run"


def lines() -> Iterator[str]:
    for name in ("crontab", "backup.service"):
        yield from (line for line in (EXAMPLES / name).read_text().splitlines() if "jobguard run" in line)
    pod = yaml.safe_load((EXAMPLES / "cronjob.yaml").read_text())["spec"]["jobTemplate"]["spec"]["template"]
    (container,) = pod["spec"]["containers"]
    yield shlex.join(container["command"] + container["args"])


@pytest.mark.parametrize("line", list(lines()))
def test_each_line_is_understood(line: str) -> None:
    words = shlex.split(line.partition("jobguard run ")[2])
    with run.make_context("run", words) as context:
        asked = context.params
    assert asked["command"]
    if asked["once"]:
        assert host_times(cron_fields=asked["cron"] or "", every=asked["every"] or "")


def test_systemd_accepts_the_timer() -> None:
    systemd.verify([EXAMPLES / "backup.timer", EXAMPLES / "backup.service"])
