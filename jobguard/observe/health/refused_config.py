"""Say which programs do not use the stored values of the live configuration.

An operator sets `app/version` to 2.10, which is a number. Programs that expect a text keep their last good
values, and say so in their reports. So do those whose callback has failed, or whose store has been emptied.
"""

import shlex
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.problems import Kind
from jobguard.observe.wording import named
from jobguard.runs.records.config_readers import ReaderReport


def refused_config(reports: Sequence[ReaderReport]) -> Iterator[Concern]:
    """Yield a concern for each prefix with a failure, and for each with lost values."""
    in_order = sorted(reports, key=lambda report: (report.prefix, report.at))
    for _, group in groupby(in_order, key=lambda report: report.prefix):
        of_prefix = list(group)
        if failing := [report for report in of_prefix if report.failure]:
            yield _concern(Kind.REFUSED_CONFIG, failing, why=failing[0].failure.rstrip("."))
        if keeping := [report for report in of_prefix if report.kept]:
            keys = {key for report in keeping for key in report.kept}
            yield _concern(Kind.LOST_CONFIG, keeping, keys=named(keys))


def _concern(kind: Kind, reports: list[ReaderReport], **facts: Any) -> Concern:
    prefix = reports[0].prefix
    programs = named({f"{report.host} pid {report.pid}" for report in reports})
    return system_concern(
        kind,
        prefix,
        since=reports[0].at,
        prefix=prefix,
        quoted=shlex.quote(prefix),
        programs=programs,
        **facts,
    )
