"""Collect the messages that a node is to send, and decide which of them must wait for its disk.

Invariant: a vote, an acknowledgement, or any other promise is sent only once the sender's term is durable.
"""

from jobguard_store.raft.messages import AppendReply, HardState, Message


class Outbox:
    def __init__(self, hard_state: HardState) -> None:
        self._durable = self._handed = hard_state
        self._at_once: list[Message] = []
        self._after_persist: list[Message] = []

    def has_work(self, term: int, voted_for: int | None) -> bool:
        return bool(self._at_once or self._after_persist) or self._is_new(term, voted_for)

    def _is_new(self, term: int, voted_for: int | None) -> bool:
        return term != self._handed.term or voted_for != self._handed.voted_for

    def take_hard_state(self, term: int, voted_for: int | None) -> HardState | None:
        """Return the hard state for the next `Ready`, or None if it has not changed."""
        if not self._is_new(term, voted_for):
            return None
        self._handed = HardState(term, voted_for)
        return self._handed

    def persisted(self, hard_state: HardState) -> None:
        self._durable = hard_state

    def send(self, message: Message, *, term: int | None = None) -> None:
        """Send a message as soon as this node's term is durable.

        If a crash lost the term, the node could contradict the message later. Give this node's `term` if the
        message carries another one, as a granted pre-vote does.
        """
        ours = message.term if term is None else term
        (self._at_once if ours == self._durable.term else self._after_persist).append(message)

    def send_at_once(self, message: Message) -> None:
        """Send a message that promises nothing, so it need not wait for the disk."""
        self._at_once.append(message)

    def send_after_persist(self, message: Message) -> None:
        self._after_persist.append(message)

    def acknowledge(self, reply: AppendReply) -> None:
        """Send an acknowledgement as soon as the entries that it is about are durable."""
        last = self._after_persist[-1] if self._after_persist else None
        if isinstance(last, AppendReply) and last.to == reply.to and last.match <= reply.match:
            # The new acknowledgement includes the last one.
            self._after_persist.pop()
        self._after_persist.append(reply)

    def forget_promises(self) -> None:
        """Drop unsent votes and acknowledgements, because this node enters a new term.

        An acknowledgement may even be about entries that are replaced before they are written.
        """
        self._after_persist.clear()

    def take(self) -> tuple[tuple[Message, ...], tuple[Message, ...]]:
        taken = tuple(self._at_once), tuple(self._after_persist)
        self._at_once.clear()
        self._after_persist.clear()
        return taken
