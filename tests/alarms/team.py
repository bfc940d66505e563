"""A team that reads its chat, while the test lets runs end."""

import time
from datetime import UTC, datetime, timedelta
from typing import Any

from jobguard import observe
from jobguard.alarms.sender import Sender
from jobguard.runs.records.run import Done, Verdict
from tests.alarms.desk import Desk, chat_texts, chat_url, titles, work
from tests.harness.receiver import Receiver
from tests.harness.sample_records import ended
from tests.runs.summary.verdicts import FAILED, RAN

ERRORS = {"x": "timed out", "y": "no such column"}


class Team:
    """Lets runs end now, and reads the chat."""

    def __init__(self, desk: Desk, service: Receiver, **settings: Any) -> None:
        self.desk, self.service, self._read = desk, service, 0
        self._ended = datetime.now(UTC)
        self.sender: Sender = desk.sender(**{"notify": (chat_url(service),)} | settings)
        work(self.sender)

    def end(self, job: str, verdict: Verdict = RAN, due_s_ago: float = 0, **fields: Any) -> Done:
        now = self._next_millisecond()
        due = (now - timedelta(seconds=due_s_ago)).replace(microsecond=now.microsecond // 1000 * 1000)
        fields = {"nominal": due, "finished": now, "error": "timed out" * (verdict is FAILED)} | fields
        done = Done.new(job=job, verdict=verdict, nonce="n", task="t", n=1, **fields)
        ended(self.desk.client, done)
        return done

    def _next_millisecond(self) -> datetime:
        """A run is named by the millisecond at which it was due, so two runs must not share one."""
        time.sleep(max((self._ended - datetime.now(UTC)).total_seconds() + 0.001, 0))
        self._ended = datetime.now(UTC)
        return self._ended

    def play(self, job: str, runs: str) -> list[str]:
        for each in runs:
            self.end(job, RAN if each == "." else FAILED, error=ERRORS.get(each, ""))
            work(self.sender)
        return self.news()

    def news(self) -> list[str]:
        work(self.sender)
        found, self._read = titles(self.service)[self._read :], len(self.service.requests)
        return found

    def next_morning(self) -> list[str]:
        self.desk.next_morning()
        return self.news()

    @property
    def last(self) -> str:
        return chat_texts(self.service)[-1]

    def status(self) -> tuple[str, list[str]]:
        found = observe.status(self.desk.client)
        return found.state, [each.kind for each in found.attention if each.kind not in ("alone", "no worker")]
