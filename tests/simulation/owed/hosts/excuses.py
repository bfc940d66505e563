"""What the judge lets pass, each with the words of the manual that allow it. A test looks them up."""

from enum import Enum


class Excuse(Enum):
    TAKEN_OVER = "If the first process dies, one of them runs the job again after 15 seconds."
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
    CUT_OFF = "That also happens if it is cut off from the store"
    NO_SUCCESSOR = "The run stays unfinished, and is reported as *lost* after two minutes"
    UNDONE_SUCCESS = "The stop replaces the success"
    NEWER_RUN = "raises no alarm if the job is due again within an hour"
    ROUTINE = "the job has recovered from such failures before"
    EDITED = "during the deploy that sets it"
    OLD_CHECKPOINT = "A checkpoint lasts until the job's next run starts."
    ENDS_SOON = "It gets no verdict if the process that dropped it ends before it has recorded that."
    SAME_PERIOD = "a period that has had its run gets no second one"
    NEXT_LOOK = "Every five seconds, each process asks the store what has changed"
