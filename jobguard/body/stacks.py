"""Read the stack of a running body without disturbing it, and answer the operators who ask for it.

Requests and answers go through the store, because an operator may have no access to the broker.

Invariant: no local variable of the application is read, and no signal is sent.
"""

import linecache
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import dropwhile
from types import FrameType
from typing import NamedTuple

from jobguard.body.coroutines import with_awaits
from jobguard.errors import JobguardError, LeaseNotFound
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.masking import kept_text
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.records.operator import StackAnswer, StackFrame, StackRequest
from jobguard.system.threads import native_thread, write_log
from jobguard.watch import Watch

log = logging.getLogger("jobguard.stacks")

# A search may miss a greenlet that is suspended between the look at its frame and the look at the threads.
_TRIES = 5
# The thread pauses this long after an error of the store.
_AGAIN_S = 2.0
# A body that ends sooner than this is not watched for requests.
_SHORT_S = 2.0
_FRAMES_MAX = 100
_TEXT_MAX = 300


class Call(NamedTuple):
    file: str
    line: int
    function: str


# --- the stack of another thread ----------------------------------------------------------------------------


def current_greenlet() -> object:
    module = sys.modules.get("greenlet")
    return module and module.getcurrent()


def calls_from(first: FrameType | None, greenlet: object) -> list[Call]:
    """Return the calls from the frame `first` on, the most recent last. Empty if that call has returned.

    It runs in another thread of this process, where `current_greenlet` has returned `greenlet`.
    """
    for _ in range(_TRIES):
        # A greenlet has a frame only while it is suspended. Otherwise its thread has it.
        for frame in (getattr(greenlet, "gr_frame", None), *sys._current_frames().values()):
            frames = []
            while frame is not None:
                frames.append(frame)
                if frame is first:
                    return list(map(_call_in, with_awaits(frames[::-1])))
                frame = frame.f_back
    return []


def _call_in(frame: FrameType) -> Call:
    return Call(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)


# --- the requests of operators ------------------------------------------------------------------------------


StackOf = Callable[[str], list[Call] | None]
"""Returns the stack of the body whose claim has this nonce. None if another process has the claim."""


class StackRequests:
    """A thread that watches the store for requests, and answers those for the bodies that `stack_of` knows.

    It is a thread of the operating system, so it also answers while a body blocks all of gevent's greenlets.
    """

    def __init__(
        self, client: EtcdClient, stack_of: StackOf, log_of: Callable[[str], str | None] = lambda _: None
    ) -> None:
        self._client = client
        self._stack_of = stack_of
        self._log_of = log_of
        self._keys = Keys(client.namespace)
        self._stopped = threading.Event()
        self._watch: Watch | None = None

    def start(self, after_s: float = 0.0) -> None:
        native_thread(lambda: self._run(after_s), "jobguard-stack-requests", self.stop).start()

    def stop(self) -> None:
        self._stopped.set()
        if self._watch:
            self._watch.close()

    def _run(self, pause_s: float) -> None:
        while not self._stopped.wait(pause_s):
            pause_s = _AGAIN_S
            # The thread has connections of its own, because it cannot share them with greenlets. If the store
            # is unreachable, the owner of the lease logs that.
            with suppress(JobguardError), self._client.at(self._client.urls) as client:
                self._serve(client)

    def _serve(self, client: EtcdClient) -> None:
        prefix = self._keys.prefix("stack-requests")
        waiting = client.prefix(prefix)
        with Watch(client, prefix, start_revision=waiting.revision + 1) as self._watch:
            # `stop` may have been called before it could see the watch.
            if self._stopped.is_set():
                return
            for kv in waiting.kvs:
                self._answer(client, kv)
            for event in self._watch:
                if event.kv and event.kv.value:
                    self._answer(client, event.kv)

    def _answer(self, client: EtcdClient, request: KeyValue) -> None:
        asked = first_readable([request], StackRequest)
        if asked is None:
            return
        lines = None
        try:
            lines = self._log_of(asked.nonce)
            calls = self._stack_of(asked.nonce)
        except OSError as error:
            write_log(log.warning, "jobguard: the stack of a body could not be read: %s", error)
            calls = []
        if calls is not None:
            own = list(dropwhile(lambda call: call.file.startswith(_around_bodies()), calls)) or calls
            answer = StackAnswer(frames=tuple(map(_with_code, own[-_FRAMES_MAX:])), log=lines)
            key = self._keys.stack_answer(self._keys.parts(request.key)[-1])
            # If the lease is gone, the operator has stopped waiting.
            with suppress(LeaseNotFound):
                client.put(key, encode(answer), request.lease)


@contextmanager
def stack_on_request(client: EtcdClient, nonce: str, first: FrameType) -> Iterator[None]:
    """Answer requests for the calls from `first` on, during a `with` block. A short one costs no request."""
    greenlet = current_greenlet()
    requests = StackRequests(client, lambda asked: calls_from(first, greenlet) if asked == nonce else None)
    requests.start(after_s=_SHORT_S)
    try:
        yield
    finally:
        requests.stop()


def _with_code(call: Call) -> StackFrame:
    code = linecache.getline(call.file, call.line).strip()
    file, function, code = (kept_text(text, _TEXT_MAX) for text in (call.file, call.function, code))
    return StackFrame(file, call.line, function, code)


def _around_bodies() -> tuple[str, ...]:
    """Return the folders of the libraries that call a body. Their first calls say nothing about it."""
    files = (getattr(sys.modules.get(name), "__file__", None) for name in ("jobguard", "celery"))
    return tuple(os.path.dirname(file) + os.sep for file in files if file)
