"""What happens to a run in trouble. Each scenario is played on Redis, on RabbitMQ and in the simulation.

A scenario holds a run at one moment of its life, lets something happen there, and says how the run must end:
its verdict, how often a body began, how often a worker received a message of the run, and what `get()` gave
its caller. An empty text means that `get()` would still wait.
"""

from tests.celery.scenarios.app import BODY, CARELESS, CLAIMED, PLANNED, RECEIVED, RECORDED, SENT
from tests.celery.scenarios.steps import (
    Ending,
    Scenario,
    claim_ends,
    cut_the_worker_off_from_the_store,
    deliver_it_again,
    kill_its_process,
    kill_the_beat,
    kill_the_process_of_its_next_delivery_too,
    kill_the_worker,
    let_go,
    loss_is_noted,
    next_beat_leads,
    next_run_is_due,
    outcome_is_left_to_its_worker,
    reconnect_the_worker,
    release_it,
    resume_the_beat,
    resume_the_worker,
    revoke_it,
    start_another_run,
    start_another_worker,
    stop_the_worker,
    suspend_the_beat,
    suspend_the_worker,
    wait_a_minute,
    wait_for_its_answer,
    wait_for_its_end,
)

RERUN = {"on_lost": {"rerun": 1}}
LATE = "work, acknowledged late"

ALONE = (
    Scenario("nothing happens", Ending("ran", 1, 1, "done")),
    Scenario("its body fails", Ending("failed", 1, 1, "ValueError"), "fail"),
    # covers("C2", "P13")
    Scenario("it asks for two retries", Ending("ran", 3, 3, "done"), "retry twice"),
    Scenario(
        "its retry has headers of its own", Ending("ran", 2, 2, "done"), "retry with headers of its own"
    ),
    Scenario("its retries have other arguments", Ending("ran", 3, 3, "page 2"), "turn two pages"),
    Scenario("it asks for a retry, and then fails", Ending("ran", 2, 2, "done"), "ask for a retry, and fail"),
    Scenario(
        "it asks for a retry, swallows Retry, and returns",
        Ending("ran", 2, 2, "done"),
        "ask for a retry, and return",
    ),
    # covers("T12", "C12")
    Scenario("another task replaces it", Ending("ran", 2, 2, "done"), "be replaced"),
    Scenario("it rejects its first delivery", Ending("ran", 2, 2, "done"), "reject the first delivery"),
    Scenario(  # covers("T15")
        "it exceeds its time limit",
        Ending("failed", 1, 1, "TimeLimitExceeded"),
        "exceed a time limit",
    ),
    Scenario(  # covers("T20")
        "it exceeds its soft time limit",
        Ending("failed", 1, 1, "SoftTimeLimitExceeded"),
        "exceed a soft time limit",
    ),
    Scenario(  # covers("T14", "P2")
        "its message comes four times",
        Ending("ran", 1, 4, "done"),
        held=BODY,
        steps=(deliver_it_again, deliver_it_again, deliver_it_again, let_go),
    ),
    Scenario(
        "its message comes again after its end",
        Ending("ran", 1, 2, "done"),
        held=BODY,
        steps=(let_go, wait_for_its_answer, deliver_it_again),
    ),
    Scenario(  # covers("X3")
        "its process is killed before the claim",
        Ending("ran", 1, 2, "done"),
        held=RECEIVED,
        steps=(kill_its_process,),
    ),
    Scenario(
        "its process is killed before the claim, and had not acknowledged the message",
        Ending("ran", 1, 2, "done"),
        LATE,
        held=RECEIVED,
        steps=(kill_its_process,),
    ),
    Scenario(
        "its process is killed before the claim, and the next one, too",
        Ending("ran", 1, 3, "done"),
        held=RECEIVED,
        steps=(kill_the_process_of_its_next_delivery_too,),
    ),
    Scenario(  # covers("X4")
        "its process is killed between claim and body",
        Ending("ran", 1, 2, "done"),
        held=CLAIMED,
        steps=(kill_its_process,),
    ),
    Scenario(
        "its process is killed in the body",
        Ending("lost", 1, 1, "WorkerLostError"),
        held=BODY,
        steps=(kill_its_process,),
    ),
    Scenario(  # covers("X5", "on_lost")
        "its process is killed in the body, and it may run again",
        Ending("ran", 2, 2, "WorkerLostError"),
        held=BODY,
        steps=(kill_its_process,),
        policy=RERUN,
    ),
    Scenario(
        "its process is killed in the body, and copies of the message come before and after",
        Ending("lost", 1, 3, "WorkerLostError"),
        LATE,
        held=BODY,
        steps=(deliver_it_again, kill_its_process, wait_for_its_answer, deliver_it_again),
    ),
    Scenario(  # covers("T13", "P9")
        "its process is killed in the body, and Celery gives the message back",
        Ending("lost", 1, 2, "TaskRevokedError"),
        "work, acknowledged late, and rejected if lost",
        held=BODY,
        steps=(kill_its_process,),
    ),
    Scenario(
        "its process is killed in the body, and Celery would send a retry",
        Ending("lost", 1, 1, "WorkerLostError"),
        "work, and retry if lost",
        held=BODY,
        steps=(kill_its_process,),
    ),
    Scenario(  # covers("C4", "X7")
        "its process is killed before Celery has the result",
        Ending("ran", 1, 2, "done"),
        held=RECORDED,
        steps=(kill_its_process,),
    ),
    Scenario(
        "its process is killed before Celery has the result, and had not acknowledged the message",
        Ending("ran", 1, 2, "done"),
        LATE,
        held=RECORDED,
        steps=(kill_its_process,),
    ),
    Scenario(
        "it is revoked in its body",
        Ending("failed", 1, 1, "TaskRevokedError"),
        held=BODY,
        steps=(revoke_it,),
    ),
    Scenario(  # covers("P8")
        "an operator releases it",
        Ending("released", 1, 1, "LockLost"),
        held=BODY,
        steps=(release_it,),
    ),
    Scenario(  # covers("C5", "overlap", "P10")
        "the run before it is still at work",
        Ending("skipped", 0, 1, "TaskRevokedError"),
        held=BODY,
        steps=(start_another_run, wait_for_its_end, let_go),
    ),
    Scenario(
        "the run before it is still at work, and it may wait",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(start_another_run, let_go),
        policy={"overlap": "queue-one"},
    ),
    Scenario(
        "the run before it is still at work, and both may run",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(start_another_run, wait_for_its_end, let_go),
        policy={"overlap": "allow"},
    ),
    Scenario(  # covers("start_deadline")
        "no worker starts it in time",
        Ending("late", 0, 0, "TaskRevokedError"),
        options={"queue": "nobody's"},
        policy={"start_deadline": 1},
    ),
)
"""These disturb no other run, so that one worker is enough for them."""

# Until the loss is noted, a redelivered message is dropped as a second one.
KILL_THE_WORKER = (kill_the_worker, loss_is_noted, start_another_worker)
# Without a rerun, the verdict would wait for minutes, in case the worker is only cut off.
KILL_IT_BEFORE_THE_NEXT_RUN = (kill_the_worker, next_run_is_due, loss_is_noted, start_another_worker)
WORKER_IS_KILLED = (
    Scenario(
        "the worker is killed before the claim",
        Ending("ran", 1, 2, "done"),
        held=RECEIVED,
        steps=KILL_THE_WORKER,
    ),
    Scenario(
        "the worker is killed before the claim, and had not acknowledged the message",
        Ending("ran", 1, 2, "done"),
        LATE,
        held=RECEIVED,
        steps=KILL_THE_WORKER,
    ),
    Scenario(  # covers("X5", "P1")
        "the worker is killed in the body",
        Ending("lost", 1, 1, "TaskRevokedError"),
        held=BODY,
        steps=KILL_IT_BEFORE_THE_NEXT_RUN,
    ),
    Scenario(
        "the worker is killed in the body, and had not acknowledged the message",
        Ending("lost", 1, 1, "TaskRevokedError"),
        LATE,
        held=BODY,
        steps=KILL_IT_BEFORE_THE_NEXT_RUN,
        on_rabbitmq={"deliveries": 2},
    ),
    Scenario(
        "the worker is killed in the body, and it may run again",
        Ending("ran", 2, 2, "TaskRevokedError"),
        held=BODY,
        steps=KILL_THE_WORKER,
        policy=RERUN,
    ),
    Scenario(
        "the worker is killed before Celery has the result, and had not acknowledged the message",
        Ending("ran", 1, 1, ""),
        LATE,
        held=RECORDED,
        steps=KILL_THE_WORKER,
        on_rabbitmq={"deliveries": 2, "answer": "done"},
    ),
)
WORKER_STOPS = (
    Scenario(
        "the worker is told to stop",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(stop_the_worker, let_go),
    ),
)
WORKER_HANGS = (
    Scenario(
        "the worker's main process hangs for longer than its lease, and a rerun may follow",
        Ending("ran", 2, 2, "LockLost"),
        policy=RERUN,
        held=BODY,
        steps=(suspend_the_worker, claim_ends, resume_the_worker),
    ),
)
STORE_IS_AWAY = (  # the beat stands still, so that it does not decide before the worker can report
    Scenario(
        "the worker is cut off from the store for longer than its lease, and a rerun may follow",
        Ending("ran", 2, 2, "LockLost"),
        policy=RERUN,
        held=BODY,
        steps=(
            cut_the_worker_off_from_the_store,
            suspend_the_beat,
            claim_ends,
            reconnect_the_worker,
            resume_the_beat,
        ),
    ),
    Scenario(
        CARELESS,  # covers("on_suspect")
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(
            cut_the_worker_off_from_the_store,
            suspend_the_beat,
            claim_ends,
            let_go,
            reconnect_the_worker,
            wait_for_its_end,
            resume_the_beat,
        ),
    ),
)
STORE_IS_AWAY_FOR_A_MOMENT = (
    Scenario(
        "the body ends while the worker is cut off from the store",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(
            cut_the_worker_off_from_the_store,
            let_go,
            outcome_is_left_to_its_worker,
            reconnect_the_worker,
        ),
    ),
    Scenario(  # covers("X6")
        "the body ends while the worker is cut off from the store, and its process is killed",
        Ending("ran", 1, 2, "done"),
        held=BODY,
        steps=(
            cut_the_worker_off_from_the_store,
            let_go,
            outcome_is_left_to_its_worker,
            kill_its_process,
            reconnect_the_worker,
        ),
    ),
)
BEAT_IS_KILLED = (
    Scenario(  # covers("X1")
        "the beat is killed before it sends the message",
        Ending("ran", 1, 1, "done"),
        held=PLANNED,
        steps=(kill_the_beat,),
    ),
)
BEAT_IS_KILLED_LATER = (
    Scenario(  # covers("X2")
        "the beat is killed before it notes that it has sent the message",
        Ending("ran", 1, 1, "done"),
        held=SENT,
        steps=(kill_the_beat, next_beat_leads),
    ),
)

GROUPS = {
    30: (ALONE, STORE_IS_AWAY_FOR_A_MOMENT, WORKER_HANGS, STORE_IS_AWAY, WORKER_STOPS),
    10: (WORKER_IS_KILLED, BEAT_IS_KILLED, BEAT_IS_KILLED_LATER),
}
"""The scenarios that are played together, by the TTL of their leases in seconds.

Leases are short only where their holder is killed, because a busy host may lose short ones. It may also miss
a stopped body's time to report, which is 15% of the TTL. The watchdog then kills its process.
"""

TAKES_LONG = (
    Scenario(
        "its process hangs before the claim, and is killed when the run has ended",
        Ending("ran", 1, 2, "done"),
        held=RECEIVED,
        steps=(wait_a_minute, wait_for_its_answer, kill_its_process),
    ),
)
SPARED = (
    Scenario(  # the worker compares its claims just as it is back, and still on its old lease
        "the worker is cut off from the store for longer than its lease, and no rerun can follow",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(cut_the_worker_off_from_the_store, claim_ends, reconnect_the_worker, wait_a_minute, let_go),
    ),
)
NO_RUN_IS_DUE = (
    Scenario(
        "the worker's main process hangs for longer than its lease, and no other run is due",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(suspend_the_worker, claim_ends, resume_the_worker, wait_a_minute, let_go),
    ),
)
STOPS_WITHOUT_STORE = (
    Scenario(
        "the worker is told to stop, and is cut off from the store for longer than its lease",
        Ending("ran", 1, 1, "done"),
        held=BODY,
        steps=(
            cut_the_worker_off_from_the_store,
            stop_the_worker,
            wait_a_minute,
            reconnect_the_worker,
            let_go,
        ),
    ),
)
SIMULATED = {30: (*GROUPS[30], TAKES_LONG), 10: (*GROUPS[10], SPARED, NO_RUN_IS_DUE, STOPS_WITHOUT_STORE)}
"""The scenarios that are played in virtual time."""
