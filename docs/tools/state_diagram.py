"""Draws the Mermaid diagram of a job's states as SVG. Mermaid would load a script from another
host."""

import cmath
import math
import re

START = "[*]"
RADIUS = 42
# Points are complex numbers. A new state needs a place here.
CENTRES = {
    START: 130 + 60j,
    "skipped": 50 + 190j,
    "pending": 230 + 190j,
    "running": 490 + 190j,
    "completed": 680 + 190j,
    "failed": 360 + 50j,
    "cancelled": 360 + 330j,
}


def svg(diagram: str) -> str:
    transitions = re.findall(r"(\S+) --> ([^\s:]+):? *(.*)", diagram)
    shapes = [_arrow(CENTRES[old], CENTRES[new], event) for old, new, event in transitions]
    shapes += [
        f'<circle cx="{at.real}" cy="{at.imag}" r="{RADIUS}"/>{_label(state, at)}'
        for state, at in CENTRES.items()
        if state != START
    ]
    spoken = "; ".join(f"{old} to {new}: {event}" for old, new, event in transitions)
    return (
        f'<div class="states"><svg viewBox="0 0 730 380" role="img" '
        f'aria-label="{spoken.replace(START, "start")}">{"".join(shapes)}</svg></div>'
    )


def _arrow(source: complex, target: complex, event: str) -> str:
    """An arrow keeps to its left, which leaves room for one in the opposite direction."""
    ahead = (target - source) / abs(target - source)
    left = ahead * -1j
    tail, tip = source + RADIUS * ahead + 7 * left, target - RADIUS * ahead + 7 * left
    corners = (tail, tip, tip - 9 * ahead + 4 * left, tip, tip - 9 * ahead - 4 * left)
    points = " ".join(f"{each.real:.0f},{each.imag:.0f}" for each in corners)
    degrees = math.degrees(cmath.phase(ahead if ahead.real > 0 else -ahead))
    return f'<polyline points="{points}"/>{_label(event, (tail + tip) / 2 + 11 * left, degrees)}'


def _label(text: str, at: complex, degrees: float = 0) -> str:
    place = f"translate({at.real:.0f} {at.imag:.0f}) rotate({degrees:.0f})"
    return f'<text transform="{place}">{text}</text>'
