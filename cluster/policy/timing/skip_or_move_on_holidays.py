"""Holidays: occurrences on them are skipped, or moved to the previous or next working day.

A moved occurrence keeps its local time of day. Saturdays and Sundays are not working days, but an
occurrence on one stays there unless it is a holiday. Days are processed in groups of one working
day and its adjacent days off. The groups have no gaps, so a walk can start at any of them.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.policy.timing.candidate_fire_time_type import (
    FireCandidate,
    TimingNote,
    clock_text,
    day_text,
    merge_candidates,
)
from cluster.policy.timing.trigger_times import CandidateSource
from quorate.wire.parsing.cron.days import DAY_S, SATURDAY, weekday
from quorate.wire.parsing.cron.zones import END_S, Zone

Calendars = Mapping[str, frozenset[int]]  # name -> days since 1970-01-01, local dates

ON_HOLIDAY = ("run", "skip", "previous", "next")
DAYS_MOVED_MAX = 366


class HolidayGroup(Struct, frozen=True):
    """A working day (`target`) and the adjacent days off, which together are the days [first,
    last].

    Occurrences on holidays move to the target. Those on an ordinary weekend stay. `target` is None
    if no working day is near enough.
    """

    first: int
    last: int
    target: int | None


def holidays_of(plan: TimingPlan, calendars: Calendars) -> frozenset[int]:
    """Return the holidays of all calendars of a plan. `check` has verified that they exist."""
    if not plan.calendars:
        return frozenset()
    return _union(tuple(calendars.get(name, frozenset()) for name in plan.calendars))


@lru_cache(maxsize=256)
def _union(calendars: tuple[frozenset[int], ...]) -> frozenset[int]:
    """Join calendars. The cache returns the same set each time, so its hash is computed once."""
    return frozenset().union(*calendars)


def apply_holidays(
    plan: TimingPlan, tz: Zone, holidays: frozenset[int], hits: CandidateSource
) -> CandidateSource:
    """Wrap a source of candidate fire times so that those on holidays are kept, skipped or moved,
    as the plan says."""
    if plan.on_holiday == "run" or not holidays:
        return hits
    if plan.on_holiday == "skip":
        return lambda after_ms: _skip_holidays(tz, holidays, hits(after_ms))
    return lambda after_ms: _move_off_holidays(plan.on_holiday, tz, holidays, hits, after_ms)


def holiday_group(day: int, holidays: frozenset[int], on_holiday: str) -> HolidayGroup:
    """Return the working day to which a holiday on `day` would move its runs, together with the
    days off that share that working day."""
    direction = 1 if on_holiday == "next" else -1
    target = _working_day(day, holidays, direction)
    if target is None:
        return HolidayGroup(day, day, None)
    adjacent_working_day = _working_day(target - direction, holidays, -direction)
    far_end = (
        target - direction * DAYS_MOVED_MAX
        if adjacent_working_day is None
        else adjacent_working_day + direction
    )
    return HolidayGroup(min(far_end, target), max(far_end, target), target)


def _working_day(day: int, holidays: frozenset[int], direction: int) -> int | None:
    """Return the first working day from `day` on in the direction `direction`, or None."""
    for distance in range(DAYS_MOVED_MAX + 1):
        candidate = day + direction * distance
        if candidate not in holidays and weekday(candidate) < SATURDAY:
            return candidate
    return None


def _skip_holidays(
    tz: Zone, holidays: frozenset[int], hits: Iterator[FireCandidate]
) -> Iterator[FireCandidate]:
    for hit in hits:
        local_s = tz.local_s(hit.at_ms // 1000)
        if hit.reason or local_s // DAY_S not in holidays:
            yield hit
        else:
            yield _omitted_for_holiday(hit, local_s, "skipped")


def _move_off_holidays(
    on_holiday: str, tz: Zone, holidays: frozenset[int], hits: CandidateSource, after_ms: int
) -> Iterator[FireCandidate]:
    day = tz.local_s(after_ms // 1000) // DAY_S
    from_ms = _start_ms(tz, holiday_group(day, holidays, on_holiday).first) - 1
    while True:
        hit = next(hits(from_ms), None)
        if hit is None:
            return
        day = tz.local_s(hit.at_ms // 1000) // DAY_S
        group = holiday_group(day, holidays, on_holiday)
        first, last = max(group.first, 0), group.last
        if last * DAY_S >= END_S:
            return
        streams = [
            _moved_hits(tz, hits, source, group.target if source in holidays else source, after_ms)
            for source in range(first, last + 1)
        ]
        for moved in merge_candidates(streams):
            if moved.at_ms > after_ms:
                yield moved
        from_ms = max(from_ms + 1, _start_ms(tz, last + 1) - 1)


def _moved_hits(
    tz: Zone, hits: CandidateSource, source: int, target: int | None, after_ms: int
) -> Iterator[FireCandidate]:
    """Yield the candidate fire times of day `source`, moved to day `target`. Those up to `after_ms`
    may be missing."""
    days = 0 if target is None else target - source
    skipped_s = tz.instant_s(tz.local_s(after_ms // 1000) - days * DAY_S)
    end_ms = _start_ms(tz, source + 1)
    for hit in hits(max(_start_ms(tz, source), skipped_s * 1000) - 1):
        if hit.at_ms >= end_ms:
            return
        if source == target or hit.reason:
            yield hit
            continue
        at_s, ms = divmod(hit.at_ms, 1000)
        local_s = tz.local_s(at_s)
        if target is None:
            yield _omitted_for_holiday(hit, local_s, "no working day within a year")
            continue
        run_at_s = tz.instant_s(local_s + days * DAY_S)
        yield FireCandidate(
            run_at_s * 1000 + ms, (*hit.notes, _note(local_s, tz.local_s(run_at_s)))
        )


def _note(local_s: int, run_at_s: int) -> TimingNote:
    return TimingNote(
        "holiday",
        f"{day_text(local_s)} is a holiday, {clock_text(local_s)} runs on {day_text(run_at_s)}",
    )


def _omitted_for_holiday(hit: FireCandidate, local_s: int, detail: str) -> FireCandidate:
    return FireCandidate(hit.at_ms, (), "holiday", f"{day_text(local_s)} is a holiday: {detail}")


def _start_ms(tz: Zone, day: int) -> int:
    return tz.instant_s(day * DAY_S) * 1000
