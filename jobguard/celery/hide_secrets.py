"""Keep our secret URLs out of `celery report`, `celery inspect conf` and Flower.

Celery masks a setting only if its name has a word such as SECRET or TOKEN.
"""

import re

from celery.app import utils

_OURS = "|JOBGUARD_(?:NOTIFY|WEBHOOK|HEARTBEAT|ENDPOINTS)"


def hide_secret_settings() -> None:
    hidden = utils.HIDDEN_SETTINGS
    if _OURS not in hidden.pattern:
        utils.HIDDEN_SETTINGS = re.compile(hidden.pattern + _OURS, hidden.flags)
