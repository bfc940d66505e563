"""Name the run on the task's span, if the application uses OpenTelemetry. jobguard never imports it."""

import sys

from jobguard.body.current import Run
from jobguard.runs.keys import stamp


def describe_span(run: Run) -> None:
    # Another thread may be in the middle of importing the module.
    if get_span := getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None):
        get_span().set_attributes(
            {
                "jobguard.job": run.job,
                "jobguard.planned_time": stamp(run.nominal_time),
                "jobguard.attempt": run.attempt,
            }
        )
