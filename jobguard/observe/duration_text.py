"""Format durations and lists of names for people."""

from collections.abc import Iterable


def named(names: Iterable[str], most: int = 5) -> str:
    """Join the first few names in their alphabetical order, and say how many more there are."""
    every = sorted(names)
    return ", ".join(every[:most]) + (f" and {len(every) - most} more" if len(every) > most else "")


def duration(seconds: float | None) -> str:
    """Format a duration with at most two units: 0.4 s, 12 s, 3 min 4 s, 2 h 5 min, 3 d 4 h."""
    if seconds is None:
        return ""
    if seconds < 10:
        return f"{max(seconds, 0):.1f} s"
    whole = int(seconds)
    for unit, name, smaller, smaller_name in (
        (86400, "d", 3600, "h"),
        (3600, "h", 60, "min"),
        (60, "min", 1, "s"),
    ):
        if whole >= unit:
            rest = whole % unit // smaller
            return f"{whole // unit} {name}" + (f" {rest} {smaller_name}" if rest else "")
    return f"{whole} s"
