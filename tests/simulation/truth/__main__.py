"""Compare `jobguard status` and the alarms with the work that was really done (`make sim ARGS=--truth`).

They must tell the truth, except where the manual says otherwise. For each history that breaks this law, this
program prints the command that replays it. With `--weeks N`, it scores the alarms of whole weeks instead.
"""

import os
import sys

from tests.simulation.fleet import standard_library

if any(each.startswith("--weeks") for each in sys.argv):
    os.execv(sys.executable, [sys.executable, "-m", "tests.simulation.truth.week", *sys.argv[1:]])
if os.environ.get("PYTHONHASHSEED") != "0":  # Celery iterates over sets of strings
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
standard_library.install()  # before Celery is imported

from tests.simulation.days.driver import Check  # noqa: E402
from tests.simulation.truth import plays  # noqa: E402
from tests.simulation.truth.bugs import BUGS  # noqa: E402
from tests.simulation.truth.exceptions import EXCEPTIONS  # noqa: E402
from tests.simulation.truth.history import Kind, draw  # noqa: E402
from tests.simulation.truth.scenes import SCENES  # noqa: E402

if __name__ == "__main__":
    Check(
        flag="--truth",
        description=__doc__,
        draw=draw,
        events=list(Kind),
        event_of=lambda history: history.event.kind,
        scenes=SCENES,
        bugs=BUGS,
        exceptions=[each.name for each in EXCEPTIONS],
        live=plays.live,
    ).main()
