"""A task that returns how many bytecode instructions its process has executed since its last call."""

import sys
from itertools import count

from celery import shared_task

TASK = "benchmark.counted"
_TOOL = sys.monitoring.PROFILER_ID
_instructions = count()
_last = 0


@shared_task(name=TASK)  # type: ignore[untyped-decorator]
def counted() -> int:
    global _last
    if sys.monitoring.get_tool(_TOOL) is None:
        event = sys.monitoring.events.INSTRUCTION
        sys.monitoring.use_tool_id(_TOOL, TASK)
        sys.monitoring.register_callback(_TOOL, event, lambda *_: next(_instructions))
        sys.monitoring.set_events(_TOOL, event)
    before, _last = _last, next(_instructions)
    return _last - before
