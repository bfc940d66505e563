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
    CUT_OFF = "spends 15 seconds holding the GIL or cut off from the store"
    NO_SUCCESSOR = "The run stays unfinished, and is reported as *lost* after two minutes"
    NEWER_RUN = "raises no alarm if the job is due again within an hour"
    ROUTINE = "the job has recovered from such failures before"
    EDITED = "misses runs of its old trigger while you change it"
    OLD_CHECKPOINT = "A checkpoint lasts until the job's next run starts."
    ENDS_SOON = "about a minute after the restart, if the process is still running"
    SAME_PERIOD = "Adding a `start_date` to an existing job causes no extra run."
    NEXT_LOOK = "Each process polls the store every five seconds"
