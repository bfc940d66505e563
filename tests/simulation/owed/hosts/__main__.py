"""Deploy, edit and repeat a job that hosts start themselves, and compare with the work that was owed.

This is `make sim ARGS=--hosts`. judge.py has the rules. The job runs under APScheduler, or `client.once`
from a simulated cron. `jobguard run` shares the latter's code, except for its child processes.
"""

from tests.simulation.fleet import standard_library

standard_library.install()

from tests.simulation.days.driver import Check  # noqa: E402
from tests.simulation.owed.hosts import play  # noqa: E402
from tests.simulation.owed.hosts.bugs import BUGS, SCENES  # noqa: E402
from tests.simulation.owed.hosts.excuses import Excuse  # noqa: E402
from tests.simulation.owed.hosts.script import STARTERS, Script, draw  # noqa: E402

if __name__ == "__main__":
    standard_library.install_datetime("apscheduler")
    Check(
        flag="--hosts",
        description=__doc__,
        draw=draw,
        events=STARTERS,
        event_of=lambda script: script.starter,
        scenes=SCENES,
        bugs=BUGS,
        exceptions=[each.name for each in Excuse],
        live=play.live,
        parse=Script.parse,
        simpler=Script.simpler,
    ).main()
