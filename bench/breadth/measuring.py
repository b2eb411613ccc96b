"""Chooses rows, and measures them in rounds on this checkout and on a baseline."""

import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from fnmatch import fnmatchcase
from pathlib import Path

from bench.breadth.aims import AIMS
from bench.breadth.catalogue import ROWS
from bench.breadth.figures import CONFIRMATIONS, PLAIN_JOB, Figures, rival_of, slower_rows
from bench.breadth.setups import RowFailed, Site
from bench.breadth.workload import Row, Setup
from bench.peers.catalogue import ROOT

AIMED = "aims"  # selects the rows that have an aim


def chosen(patterns: str = "") -> list[Row]:
    """Returns the rows whose names begin with one of the comma-separated shell patterns.

    The rows with which they are compared are included."""
    names = {PLAIN_JOB}
    for pattern in patterns.split(","):
        if pattern == AIMED:
            names.update(aim.row for aim in AIMS)
        elif matches := [name for name in ROWS if fnmatchcase(name, f"{pattern}*")]:
            names.update(matches)
        else:
            raise ValueError(f"no row matches {pattern}; --list prints the names")
    names |= {aim.reference for aim in AIMS if aim.row in names}
    names |= {rival_of(ROWS[name]) for name in names if name in ROWS}
    return [row for row in ROWS.values() if row.name in names]


async def measure(
    rows: Sequence[Row], rounds: int, baseline: Path | None = None
) -> tuple[Figures, Figures]:
    """Returns the figures of this checkout and of the baseline. Each round has new processes."""
    own, other = Figures(), Figures()
    for number in range(rounds):
        await _measure_round(number, rows, baseline, own, other)

    suspects = slower_rows(own, other)
    for number in range(CONFIRMATIONS):
        again, other_again = Figures(), Figures()
        suspected_rows = [row for row in rows if row.name in suspects]
        await _measure_round(number, suspected_rows, baseline, again, other_again)
        own.failures |= again.failures
        other.failures |= other_again.failures
        suspects = slower_rows(again, other_again)
    own.regressed = suspects
    return own, other


async def _measure_round(
    number: int, rows: Sequence[Row], baseline: Path | None, own: Figures, other: Figures
) -> None:
    for setup in Setup:
        checkouts = [(ROOT, own)]
        if baseline is not None and setup is not Setup.CELERY:
            checkouts.append((baseline, other))
        if number % 2:
            checkouts.reverse()
        if its_rows := [row for row in rows if row.setup is setup]:
            await _take_turns(setup, its_rows, checkouts)


async def _take_turns(
    setup: Setup, rows: Sequence[Row], checkouts: Sequence[tuple[Path, Figures]]
) -> None:
    """Measures each row on all checkouts in turn, so that they share the machine's slow phases."""
    async with AsyncExitStack() as stack:
        sites = []
        for code, figures in checkouts:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-breadth-"))
            site = Site(setup, code, Path(folder), stack)
            await site.start()
            sites.append((site, figures))
        for row in rows:
            began = time.monotonic()
            outcomes = [await _record(row, site, figures) for site, figures in sites]
            seconds = time.monotonic() - began
            print(f"{row.name}: {', '.join(outcomes)} ({seconds:.1f} s)", file=sys.stderr)


async def _record(row: Row, site: Site, figures: Figures) -> str:
    """Adds the row's outcome to `figures`, and returns it as text."""
    try:
        cost = await site.measure(row)
    except RowFailed as error:
        figures.failures[row.name] = str(error).strip().splitlines()[-1]
        return f"failed: {error}"
    if cost is None:
        figures.lacking.add(row.name)
        return "lacks the feature"
    figures.costs.setdefault(row.name, []).append(cost)
    return f"{cost:.3g}"
