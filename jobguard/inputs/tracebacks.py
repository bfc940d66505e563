"""Fit a task's traceback into its record, and find the application's own frames in it.

A traceback is stored as Python prints it, so every release can show those of every other.

A frame is a library's if its file is installed with Python or by pip. The application may be installed there,
too. So the functions take `app`: dotted names or paths that begin with the application's package.
"""

import os
import re
import traceback
from bisect import bisect_left
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile, groupby
from types import TracebackType

from jobguard.inputs.masking import kept_text

TRACEBACK_MAX = 4000
_FRAME_MAX = 600
_PLACE_MAX = 200
# If a traceback is too long, its long messages share this room. None gets less than the minimum.
_MESSAGES_MAX = 1200
_MESSAGE_MIN = 100
# Far more is masked than is kept, because `_shortened` keeps a message's end, too.
_MASKED_MAX = 10 * TRACEBACK_MAX

# In an exception group, the margin has bars.
_FRAME = re.compile(
    r'^(?P<margin>[ |]*  )(?:File "(?P<file>.+)", line (?P<line>\d+), in (?P<function>.+)\n'
    r"(?:(?P=margin)  .*\n)*|\[\d+ library frames? left out\]\n)",
    re.MULTILINE,
)
_CARETS = re.compile(r"^[ |]*[~^]+\n", re.MULTILINE)
_INSTALLED = re.compile(r".*/(?:site|dist)-packages/((\w*).*)")
# A compiled module names its source by a relative path.
_NO_APPLICATION = re.compile(r"/lib(?:64)?/(?:python|pypy)[\d.]+t?/|^<|\.(?:pyx|pxi|c)$")
_JOBGUARD = os.path.dirname(os.path.dirname(__file__)) + os.sep


@dataclass(frozen=True, slots=True)
class TracebackPart:
    """A frame, or the text between frames. Only the application's frames have a `place`."""

    text: str
    margin: str = ""
    place: str = ""
    library: str = ""

    @property
    def is_frame(self) -> bool:
        return bool(self.margin)

    @property
    def is_library(self) -> bool:
        return self.is_frame and not self.place


def described(error: BaseException, *app: str) -> tuple[str, str]:
    """Return an error's traceback as it is stored, with secrets masked, and its `last_place`."""
    calls = error.__traceback__
    while calls and calls.tb_next and _is_around_task(calls):
        calls = calls.tb_next
    # Python returns a text for each frame and message, so a message that quotes frames stays a message.
    texts = (kept_text(line, _MASKED_MAX) for line in traceback.format_exception(type(error), error, calls))
    parts = [
        _frame(match, app) if (match := _FRAME.fullmatch(text)) else TracebackPart(text) for text in texts
    ]
    return _fitted(parts), last_place(parts)


def described_text(printed: str, *app: str) -> tuple[str, str]:
    """Do what `described` does, for a traceback that another process has printed."""
    parts = [replace(part, text=kept_text(part.text, _MASKED_MAX)) for part in parsed(printed, *app)]
    # Below the heading come the frames by which Celery has called the task, unless a cause is printed first.
    parts[1:] = dropwhile(lambda part: part.library == "celery" or _JOBGUARD in part.text, parts[1:])
    return _fitted(parts), last_place(parts)


def parsed(text: str, *app: str) -> list[TracebackPart]:
    """Return the parts of a stored traceback."""
    # A stored traceback of the full length may have lost its start without a mark.
    if len(text) == TRACEBACK_MAX and "Traceback" not in text.partition("\n")[0]:
        text = f"…{text}"
    parts: list[TracebackPart] = []
    end = 0
    for match in _FRAME.finditer(text):
        parts += TracebackPart(text[end : match.start()]), _frame(match, app)
        end = match.end()
    return [part for part in (*parts, TracebackPart(text[end:])) if part.text]


def last_place(parts: Sequence[TracebackPart]) -> str:
    """Name the application's last line by file, number and function. Empty if there is none."""
    return next((part.place for part in reversed(parts) if part.place), "")[:_PLACE_MAX]


def _is_around_task(calls: TracebackType) -> bool:
    return str(calls.tb_frame.f_globals.get("__name__")).partition(".")[0] in ("jobguard", "celery")


def _frame(match: re.Match[str], app: Sequence[str]) -> TracebackPart:
    file = match["file"] or ""
    packages = {re.split(r"[./]", module)[0] for module in app if module}
    if installed := _INSTALLED.match(file):
        path = installed[1]
        library = installed[2]
        is_own = installed[2] in packages
    else:
        names = file.split("/")
        starts = (at for at, name in enumerate(names) if name.removesuffix(".py") in packages)
        path = "/".join(names[max(starts, default=-2) :])
        library = ""
        is_own = bool(file) and not _NO_APPLICATION.search(file) and not file.startswith(_JOBGUARD)
    if is_own:
        return TracebackPart(
            match[0], match["margin"], place=f"{path}:{match['line']} in {match['function']}"
        )
    return TracebackPart(_CARETS.sub("", match[0]), match["margin"], library=library)


def _fitted(parts: Sequence[TracebackPart]) -> str:
    """Shorten the messages if necessary, and then leave out as few parts as possible."""
    if len(whole := _joined(parts, ())) <= TRACEBACK_MAX:
        return whole
    long = sum(len(part.text) > _MESSAGE_MIN and not part.is_frame for part in parts)
    room = max(_MESSAGES_MAX // max(long, 1), _MESSAGE_MIN)
    parts = [_shortened(part, _FRAME_MAX if part.is_frame else room) for part in parts]
    order = _least_useful_first(parts)
    count = bisect_left(
        range(len(order)), True, key=lambda n: len(_joined(parts, {*order[:n]})) <= TRACEBACK_MAX
    )
    return _joined(parts, {*order[:count]})


def _shortened(part: TracebackPart, most: int) -> TracebackPart:
    """Keep the start and the end, because a message that quotes a program's output has the cause last."""
    if len(part.text) <= most:
        return part
    end = part.text[-(most // 4) :] if part.text.endswith("\n") else "\n"
    return replace(part, text=f"{part.text[: most - len(end)]}…{end}")


def _least_useful_first(parts: Sequence[TracebackPart]) -> list[int]:
    """Order the positions: libraries' frames, the application's, messages, and the application's last line.

    Within each kind, the middle goes first.
    """
    libraries = [at for at, part in enumerate(parts) if part.is_library]
    own = [at for at, part in enumerate(parts) if part.place]
    messages = [at for at, part in enumerate(parts) if not part.is_frame]
    kinds = libraries, own[:-1], messages, own[-1:]
    return [
        at
        for kind in kinds
        for _, at in sorted((abs(2 * n - len(kind) + 1), at) for n, at in enumerate(kind))
    ]


def _joined(parts: Sequence[TracebackPart], left_out: Collection[int]) -> str:
    texts = []
    for is_gap, positions in groupby(range(len(parts)), left_out.__contains__):
        group = [parts[at] for at in positions]
        texts += [_gap(group)] if is_gap else [part.text for part in group]
    return "".join(texts)


def _gap(parts: Sequence[TracebackPart]) -> str:
    if not all(part.is_frame for part in parts):
        return "[frames and messages left out]\n"
    kind = "library frame" if all(part.is_library for part in parts) else "frame"
    return f"{parts[0].margin}[{len(parts)} {kind}{'s' * (len(parts) > 1)} left out]\n"
