"""Run each planned time of an APScheduler 3 job once, in any number of processes.

    scheduler.add_executor("jobguard")

jobguard does not depend on APScheduler, and only this package imports it.
"""

from jobguard.apscheduler.executor import OnceExecutor
from jobguard.apscheduler.in_loop import Interrupted

__all__ = ["Interrupted", "OnceExecutor"]
