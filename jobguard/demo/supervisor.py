"""Restart each process of the demonstration that the user kills, and say when the jobs have recovered."""

import time
from collections.abc import Iterator
from contextlib import suppress

from kombu.exceptions import OperationalError

from jobguard import observe
from jobguard.client import Client
from jobguard.demo.processes import DemoSystem
from jobguard.demo.report import Say
from jobguard.demo.scenario import deliver_again
from jobguard.errors import JobguardError

# This is long enough for the user to see what happens without the process.
RESTART_AFTER_S = 10
_ROUND_S, _STATUS_EVERY_S = 0.5, 3.0


class Supervisor:
    """Looks after the processes until Ctrl-C. It also delivers one digest twice, to show the rejection."""

    def __init__(self, system: DemoSystem, client: Client, say: Say) -> None:
        self._system = system
        self._client = client
        self._say = say
        self._restart_at: dict[str, float] = {}
        self._status_at = 0.0
        self._last_status: list[str] = []

    def run(self) -> None:
        has_delivered_twice = False
        while True:
            self._restart_killed_processes()
            # The user may have killed the store or the broker, and waiting for them would delay a restart.
            if not self._restart_at:
                with suppress(JobguardError, OperationalError):
                    has_delivered_twice = has_delivered_twice or bool(
                        deliver_again(self._system, self._client)
                    )
                    # Until a digest runs, the beats and workers are still starting.
                    if has_delivered_twice:
                        self._say_new_status()
            time.sleep(_ROUND_S)

    def _restart_killed_processes(self) -> None:
        for name, process in self._system.processes.items():
            if process.runs():
                continue
            if name not in self._restart_at:
                # Its children may still hold its port.
                self._system.kill(name)
                self._restart_at[name] = time.monotonic() + RESTART_AFTER_S
                self._say(f"{name} was killed; its supervisor starts it again in {RESTART_AFTER_S} s")
            elif time.monotonic() >= self._restart_at[name]:
                del self._restart_at[name]
                self._system.launch(name)
                self._last_status = []
                self._say(f"{name} is started again, with pid {process.pid}")

    def _say_new_status(self) -> None:
        if time.monotonic() < self._status_at:
            return
        self._status_at = time.monotonic() + _STATUS_EVERY_S
        lines = list(status_lines(observe.status(self._client), self._system.web_url))
        if lines != self._last_status:
            self._last_status = lines
            for line in lines:
                self._say(line)


def status_lines(status: observe.Status, web_url: str) -> Iterator[str]:
    """Yield the overall health, and the button for each problem that does not soon end by itself."""
    yield f"STATUS: {status.summary}"
    for concern in status.attention:
        if concern.is_good_news:
            yield f"        {concern.text}"
        elif concern.can_be_closed:
            page = f"{web_url}/problems/{concern.cause}"
            yield f"        To end the problem of {concern.subject} now, press 'Close the problem' at {page}"
        elif not concern.needs_attention:
            yield f"        Only advice: {concern.headline}."
