"""A real SMTP server on loopback."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from email import message_from_bytes, policy
from typing import Any

from aiosmtpd.controller import Controller

from tests.harness.ports import free_ports


@dataclass
class Mailbox:
    port: int
    mails: list[Any] = field(default_factory=list)
    unknown: set[str] = field(default_factory=set)  # addresses that it rejects
    # It defers all mail for this long after the first try.
    greylists_s: float = 0.0
    deferred_at: list[float] = field(default_factory=list)

    @property
    def url(self) -> str:
        """The URL by which Apprise sends here."""
        return f"mailto://127.0.0.1:{self.port}?from=jobs@example.org&to=ops@example.org"

    @property
    def subjects(self) -> list[str]:
        return [str(each["Subject"]) for each in self.mails]

    async def handle_RCPT(self, server: object, session: object, envelope: Any, to: str, _: object) -> str:
        if to in self.unknown:
            return "550 No such user"
        now = time.monotonic()
        if now - min(self.deferred_at, default=now) < self.greylists_s:
            self.deferred_at.append(now)
            return "450 Greylisted, try again later"
        envelope.rcpt_tos.append(to)
        return "250 OK"

    async def handle_DATA(self, server: object, session: object, envelope: Any) -> str:
        self.mails.append(message_from_bytes(envelope.content, policy=policy.default))
        return "250 OK"


@contextmanager
def mailbox() -> Iterator[Mailbox]:
    found = Mailbox(*free_ports(1))
    server = Controller(
        found, hostname="127.0.0.1", port=found.port, server_hostname="localhost", ready_timeout=60
    )
    server.start()
    try:
        yield found
    finally:
        server.stop()
