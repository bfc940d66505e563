"""Write results as Markdown, and draw them as SVG."""

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from statistics import median

from benchmarks.turns import Ratio

Cell = str | float | Ratio | None  # None if it was not measured

LABEL_WIDTH, BAR_WIDTH, LINE = 260, 400, 22
STYLE = """
text { font: 13px system-ui, sans-serif; fill: #24292f } line { stroke: #24292f }
.ours { fill: #2563eb } .peer { fill: #a3a9b1 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } line { stroke: #e6edf3 } .ours { fill: #60a5fa } .peer { fill: #6e7681 }
}"""


def section(title: str, *blocks: str) -> str:
    return "\n\n".join([f"## {title}", *blocks])


def table(heads: Sequence[str], rows: Iterable[Sequence[Cell]]) -> str:
    lines = [f"| {' | '.join(map(cell, row))} |" for row in (heads, *rows)]
    return "\n".join([lines[0], f"|{'---|' * len(heads)}", *lines[1:]])


def cell(value: Cell) -> str:
    """Write a measured number with about three digits, and a count as it is."""
    match value:
        case None:
            return "–"
        case int():
            return f"{value:,}"
        case float():
            return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
        case _:
            return str(value)


def svg(title: str, seconds: Mapping[str, Sequence[float]]) -> str:
    """Draw a bar for each subject's median, and a line from its fastest turn to its slowest."""
    scale = BAR_WIDTH / max(map(max, seconds.values()))
    drawn = [f'<text y="{LINE - 6}">{escape(title)}</text>']
    for row, (name, turns) in enumerate(seconds.items(), start=2):
        y, kind = row * LINE, "ours" if name.startswith("jobguard") else "peer"
        low, high = (LABEL_WIDTH + each * scale for each in (min(turns), max(turns)))
        drawn += [
            f'<text x="{LABEL_WIDTH - 8}" y="{y}" text-anchor="end">{escape(name)}</text>',
            f'<rect class="{kind}" x="{LABEL_WIDTH}" y="{y - 12}" width="{median(turns) * scale:.1f}" '
            'height="16"/>',
            f'<line x1="{low:.1f}" x2="{high:.1f}" y1="{y - 4}" y2="{y - 4}"/>',
            f'<text x="{high + 8:.1f}" y="{y}">{cell(median(turns))} s</text>',
        ]
    box = f"0 0 {LABEL_WIDTH + BAR_WIDTH + 70} {LINE * (len(seconds) + 2)}"
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{box}" role="img" aria-label="{escape(title)}">'
    return "\n".join([head, f"<style>{STYLE}</style>", *drawn, "</svg>\n"])
