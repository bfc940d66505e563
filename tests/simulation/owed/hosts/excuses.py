"""What the judge lets pass, each with the words of the manual that allow it. A test looks them up."""

from enum import Enum


class Excuse(Enum):
    TAKEN_OVER = "If the first process dies, a standby runs the job again after 15 seconds."
    NO_STANDBY = "The run is then *lost* if its host dies"
    UNSAVED = "`checkpoint` raises `LockLost` if another worker may have taken over the run."
    NO_PROCESS = "so no process starts the digest"
    NO_STORE = "The store is down when the job is due"
    OVERLAP = "a run is *skipped* while the previous one is running"
    PAUSED = "A run that is due during the pause is *skipped*"
    STOPPED = "A person [stopped it]"
    RESTORED = "All locks are lost."
    IN_DOUBT = "The store has only lost its record."
    REMOVED = "run `jobguard schedules remove` with the old name"
    CUT_OFF = "A standby also takes over if the first process is cut off from the store"
    NO_SUCCESSOR = "The run stays unfinished, and is reported as *lost* after two minutes"
    UNDONE_SUCCESS = "The stop replaces the success"
    NEWER_RUN = "If a job is due again within an hour, you get no alarm for a run that is missed"
    ROUTINE = "the job has recovered from such failures before"
    EDITED = "the job is due during that deployment"
    OLD_CHECKPOINT = "A checkpoint lasts until the job's next run starts."
    ENDS_SOON = "Recording it takes about a minute, so the restarted process must stay up that long."
    SAME_PERIOD = "Adding a `start_date` later causes no extra run."
    NEXT_LOOK = "Every five seconds, each process polls the store for changes"
