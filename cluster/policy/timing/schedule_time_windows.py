"""Time windows in the local day, within which a schedule may launch its runs."""

from collections.abc import Iterator

from cluster.machine.base.schedule_timing_types import TimingPlan, Window
from cluster.policy.timing.candidate_fire_time_type import (
    FireCandidate,
    TimingNote,
    clock_text,
    day_text,
)
from cluster.policy.timing.trigger_times import CandidateSource
from quorate.wire.parsing.cron.days import DAY_S, weekday
from quorate.wire.parsing.cron.zones import Zone

OUTSIDE_CHOICES = ("defer", "skip")
OFF_PEAK = Window(22 * 3600, 6 * 3600)
DAYS_AHEAD_MAX = 8  # a window opens at least once a week
SEARCH_LIMIT_S = 60 * DAY_S  # search limit, in case clock changes skip a window


def is_open(windows: tuple[Window, ...], local_s: int) -> bool:
    day, second = divmod(local_s, DAY_S)
    return any(_contains(window, day, second) for window in windows)


def next_opening_s(windows: tuple[Window, ...], local_s: int) -> int | None:
    """Return the first local time after `local_s` at which a window opens."""
    today = local_s // DAY_S
    openings = [
        day * DAY_S + window.start_s
        for day in range(today, today + DAYS_AHEAD_MAX + 1)
        for window in windows
        if not window.weekdays or weekday(day) in window.weekdays
    ]
    return min((opening_s for opening_s in openings if opening_s > local_s), default=None)


def opens_at_s(windows: tuple[Window, ...], tz: Zone, at_s: int) -> int | None:
    """Return the first instant after `at_s` at which a window opens or the clock jumps into one."""
    for stretch in tz.stretches(at_s):
        if stretch.start_s > at_s and is_open(windows, stretch.start_s + stretch.offset_s):
            return stretch.start_s
        opening_s = next_opening_s(windows, max(at_s, stretch.start_s) + stretch.offset_s)
        if opening_s is None or stretch.start_s > at_s + SEARCH_LIMIT_S:
            return None
        if opening_s - stretch.offset_s < stretch.end_s:
            return opening_s - stretch.offset_s
    return None


def closes_at_s(windows: tuple[Window, ...], tz: Zone, at_s: int) -> int:
    """Return an instant up to which the time after `at_s` stays inside the windows.

    The result is conservative: it stops at a clock change, and at a closing that another window
    covers.
    """
    stretch = next(tz.stretches(at_s))
    local_s = at_s + stretch.offset_s
    day, second = divmod(local_s, DAY_S)
    closings = [
        (day + (window.end_s <= window.start_s <= second)) * DAY_S + window.end_s
        for window in windows
        if _contains(window, day, second)
    ]
    return min(max(closings, default=local_s) - stretch.offset_s, stretch.end_s)


def closed_since_s(windows: tuple[Window, ...], tz: Zone, at_s: int) -> int:
    """Return when a window last closed, at or before `at_s`. Only fire times since then can still
    be waiting for the next opening."""
    local_s = tz.local_s(at_s)
    today = local_s // DAY_S
    closings = [
        day * DAY_S + window.end_s + (DAY_S if window.end_s <= window.start_s else 0)
        for day in range(today - DAYS_AHEAD_MAX - 1, today + 1)
        for window in windows
        if not window.weekdays or weekday(day) in window.weekdays
    ]
    for closing_s in sorted(closings, reverse=True):
        closed_s = tz.instant_s(closing_s)
        if closed_s <= at_s and is_open(windows, tz.local_s(closed_s - 1)):
            return closed_s
    return at_s - DAYS_AHEAD_MAX * DAY_S


def apply_windows(plan: TimingPlan, tz: Zone, hits: CandidateSource) -> CandidateSource:
    """Wrap a source of candidate fire times so that those outside the schedule's time windows are
    skipped or deferred."""
    if not plan.windows:
        return hits
    if plan.outside == "skip":
        return lambda after_ms: _drop_outside_windows(plan.windows, tz, hits(after_ms))
    return lambda after_ms: _defer_outside_windows(plan.windows, tz, hits, after_ms)


def _drop_outside_windows(
    windows: tuple[Window, ...], tz: Zone, hits: Iterator[FireCandidate]
) -> Iterator[FireCandidate]:
    for hit in hits:
        local_s = tz.local_s(hit.at_ms // 1000)
        if hit.reason or is_open(windows, local_s):
            yield hit
        else:
            text = f"{clock_text(local_s)} is outside the windows: skipped"
            yield FireCandidate(hit.at_ms, (), "window", text)


def _defer_outside_windows(
    windows: tuple[Window, ...], tz: Zone, hits: CandidateSource, after_ms: int
) -> Iterator[FireCandidate]:
    """Yield candidate fire times, deferring those outside the windows to the next opening.

    The walk starts at the last closing, because the fire times since then still wait. All that wait
    for the same opening become one occurrence.
    """
    from_ms = after_ms
    if not is_open(windows, tz.local_s(after_ms // 1000)):
        from_ms = min(from_ms, closed_since_s(windows, tz, after_ms // 1000) * 1000 - 1)
    while True:
        for hit in hits(from_ms):
            at_ms, note = _next_opening(windows, tz, hit)
            if at_ms is None:
                continue
            if note is None:
                if hit.at_ms > after_ms:
                    yield hit
                continue
            if at_ms > after_ms:
                yield FireCandidate(at_ms, (*hit.notes, note))
            from_ms = at_ms
            break
        else:
            return


def _next_opening(
    windows: tuple[Window, ...], tz: Zone, hit: FireCandidate
) -> tuple[int | None, TimingNote | None]:
    """Return when a candidate fire time runs: unchanged inside a window, otherwise at the next
    opening (None: never). Also return a note if it is deferred."""
    local_s = tz.local_s(hit.at_ms // 1000)
    if hit.reason or is_open(windows, local_s):
        return hit.at_ms, None
    run_at_s = opens_at_s(windows, tz, hit.at_ms // 1000)
    if run_at_s is None:
        return None, None
    opening_s = tz.local_s(run_at_s)
    planned, opens = clock_text(local_s), clock_text(opening_s)
    if opening_s // DAY_S != local_s // DAY_S:
        planned, opens = f"{planned} on {day_text(local_s)}", f"{opens} on {day_text(opening_s)}"
    text = f"{planned} is outside the windows, runs at {opens}"
    return run_at_s * 1000, TimingNote("deferred", text)


def _contains(window: Window, day: int, second: int) -> bool:
    if window.end_s > window.start_s:
        return window.start_s <= second < window.end_s and _opens_on(window, day)
    return (second >= window.start_s and _opens_on(window, day)) or (
        second < window.end_s and _opens_on(window, day - 1)
    )


def _opens_on(window: Window, day: int) -> bool:
    return not window.weekdays or weekday(day) in window.weekdays
