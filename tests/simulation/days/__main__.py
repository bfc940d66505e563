"""Play ordinary days with plain Celery and with jobguard, and compare them (`make sim ARGS=--days`).

Nothing may be worse with jobguard, except what the manual's table names. For each day that breaks this law,
this program prints the command that replays it.
"""

import os
import sys

from tests.simulation.fleet import standard_library

if os.environ.get("PYTHONHASHSEED") != "0":  # Celery iterates over sets of strings
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
standard_library.install()  # before Celery is imported

from tests.simulation.days import plays  # noqa: E402
from tests.simulation.days.bugs import BUGS  # noqa: E402
from tests.simulation.days.day import Kind, draw  # noqa: E402
from tests.simulation.days.driver import Check  # noqa: E402
from tests.simulation.days.scenes import SCENES  # noqa: E402
from tests.simulation.days.table import TABLE  # noqa: E402

if __name__ == "__main__":
    Check(
        flag="--days",
        description=__doc__,
        draw=draw,
        events=list(Kind),
        event_of=lambda day: day.event.kind,
        scenes=SCENES,
        bugs=BUGS,
        exceptions=[row.name for row in TABLE],
        live=plays.live,
    ).main()
