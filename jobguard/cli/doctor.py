"""`jobguard doctor`: find what is wrong, or soon will be, and say what to do."""

import sys
from collections.abc import Callable, Iterable, Mapping
from threading import Timer

import click

from jobguard.cli.command import OUTPUT, one_line, print_fix, print_json
from jobguard.cli.options import NAME_THE_STORE, no_store_is_set, read_settings, store_options
from jobguard.client import Client
from jobguard.doctor.findings import Diagnosis, Finding, diagnosis, failed, warned
from jobguard.doctor.store import NO_BEAT_NEEDED, NO_JOBS, check_store
from jobguard.errors import ConfigurationError
from jobguard.postgres.installing import only_reading

_SILENCE_S = 1.0
"""If the store takes longer to answer, the command says that it is waiting, and for which URLs."""

Examine = Callable[[Client], Iterable[Finding]]


def doctor_command(examine: Examine) -> click.Command:
    """Make the command `doctor`, which prints the findings of `examine`."""

    @click.command(name="doctor", epilog="Example: celery -A proj jobguard doctor -o json")
    @OUTPUT
    @store_options
    def doctor(output: str, **given: str | None) -> None:
        """Look for anything that lets a job run twice or not at all, and say what to do.

        `jobguard doctor` checks the store, clocks, beats and jobs. `celery -A proj jobguard
        doctor` also checks the settings, tasks and workers of that project. Each check passes, warns or
        fails. The exit code is 1 if a check fails.
        """
        seen = diagnosis(_findings(given, examine))
        if output == "json":
            print_json(seen)
        else:
            _print_findings(seen)
        sys.exit(1 if seen.worst == "fail" else 0)

    return doctor


def _findings(given: Mapping[str, str | None], examine: Examine) -> Iterable[Finding]:
    try:
        settings = read_settings(given)
        client = Client.from_settings(settings)
    except ConfigurationError as error:
        return [failed("settings", str(error), "correct the setting")]
    waiting_for = f"Waiting for the store at {', '.join(client.urls)} …"
    notice = Timer(_SILENCE_S, click.echo, [waiting_for], {"err": True})
    notice.start()
    findings = []
    try:
        with client, only_reading():
            for finding in examine(client):
                # The first finding is about the store, so the wait for it is over.
                notice.cancel()
                findings.append(finding)
    finally:
        notice.cancel()
    is_silent = (findings[0].check, findings[0].status) == ("endpoints", "fail")
    if is_silent and (not_set := no_store_is_set(given, settings)):
        findings[0] = failed("endpoints", not_set, NAME_THE_STORE)
    return findings


def _print_findings(seen: Diagnosis) -> None:
    width = max(len(finding.check) for finding in seen.findings)
    for listed in seen.findings:
        click.echo(f"{listed.status}  {listed.check.ljust(width)}  {one_line(listed.text)}")
        if listed.fix:
            print_fix(listed.fix, indent=width + 8)
    fails, warnings = (
        sum(finding.status == status for finding in seen.findings) for status in ("fail", "warn")
    )
    click.echo(f"{len(seen.findings)} findings: {fails} failed, {warnings} warned.", err=True)


def _without_an_app(client: Client) -> Iterable[Finding]:
    uses_celery = True
    for finding in check_store(client):
        uses_celery &= finding not in (NO_BEAT_NEEDED, NO_JOBS)
        yield finding
    if not uses_celery:
        return
    yield warned(
        "app",
        "no Celery app was named, so its settings, tasks and workers were not checked",
        "celery -A proj jobguard doctor",
    )


doctor = doctor_command(_without_an_app)
