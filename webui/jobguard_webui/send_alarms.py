"""Let this process send the alarms while no beat does."""

import atexit
from collections.abc import Iterable

from jobguard.alarms.sender import Sender

_EXIT_S = 5.0


def send_alarms(senders: Iterable[Sender]) -> None:
    """Start the senders. Call it in the process that serves, because threads do not survive a fork."""
    for sender in senders:
        sender.start()
        atexit.register(sender.close, _EXIT_S)
