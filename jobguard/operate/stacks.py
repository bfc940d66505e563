"""Ask the process that runs a body for its current Python stack, by a key that it watches in the store."""

import re
import secrets
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from jobguard import observe
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.runs.host_runs import OnceHolder, OnceJob, holder_key
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.operator import StackAnswer, StackFrame, StackRequest
from jobguard.runs.records.run import Active
from jobguard.runs.transaction_parts import see
from jobguard.watch import Watch

STACK_ANSWER_S = 5.0
_LEASE_S = 60.0

_NOT_RUNNING = "This run is not running now, so it has no stack."


class Stack(msgspec.Struct, frozen=True, kw_only=True):
    """Where a running body was at the time `at`, without local variables.

    `frames` has the most recent call last. If it is empty, `why_none` says why in a sentence. `log` has the
    body's last log lines so far, or is null if its worker does not record them.
    """

    at: datetime
    frames: list[StackFrame] = []
    why_none: str = ""
    log: str | None = None

    @property
    def own_frame(self) -> StackFrame:
        """The most recent call that is not in a library, if there is one."""
        own = [frame for frame in self.frames if not re.search(r"/lib(64)?/python[\d.]+t?/|^<", frame.file)]
        return (own or self.frames)[-1]

    @property
    def text(self) -> str:
        """The frames as Python prints them in a traceback."""
        return "\n".join(
            f'File "{frame.file}", line {frame.line}, in {frame.function}\n  {frame.code}'.rstrip()
            for frame in self.frames
        )


def stack(client: Client, run_id: str) -> Stack:
    """Return the stack of a run's body, within `STACK_ANSWER_S`. Raises NotFound for an unknown run."""
    run = observe.run(client, run_id)
    nonce, why_none = _whom_to_ask(client, run)
    answer = _ask(client, nonce) if nonce else None
    if answer and answer.frames:
        return Stack(at=datetime.now(UTC), frames=list(answer.frames), log=answer.log)
    if nonce and _whom_to_ask(client, run)[0] != nonce:
        why_none = _NOT_RUNNING
    elif answer:
        why_none = (
            f"The stack of {run.where} could not be read. The process may be frozen, or in C code that holds "
            f"the GIL. Try again, or use py-spy on that host."
        )
    elif nonce:
        why_none = (
            f"{run.where} did not answer within {STACK_ANSWER_S:g} s. The process may be dead, frozen, "
            f"cut off from the store, or in C code that holds the GIL."
        )
        if run.trigger == "host":
            why_none += " An async function never answers."
    return Stack(at=datetime.now(UTC), why_none=why_none, log=answer.log if answer else None)


def _whom_to_ask(client: Client, run: observe.Run) -> tuple[str, str]:
    """Return the nonce of the run's claim, or else a sentence that says why its process cannot be asked."""
    keys = Keys(client.namespace)
    if run.trigger == "host":
        holder = see(client.get(holder_key(keys, run.job)), OnceHolder)
        if holder is None or holder.record.nominal != run.nominal_time:
            return "", _NOT_RUNNING
        job = see(client.get(keys.once(run.job)), OnceJob)
        if job and job.record.started_by == "command":
            return "", f"This run is a command, so it has no Python stack. It is a child of {run.where}."
        return holder.record.nonce, ""
    claim = see(client.get(keys.active(run.occurrence)), Active)
    if claim is None:
        return "", _NOT_RUNNING
    return claim.record.nonce, ""


def _ask(client: Client, nonce: str) -> StackAnswer | None:
    keys = Keys(client.namespace)
    id = secrets.token_hex(8)
    lease = client.grant(_LEASE_S).id
    try:
        asked = client.put(keys.stack_request(id), encode(StackRequest(nonce=nonce)), lease)
        with Watch(client, keys.stack_answer(id), prefix=False, start_revision=asked.revision) as watch:
            batch = watch.poll(STACK_ANSWER_S)
    finally:
        # If the store does not answer, the lease expires by itself.
        with suppress(JobguardError):
            client.revoke(lease)
    answer = batch.events[0].kv if batch else None
    return decode(answer.value, StackAnswer) if answer else None
