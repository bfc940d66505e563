"""The crontab, timer and CronJob in examples/run are understood by the programs that read them."""

import re
import shlex
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from jobguard.cli.run import run
from jobguard.jobs.host_times import host_times
from jobguard.jobs.preview import at_clock_changes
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


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Europe/London", "Europe/Athens", "America/New_York"])
def test_the_timer_and_the_cronjob_have_a_time_that_each_night_has(zone: str) -> None:
    """Unlike cron, systemd and Kubernetes do not make up for a time that the clocks skip."""
    ((hour, minute),) = re.findall(r"OnCalendar=\S+ (\d+):(\d+)", (EXAMPLES / "backup.timer").read_text())
    fields = f"{int(minute)} {int(hour)} * * *"
    assert f'--cron "{fields}"' in (EXAMPLES / "backup.service").read_text()
    assert (EXAMPLES / "cronjob.yaml").read_text().count(f'"{fields}"') == 2
    assert not list(
        at_clock_changes(host_times(cron_fields=fields, zone=zone), datetime(2027, 1, 1, tzinfo=UTC))
    )


@pytest.mark.slow
def test_systemd_accepts_the_timer() -> None:
    systemd.verify([EXAMPLES / "backup.timer", EXAMPLES / "backup.service"])
