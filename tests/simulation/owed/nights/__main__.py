"""Play nights of jobs that follow each other, and compare their order with the work that was done.

This is `make sim ARGS=--nights`. judge.py has the rules.
"""

import os
import sys

from tests.simulation.fleet import standard_library

if os.environ.get("PYTHONHASHSEED") != "0":  # Celery iterates over sets of strings
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
standard_library.install()  # before Celery is imported

from tests.simulation.days.driver import Check  # noqa: E402
from tests.simulation.owed.nights import play  # noqa: E402
from tests.simulation.owed.nights.bugs import BUGS, SCENES  # noqa: E402
from tests.simulation.owed.nights.script import SHAPES, draw  # noqa: E402

if __name__ == "__main__":
    Check(
        flag="--nights",
        description=__doc__,
        draw=draw,
        events=list(SHAPES),
        event_of=lambda script: script.shape,
        scenes=SCENES,
        bugs=BUGS,
        exceptions=[],
        live=play.live,
    ).main()
