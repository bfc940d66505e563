"""Show the warnings of an action on the page that follows its form."""

from collections.abc import Iterable

from flask import flash

from jobguard.inputs.excerpts import cut
from jobguard.operate.warnings import ActionWarning
from jobguard_webui.formats import local

# Messages wait in the cookie, which holds 4 KiB.
_SHOWN_MAX = 5
_LENGTH_MAX = 400


def in_a_banner(warning: ActionWarning) -> str:
    return f"Warning: {local(warning.text)}"


def warn(warnings: Iterable[ActionWarning]) -> None:
    distinct = list(dict.fromkeys(map(in_a_banner, warnings)))
    for text in distinct[:_SHOWN_MAX]:
        flash(cut(text, _LENGTH_MAX), "warn")
    if others := distinct[_SHOWN_MAX:]:
        flash(f"There are {len(others)} more warnings like these.", "warn")
