"""Run each planned time of an APScheduler 3 job once, in any number of processes.

    scheduler.add_executor("jobguard")

jobguard does not depend on APScheduler, and only this package imports it.
"""

try:
    from jobguard.apscheduler.executor import Interrupted, OnceExecutor
except ImportError as error:
    raise ImportError('jobguard needs APScheduler 3 for its executor: pip install "apscheduler<4"') from error

__all__ = ["Interrupted", "OnceExecutor"]
