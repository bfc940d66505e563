"""What the judge lets pass, each with the words of the manual that allow it. A test looks them up.

Never add a sentence to the manual just to excuse a fault.
"""

from enum import Enum


class Excuse(Enum):
    OVERLAP = "Another run of the job was still running"
    ONE_WAITS = "only one run may wait"
    ALLOWED = 'With `"overlap": "allow"`, every run starts on time.'
    PAUSED = "A run that is due during the pause is *skipped*"
    HELD = "Afterwards, each job catches up according to its"
    NO_BEAT = "No beat was leading when the run was due"
    NO_STORE = "No scheduled run starts until the store is back."
    NO_WORKER = "By default, a run may wait for one *period*"
    DEADLINE = "Each waits for up to a day, or until its `start_deadline` or `expires`."
    STOPPED = "A person [stopped it]"
    RERUN = "A rerun starts from the beginning"
    MOVED_AHEAD = "If the new time is still in the future, the job runs at that time"
    NEW_JOB = "jobguard knows a job by its name, so this is a new job."
    OLD_TASK = "A run keeps the task, arguments and policies that it began with"
    RESTORED = "a *missed* run may in fact have taken place. The store has only lost its record."
    LOCKED = "If a call does not get its key in time, it is skipped"
    SKIPPED_SUBTASKS = "show *ran* only if every subtask has succeeded or was skipped"
    SILENT_SUBTASK = "while none of a run's subtasks starts or ends, before it"
    LOCK_NEEDS_STORE = "These tasks need the store."
    NO_SENDER = "A beat sends the alarms."
