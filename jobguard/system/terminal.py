"""Find out whether this process has a controlling terminal, whatever its stdin is."""

import os


def foreground_group() -> int | None:
    """Return the process group that gets the terminal's Ctrl-C, or None if there is no terminal."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.tcgetpgrp(terminal)
        finally:
            os.close(terminal)
    except OSError:
        return None
