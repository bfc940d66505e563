"""Each process with a false clock imports this at its start.

libfaketime 0.9.10 lets `time.sleep` fail, unless it moves the monotonic clock, too. No real clock does that.
"""

import select
import time

time.sleep = lambda seconds: select.select([], [], [], seconds)  # type: ignore[assignment,return-value]
