"""Restart each process of the demonstration that the user kills, and say who leads and what is wrong."""

import time
from collections.abc import Iterator
from contextlib import suppress
from threading import Event, Thread

from kombu.exceptions import OperationalError

from jobguard import observe
from jobguard.client import Client
from jobguard.demo.leaders import who_leads
from jobguard.demo.processes import DemoSystem
from jobguard.demo.report import Say
from jobguard.demo.scenario import deliver_again
from jobguard.errors import JobguardError

# This is long enough for the user to see what happens without the process.
RESTART_AFTER_S = 10
_ROUND_S = 0.5
_STATUS_EVERY_S = 3.0


class Supervisor:
    """Looks after the processes until Ctrl-C. It also delivers one digest twice, to show the rejection."""

    def __init__(self, system: DemoSystem, client: Client, say: Say) -> None:
        self._system = system
        self._client = client
        self._say = say
        self._restart_at: dict[str, float] = {}
        self._status_at = 0.0
        self._last_status: list[str] = []
        self._last_leaders: str | None = None
        self._has_delivered_twice = False
        self._ended = Event()

    def run(self) -> None:
        # The user may have killed the store or the broker, and waiting for them must not delay a restart.
        Thread(target=self._comment, name="commentary", daemon=True).start()
        try:
            while True:
                self._restart_killed_processes()
                time.sleep(_ROUND_S)
        finally:
            self._ended.set()

    def _comment(self) -> None:
        while not self._ended.wait(_ROUND_S):
            with suppress(JobguardError):
                self._say_new_leaders()
            with suppress(JobguardError, OperationalError):
                # Until a digest runs, the beats and workers are still starting, so only a kill is news.
                if self._has_delivered_twice or self._restart_at:
                    self._say_new_status()
                else:
                    self._has_delivered_twice = bool(deliver_again(self._system, self._client))

    def _say_new_leaders(self) -> None:
        leaders = who_leads(self._system, self._client)
        if leaders and leaders != self._last_leaders:
            self._last_leaders = leaders
            self._say(leaders)

    def _restart_killed_processes(self) -> None:
        for name, process in self._system.processes.items():
            if process.runs():
                continue
            if name not in self._restart_at:
                # Its children may still hold its port.
                self._system.kill(name)
                self._restart_at[name] = time.monotonic() + RESTART_AFTER_S
                self._say(f"{name} was killed; its supervisor starts it again in {RESTART_AFTER_S} s")
                self._last_leaders = None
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
        if lines != self._last_status and not self._ended.is_set():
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
