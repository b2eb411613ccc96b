"""The output of an import: each entry of a source, with what happens to it."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Collection, Iterable, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from ....extend import print_rows, wants_json
from ..import_plan import Planned, Refused

if TYPE_CHECKING:
    from .import_runner import Plan, Row

DONE = {
    "create": "created", "change": "changed", "keep": "as before", "pause": "paused",
    "delete": "deleted", "resume": "resumed",
}  # fmt: skip
LINES_SHOWN_MAX = 8  # per note that applies to many entries


def refusal(row: Row) -> str:
    """Returns the message for a refused entry: its location, the reason, and its text."""
    assert isinstance(row.entry, Refused)
    return f"{_place(row)}: {row.entry.why} ({' '.join(row.entry.text.split())[:100]})"


def _place(row: Row) -> str:
    if row.entry is None:
        return row.place
    name = f" ({row.entry.name})" if row.entry.line and row.entry.name else ""
    return f"{row.place}, {_entry(row)}{name}"


def _entry(row: Row) -> str:
    assert row.entry is not None
    return f"line {row.entry.line}" if row.entry.line else row.entry.name or "unnamed"


def show(args: Namespace, plans: Sequence[Plan]) -> None:
    """Prints the plan of a dry run."""
    for plan in plans:
        if wants_json(args):
            print_rows(args, (_fields(row, _becomes(row, args.prune)) for row in plan.rows), ())
            continue
        print(f"{plan.source.name}: {'; '.join(plan.source.told)}")
        place = ""
        for row in plan.rows:
            if len(plan.source.parts) > 1 and row.entry and row.place != place:
                place = row.place
                print(f"{place}:")
            _show(row, args.prune)
        _show_remarks(plan, plan.rows)
        if plan is not plans[-1]:
            print()


def _becomes(row: Row, is_pruning: bool) -> str:
    if row.step is None:
        return "refused"
    if row.step.does == "pause" and is_pruning:
        return "delete"
    return "resume" if row.step.resumes and row.step.does == "keep" else row.step.does


def _fields(row: Row, becomes: str) -> dict[str, Any]:
    """Returns a row of the --json output."""
    entry, step = row.entry, row.step
    found: dict[str, Any] = {"file": row.place, "becomes": becomes}
    if entry is not None:
        found |= {"line": entry.line or None, "name": entry.name or None, "text": entry.text}
    if isinstance(entry, Refused):
        found["why"] = entry.why
    if step is not None:
        found |= {"schedule_id": step.id, "definition": step.body or None}
    if isinstance(entry, Planned):
        found |= {"next": list(row.runs), "told": list(entry.told)}
    return {name: value for name, value in found.items() if value is not None}


def _show(row: Row, is_pruning: bool) -> None:
    becomes = _becomes(row, is_pruning)
    if row.entry is None:
        assert row.step is not None
        print(f"  {row.step.id} is no longer in the source: {becomes}")
        return
    print(f"{_entry(row):>9}  {' '.join(row.entry.text.split())}")
    if isinstance(row.entry, Refused):
        print(f"{'':11}refused: {row.entry.why}")
    elif row.step is not None:
        paused = " (paused)" if row.step.body.get("paused") else ""
        print(f"{'':11}{becomes} {row.step.id}{paused}: {_shown(row.runs) or 'no future runs'}")


def _shown(runs: Sequence[str]) -> str:
    """Formats local times, with their zone once: 2026-12-23 03:00, 2026-12-24 03:00
    Europe/Berlin."""
    times = [run[:19].replace("T", " ").removesuffix(":00") for run in runs]
    return f"{', '.join(times)} {runs[0].partition('[')[2].rstrip(']')}" if runs else ""


def _show_remarks(plan: Plan, rows: Iterable[Row]) -> None:
    """Prints each note once, with the entries that it applies to."""
    remarks: dict[str, list[str]] = {}
    for row in rows:
        for text in row.entry.told if isinstance(row.entry, Planned) else ():
            where = _entry(row).removeprefix("line ")
            if len(plan.source.parts) > 1:
                where = f"{PurePath(row.place).name} {where}"
            remarks.setdefault(text, []).append(where)
    for text, places in remarks.items():
        more = len(places) - LINES_SHOWN_MAX
        shown = ", ".join(places[:LINES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
        print(f"* {shown}: {text}")


def print_report(args: Namespace, plan: Plan, is_pruned: bool, undone: Collection[str]) -> None:
    """Prints what an import did, with the notes about new and changed schedules."""
    done = [
        (row, "failed" if row.step.id in undone else DONE[_becomes(row, is_pruned)])
        for row in plan.rows
        if row.step is not None
    ]
    if wants_json(args):
        print_rows(args, (_fields(row, word) for row, word in done), ())
        return
    for row, word in done:
        if word != DONE["keep"]:
            what = f": {' '.join(row.entry.text.split())}" if row.entry else ""
            print(f"{word} {row.step.id if row.step else ''}{what}")
    _show_remarks(plan, (row for row, word in done if word in (DONE["create"], DONE["change"])))
    counted = _counted(word for _, word in done)
    print(f"{plan.source.name}: {counted}; {'; '.join(plan.source.told)}")


def _counted(words: Iterable[str]) -> str:
    counts: dict[str, int] = {}
    for word in words:
        counts[word] = counts.get(word, 0) + 1
    return ", ".join(f"{count} {word}" for word, count in counts.items()) or "no entries"
