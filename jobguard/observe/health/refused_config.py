"""Say which programs ignore the live configuration, because a stored value does not fit their type.

An operator sets `app/version` to 2.10, which is a number. Programs that expect a text keep their last good
values, and report that in the store for as long as it lasts.
"""

import shlex
from collections.abc import Iterable, Iterator
from itertools import groupby

from jobguard.observe.health.concern import Concern, system_concern
from jobguard.observe.problems import Kind
from jobguard.observe.wording import named
from jobguard.runs.records.operator import RefusedConfig


def refused_config(reports: Iterable[RefusedConfig]) -> Iterator[Concern]:
    """Yield one concern for each prefix, with the reason of its oldest report."""
    in_order = sorted(reports, key=lambda report: (report.prefix, report.since))
    for prefix, group in groupby(in_order, key=lambda report: report.prefix):
        of_prefix = list(group)
        first = of_prefix[0]
        yield system_concern(
            Kind.REFUSED_CONFIG,
            prefix,
            since=first.since,
            prefix=prefix,
            quoted=shlex.quote(prefix),
            programs=named({f"{report.host} pid {report.pid}" for report in of_prefix}),
            type=first.type,
            why=first.why.rstrip("."),
        )
