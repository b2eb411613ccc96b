"""The table and the plot of docs/judge/reliability.md."""

import math
from collections.abc import Sequence
from html import escape

from chaos.live.availability.figures import QUANTILES, Measured, quantile

BEGIN, END = "<!-- availability: begin -->", "<!-- availability: end -->"
PICTURE = "![The longest silences after each fault](../img/availability.svg)"
HEAD = "| fault | none accepted, s: median | longest | none started, s: median | longest |"
# The dimensions of the plot, in pixels.
WIDTH, LEFT, RIGHT, TOP, ROW, BAR = 900, 330, 30, 60, 46, 14
COLOURS = {"submissions": "#2f6f9f", "starts": "#c4773b"}
TICKS_MS = (10, 30, 100, 300, 1_000, 3_000, 10_000)


def table(told: Sequence[Measured]) -> str:
    lines = [HEAD, "|---|---|---|---|---|"]
    for each in told:
        figures = [
            f"{quantile(values, share) / 1_000:.2g}"
            for values in _values(each).values()
            for share in (QUANTILES[0], QUANTILES[-1])
        ]
        lines.append(f"| {' | '.join([each.about, *figures])} |")
    return "\n".join(lines)


def circumstances(told: Sequence[Measured]) -> str:
    """Returns the summary below the table. The job counts per fault are in the JSON file."""
    rates = sorted({f"{each.rate:g}" for each in told})
    times = sorted({len(each.outages) for each in told})
    acknowledged, lost, doubled, again = (
        sum(getattr(each, name) for each in told)
        for name in ("acknowledged", "lost", "doubled", "ran_again")
    )
    return (
        f"Each fault was injected {' or '.join(map(str, times))} times at {' and '.join(rates)} "
        "jobs per second.\n"
        f"Of {acknowledged:,} acknowledged jobs, {lost:,} were lost and {doubled:,} were "
        f"duplicated. {again:,} ran again because their first result did not reach the cluster."
    )


def fill(text: str, told: Sequence[Measured]) -> str:
    """Returns the page with a new table. Raises ValueError if the markers are missing."""
    before, begin, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"no {BEGIN} and {END}")
    parts = [f"{before}{BEGIN}", table(told), "", circumstances(told), "", PICTURE, f"{END}{after}"]
    return "\n".join(parts)


def plot(told: Sequence[Measured]) -> str:
    """Bars to p50, whiskers to p90 and the maximum, on a logarithmic axis."""
    height = TOP + ROW * len(told) + 20
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        _words(LEFT, 18, "the longest silence after a fault: bar p50, mark p90, end max"),
    ]
    for n, (what, colour) in enumerate(COLOURS.items()):
        x = LEFT + 400 + n * 110
        parts.append(f'<rect x="{x}" y="8" width="12" height="12" fill="{colour}"/>')
        parts.append(_words(x + 17, 18, what))
    for tick_ms in TICKS_MS:
        x = _place(tick_ms)
        parts.append(
            f'<line x1="{x}" x2="{x}" y1="{TOP - 8}" y2="{height - 14}" stroke="#dddddd"/>'
        )
        parts.append(_words(x, TOP - 14, _time(tick_ms), "middle"))
    for n, each in enumerate(told):
        y = TOP + n * ROW
        parts.append(_words(LEFT - 10, y + 19, escape(each.about), "end"))
        for m, (what, values) in enumerate(_values(each).items()):
            parts += _bar(y + m * (BAR + 2), values, COLOURS[what])
    return "\n".join([*parts, "</svg>", ""])


def _values(each: Measured) -> dict[str, list[float]]:
    return {
        "submissions": [outage.submissions_ms for outage in each.outages],
        "starts": [outage.starts_ms for outage in each.outages],
    }


def _bar(y: float, values: list[float], colour: str) -> list[str]:
    p50, p90, longest = (_place(quantile(values, share)) for share in QUANTILES)
    middle = y + BAR / 2
    line = f'y1="{middle}" y2="{middle}" stroke="{colour}"'
    return [
        f'<rect x="{LEFT}" y="{y}" width="{round(p50 - LEFT, 1)}" height="{BAR}" fill="{colour}"/>',
        f'<line x1="{p50}" x2="{longest}" {line} stroke-width="2"/>',
        f'<line x1="{p90}" x2="{p90}" y1="{y + 2}" y2="{y + BAR - 2}" stroke="{colour}" '
        'stroke-width="3"/>',
    ]


def _place(ms: float) -> float:
    low, high = math.log(TICKS_MS[0]), math.log(TICKS_MS[-1])
    share = (math.log(max(ms, TICKS_MS[0])) - low) / (high - low)
    return round(LEFT + min(share, 1.0) * (WIDTH - LEFT - RIGHT), 1)


def _words(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{text}</text>'


def _time(ms: float) -> str:
    return f"{ms:.0f} ms" if ms < 1_000 else f"{ms / 1_000:.3g} s"
