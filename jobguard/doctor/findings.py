"""What a check of `jobguard doctor` finds, and how a check that cannot be made is reported."""

from collections.abc import Callable, Iterable, Iterator
from typing import Literal

import msgspec

from jobguard.errors import JobguardError
from jobguard.operate.error_codes import kind_of

Status = Literal["pass", "warn", "fail"]


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check. `check` is its stable name. `fix` says what to do, if anything."""

    check: str
    status: Status
    text: str
    fix: str = ""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """All findings, and the status of the worst."""

    worst: Status
    findings: list[Finding]


Check = Callable[[], Iterable[Finding]]


def diagnosis(findings: Iterable[Finding]) -> Diagnosis:
    listed = list(findings)
    seen = {finding.status for finding in listed}
    worst: Status = "fail" if "fail" in seen else "warn" if "warn" in seen else "pass"
    return Diagnosis(worst=worst, findings=listed)


def passed(check: str, text: str) -> Finding:
    return Finding(check=check, status="pass", text=text)


def warned(check: str, text: str, fix: str) -> Finding:
    return Finding(check=check, status="warn", text=text, fix=fix)


def failed(check: str, text: str, fix: str) -> Finding:
    return Finding(check=check, status="fail", text=text, fix=fix)


def run_check(check: str, look: Check) -> Iterator[Finding]:
    """Run the check `look`. If it raises a JobguardError, yield a failed finding with the name `check`."""
    try:
        yield from look()
    except JobguardError as error:
        fix = kind_of(error).next_step or "see the other findings"
        yield failed(check, f"cannot be checked: {error}", fix)
