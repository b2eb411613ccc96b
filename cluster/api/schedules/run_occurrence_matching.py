"""Matches the runs of one date to the occurrences that the schedule's current plan has on it.

After a change of the timing or the time zone, a date's earlier runs have nominal times that the
plan no longer has. Each such run is assigned to one occurrence of the same date. It stands for that
occurrence until a later run supersedes it. A triggered run stands for no occurrence.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from cluster.machine.schedules.runs_by_occurrence import RunRecord
from quorate.wire.schedule_logical_time import local_time

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
CLOCK_CHANGE_MS = 90 * 60_000  # A clock change alters the length of an interval by less than this.


class Matching(NamedTuple):
    """`runs` are the date's runs that are not superseded, oldest first. `by_occurrence` maps a
    nominal time of the plan to the runs that stand for it, and omits those that have not run."""

    runs: list[RunRecord]
    by_occurrence: dict[int, list[RunRecord]]


def is_regular(runs: Sequence[RunRecord]) -> bool:
    """Returns whether these runs of a date, oldest first, follow each other at one interval. If
    they do, none supersedes another, and the plan need not be evaluated."""
    planned = [run for run in runs if run.kind != "triggered"]
    return all(
        later.nominal_ms - later.start_ms == run.nominal_ms - run.start_ms
        and later.start_ms == run.nominal_ms
        for run, later in pairwise(planned)
    )


def match(runs: Sequence[RunRecord], starts: dict[int, int], timezone: str) -> Matching:
    """Matches the runs of a date to its occurrences. `starts` maps the date's occurrences, in
    order, to the starts of their data intervals."""
    nominals = list(starts)
    times = [_time_of_day(each, timezone) for each in nominals]

    def is_current(run: RunRecord) -> bool:
        return run.nominal_ms in starts and run.start_ms in (0, starts[run.nominal_ms])

    def is_triggered(run: RunRecord) -> bool:
        # The job history does not record the kind, but cron times are whole seconds.
        is_unplanned = run.nominal_ms not in starts and run.nominal_ms % 1000 != 0
        return run.kind == "triggered" or (not run.kind and is_unplanned)

    groups: dict[int, list[RunRecord]] = {}
    triggered = []
    for run in sorted(runs, key=lambda each: (each.started_ms, each.run_id)):
        if is_triggered(run):
            triggered.append(run)
            continue
        at = run.nominal_ms if run.nominal_ms in starts else 0
        if nominals and not at:
            at = nominals[_place(run, times)]
        group, kept, count = groups.get(at, []), [], run.count
        for earlier in group:
            if is_current(run) or _overlap(earlier, run):
                count += earlier.count
            else:
                kept.append(earlier)
        groups[at] = [*kept, replace(run, count=count)]

    counted = [run for group in groups.values() for run in group]
    outdated = [run for run in counted if not is_current(run)]
    covers_date = _fill(outdated, DAY_MS)
    by_occurrence = {}
    for at, start_ms in starts.items():
        group = groups.get(at, [])
        if any(not run.start_ms for run in group) or _fill(group, _length(start_ms, at)):
            by_occurrence[at] = group
        elif around := [r for r in outdated if 0 < r.start_ms <= start_ms and at <= r.nominal_ms]:
            by_occurrence[at] = group + around
        elif covers_date:
            by_occurrence[at] = group + outdated
    return Matching(sorted(counted + triggered, key=lambda run: run.nominal_ms), by_occurrence)


def _time_of_day(instant_ms: int, timezone: str) -> int:
    time = local_time(instant_ms, timezone)
    return ((time.hour * 60 + time.minute) * 60 + time.second) * 1000


def _place(run: RunRecord, times: Sequence[int]) -> int:
    """Returns the index of the occurrence to which a run of an earlier plan is assigned. If the
    plan has only moved its times, the run keeps its position in the day. Otherwise it goes to the
    nearest occurrence."""
    time, part_ms = _time_of_day(run.nominal_ms, run.timezone), DAY_MS / len(times)
    position = int(time // part_ms)
    difference_ms = abs(_length(run.start_ms, run.nominal_ms) - part_ms) if run.start_ms else 0
    if times[position] // part_ms == position and difference_ms < part_ms / 4:
        return position
    after = bisect_left(times, time)
    neighbours = (max(after - 1, 0), min(after, len(times) - 1))
    return min(neighbours, key=lambda index: abs(times[index] - time))


def _overlap(one: RunRecord, other: RunRecord) -> bool:
    """Returns whether two data intervals overlap. Runs of one plan never do."""
    return 0 < one.start_ms < other.nominal_ms and 0 < other.start_ms < one.nominal_ms


def _length(start_ms: int, nominal_ms: int) -> int:
    """Returns the length of an interval without the whole days on which the plan has no run."""
    length_ms = nominal_ms - start_ms
    if length_ms <= DAY_MS + CLOCK_CHANGE_MS:
        return length_ms
    return (length_ms - CLOCK_CHANGE_MS) % DAY_MS + CLOCK_CHANGE_MS


def _fill(runs: Sequence[RunRecord], length_ms: int) -> bool:
    """Returns whether the intervals of these runs add up to that length, so that no run is
    missing."""
    lengths = [_length(run.start_ms, run.nominal_ms) for run in runs if run.start_ms]
    return bool(lengths) and sum(lengths) + min(min(lengths) // 2, CLOCK_CHANGE_MS) >= length_ms
