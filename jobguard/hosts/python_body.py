"""Run Python code as a try of a hosts' job, and record how it ends.

    with Body(turn):
        send_digest()

Inside the block, `jobguard.current()` is the run. If the code returns, the run has succeeded. If it raises,
the run has failed, unless the exception only says that this process leaves the run to another one.
"""

import hashlib
import os
import sys
from contextlib import ExitStack
from functools import partial
from threading import Event
from types import FrameType

from jobguard.body.current import HandedOver
from jobguard.body.stacks import stack_on_request
from jobguard.errors import JobguardError
from jobguard.hosts.start import Turn, log
from jobguard.inputs.masking import error_text
from jobguard.inputs.tracebacks import described
from jobguard.locking.blocks import in_own_thread
from jobguard.session import renew_when_lost
from jobguard.system.exits import is_from_signal_handler, note_signals


class Body:
    """A `with` block around the Python code of a try. It makes the run current, and records its end.

    - `first` is the frame from which operators can read the stack.
    - `retries` says that the caller makes another try after a failure. The failure is then logged, not
      raised.
    - `resumes` says the same, but only for a failure after a checkpoint has found the claim lost.
    - `interruptions` are exceptions that leave the run without a verdict, as HandedOver always does.
    """

    def __init__(
        self,
        turn: Turn,
        first: FrameType | None = None,
        *,
        retries: bool = False,
        resumes: bool = False,
        interruptions: tuple[type[BaseException], ...] = (),
    ) -> None:
        self._turn = turn
        self._start = turn._start
        self._first = first
        self._retries = retries
        self._resumes = resumes
        self._interruptions = interruptions
        self._context = ExitStack()
        self._ended = Event()

    def __enter__(self) -> Turn:
        self._context.enter_context(self._turn.as_current())
        note_signals()
        renew_when_lost(self._turn.session, True)
        self._context.callback(renew_when_lost, self._turn.session, False)
        self._turn.session.on_lost(partial(self._turn._keep_claim, self._ended))
        if self._first:
            nonce = self._turn._me.holder.nonce
            self._context.enter_context(stack_on_request(self._start.client, nonce, self._first))
        return self._turn

    def __exit__(self, _kind: object, failure: BaseException | None, *_: object) -> bool:
        self._context.close()
        try:
            return self._record(failure)
        finally:
            self._ended.set()

    def _record(self, failure: BaseException | None) -> bool:
        if failure is None or is_clean_exit(failure):
            return self._turn.finish()
        if isinstance(failure, (HandedOver, *self._interruptions)):
            if self._start.attended and isinstance(failure, HandedOver):
                self._start._hand_over(self._turn._me)
            self._turn.lose()
            return False
        caller_tries_again = self._retries or (self._resumes and self._turn.progress.is_interrupted)
        stays = caller_tries_again and isinstance(failure, Exception)
        final = isinstance(failure, KeyboardInterrupt)
        _, self._turn._failed_in = described(failure, self._start.task)
        try:
            if self._turn.finish(error=error_text(failure), stays=stays, final=final) and stays:
                log.error("%s failed; trying again", self._start.name, exc_info=failure)
                return True
        except JobguardError as error:
            log.warning("%s: its outcome was not recorded: %s", self._start.name, error)
        return False

    async def __aenter__(self) -> Turn:
        return self.__enter__()

    async def __aexit__(self, kind: object, failure: BaseException | None, *_: object) -> bool:
        # Close it here, because the other thread has its own context variables.
        self._context.close()
        return await in_own_thread(partial(self.__exit__, kind, failure))


def is_clean_exit(failure: BaseException) -> bool:
    """Whether a body has called `sys.exit(0)` itself. If a signal handler has, the work was cut short."""
    is_zero = isinstance(failure, SystemExit) and failure.code in (None, 0)
    return is_zero and not is_from_signal_handler(failure)


def work_digest(module: str, arguments: list[object]) -> str:
    """Return a digest that tells calls of one function apart. It is short, so it gives no argument away."""
    script = getattr(sys.modules.get(module), "__file__", "") if module == "__main__" else ""
    return hashlib.sha256(ascii([os.path.basename(script), arguments]).encode()).hexdigest()[:6]
