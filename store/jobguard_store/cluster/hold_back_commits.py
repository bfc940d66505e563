"""Post messages to peers, but hold back each Commit for a moment, because the next append may replace it.

A Commit tells a follower a newer commit index. Under load the next append comes within a millisecond and
carries that index anyway. A Commit for each write would wake every follower once more, which is a tenth of
the whole cost of a single client's put. The next heartbeat repeats the index too. So holding back a Commit
can delay a follower, but never harm it.

Invariant: only a Commit is held back, and never from a peer that is known to wait for it.
"""

import asyncio

from jobguard_store.cluster.messages import AskReply, PeerMessage
from jobguard_store.cluster.transport import Transport
from jobguard_store.raft.messages import AppendEntries, Commit, Heartbeat

HOLD_S = 0.002


class Outgoing:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        # By peer, these hold the Commit that is held back, and the commit index that the peer waits for.
        self._held: dict[int, Commit] = {}
        self._awaited: dict[int, int] = {}
        self._timer_runs = False

    def awaited(self, peer: int, index: int) -> None:
        """Notify `peer` at once when entry `index` is committed, because one of its clients waits for it."""
        self._awaited[peer] = index

    def post(self, message: PeerMessage) -> bool:
        match message:
            case Commit():
                return self._post_or_hold(message)
            case AppendEntries():
                # The append carries the commit index too.
                self._held.pop(message.to, None)
            case Heartbeat():
                return self._post_and_time(message)
            case AskReply() if held := self._held.pop(message.to, None):
                # The peer cannot use the reply until it knows that the reply's index is committed.
                self._transport.post(held)
        return self._transport.post(message)

    def _post_and_time(self, heartbeat: Heartbeat) -> bool:
        posted = self._transport.post(heartbeat)
        if posted:
            self._transport.traffic[heartbeat.to].asked(heartbeat.context)
        return posted

    def _post_or_hold(self, commit: Commit) -> bool:
        index = self._awaited.get(commit.to)
        if index is not None:
            if commit.commit >= index:
                del self._awaited[commit.to]
            return self._transport.post(commit)
        self._held[commit.to] = commit
        if not self._timer_runs:
            self._timer_runs = True
            self._loop.call_later(HOLD_S, self._release)
        return True

    def _release(self) -> None:
        self._timer_runs = False
        for commit in self._held.values():
            self._transport.post(commit)
        self._held.clear()
        self._transport.flush()
