"""Divide lists into pages.

New items arrive while a person reads. With "skip the first 50", the second page would then repeat some items,
or leave some out. So a cursor names the last item of a page, and the next page begins after that item.
"""

from collections.abc import Callable, Iterable

import msgspec

from jobguard.errors import JobguardError
from jobguard.observe.ids import opaque, transparent


class BadCursor(JobguardError):
    def __init__(self) -> None:
        super().__init__("this cursor was not issued by this server")


class Page[T](msgspec.Struct, frozen=True, kw_only=True):
    """One page of a list.

    `next_cursor` asks for the next page, and is null on the last one. `stale` says that no leader has
    confirmed the answer.
    """

    items: list[T]
    next_cursor: str | None = None
    revision: int
    stale: bool = False


def cursor_text(cursor: str) -> str:
    try:
        return transparent(cursor)
    except ValueError:
        raise BadCursor from None


def cut[T](
    items: Iterable[T], position: Callable[[T], str], limit: int, cursor: str | None
) -> tuple[list[T], str | None]:
    """Return the page of at most `limit` items that follows `cursor`, and the cursor of the next page.

    The items must be sorted by `position`.
    """
    after = cursor_text(cursor or "")
    rest = [item for item in items if position(item) > after]
    return rest[:limit], opaque(position(rest[limit - 1])) if len(rest) > limit else None
