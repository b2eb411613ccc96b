"""Produces the candidate fire times (`FireCandidate`s) of a schedule's cron, interval and date
triggers, and marks those that its `except` rules exclude."""

from bisect import bisect_right
from collections.abc import Callable, Iterator

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.policy.timing.candidate_fire_time_type import (
    FireCandidate,
    TimingNote,
    clock_text,
    day_text,
    merge_candidates,
)
from quorate.wire.parsing.cron.parse import CronExpression, parse_cron
from quorate.wire.parsing.cron.zones import OffsetInterval, Zone, load_zone

CandidateSource = Callable[
    [int], Iterator[FireCandidate]
]  # from an instant (exclusive) to the hits after it


def next_every_ms(anchor_ms: int, every_ms: int, after_ms: int) -> int:
    """Return the first of anchor, anchor + every, anchor + 2 every ... strictly after
    `after_ms`."""
    if after_ms < anchor_ms:
        return anchor_ms
    return anchor_ms + ((after_ms - anchor_ms) // every_ms + 1) * every_ms


def trigger_candidates(plan: TimingPlan, schedule_id: str) -> CandidateSource:
    """Return a function that yields the candidate fire times of all of a plan's triggers, with
    those that an `except` rule matches marked as excluded. Raises TimingError for an invalid
    expression."""
    tz = load_zone(plan.timezone)
    sources = [_source(trigger, plan, tz, schedule_id) for trigger in plan.triggers]
    exceptions = [_source(trigger, plan, tz, schedule_id) for trigger in plan.unless]
    if len(sources) == 1 and not exceptions:
        return sources[0]

    def hits(after_ms: int) -> Iterator[FireCandidate]:
        union = merge_candidates([source(after_ms) for source in sources])
        if not exceptions:
            yield from union
            return
        excluded = _Exclusions(exceptions)
        for hit in union:
            if not hit.reason and excluded.has(hit.at_ms):
                yield FireCandidate(
                    hit.at_ms, (), "excluded", "the schedule's `except` excludes this time"
                )
            else:
                yield hit

    return hits


class _Exclusions:
    """Tests whether a schedule's `except` rules exclude a fire time. The tested times must
    increase, so that each rule is iterated at most once."""

    def __init__(self, exceptions: list[CandidateSource]) -> None:
        self._exceptions = exceptions
        self._upcoming: list[int | None] = [-1] * len(exceptions)

    def has(self, at_ms: int) -> bool:
        return any(self._rule_matches(index, at_ms) for index in range(len(self._exceptions)))

    def _rule_matches(self, index: int, at_ms: int) -> bool:
        upcoming_ms = self._upcoming[index]
        if upcoming_ms is not None and upcoming_ms < at_ms:
            rule_hits = (hit for hit in self._exceptions[index](at_ms - 1) if not hit.reason)
            first = next(rule_hits, None)
            upcoming_ms = self._upcoming[index] = first.at_ms if first else None
        return upcoming_ms == at_ms


def _source(trigger: Trigger, plan: TimingPlan, tz: Zone, schedule_id: str) -> CandidateSource:
    if trigger.cron:
        expression = parse_cron(trigger.cron, schedule_id)
        real_time = expression.wildcard and not plan.dst_explicit
        rule = (
            DstPolicy(plan.gap, plan.repeat)
            if plan.dst_explicit
            else DstPolicy(real_time=real_time)
        )
        return lambda after_ms: cron_hits(expression, tz, rule, after_ms)
    if trigger.every_ms:
        return lambda after_ms: _interval_hits(trigger.anchor_ms, trigger.every_ms, after_ms)
    return lambda after_ms: _date_hits(trigger.at_ms, after_ms)


def _interval_hits(anchor_ms: int, every_ms: int, after_ms: int) -> Iterator[FireCandidate]:
    at_ms = next_every_ms(anchor_ms, every_ms, after_ms)
    while True:
        yield FireCandidate(at_ms)
        at_ms += every_ms


def _date_hits(times_ms: tuple[int, ...], after_ms: int) -> Iterator[FireCandidate]:
    for at_ms in times_ms[bisect_right(times_ms, after_ms) :]:
        yield FireCandidate(at_ms)


# -- daylight saving time --------------------------------------------------------------------------
# Converts cron's local times to instants across daylight saving changes: gaps and repeated hours.
#
# Cron libraries disagree here, so croniter only expands fields and steps through plain local days.
# The default follows Debian's cron. A job at fixed times runs once at the end of a gap, and once in
# a repeated hour. A job with a wildcard follows real time. An explicit rule applies to both kinds.
#
# The code works to the second through stretches of constant UTC offset, so two clock changes in one
# step are no special case.

DST_GAP_MODES = ("run", "skip", "shift")
DST_REPEAT_MODES = ("first", "second", "both")


class DstPolicy(Struct, frozen=True, gc=False):
    """How a cron trigger treats the local times that daylight saving time skips (`gap`) or repeats.
    With `real_time`, skipped times are not made up, and times in a repeated hour run twice."""

    gap: str = "run"
    repeat: str = "first"
    real_time: bool = False


class _CronCursor:
    """Finds a cron expression's next local time. The result is cached, because it is asked for
    again in each period between two clock changes."""

    def __init__(self, expression: CronExpression) -> None:
        self._expression = expression
        self._from_s, self._found_s = 0, 0

    def next_s(self, after_s: int) -> int | None:
        if self._from_s <= after_s < self._found_s:
            return self._found_s
        found_s = self._expression.next_local(after_s)
        if found_s is not None:
            self._from_s, self._found_s = after_s, found_s
        return found_s


def cron_hits(
    expression: CronExpression, zone: Zone, rule: DstPolicy, after_ms: int
) -> Iterator[FireCandidate]:
    """Yield a cron expression's fire times strictly after `after_ms`. Stop only if none comes
    within fifty years."""
    cursor = _CronCursor(expression)
    after_s = after_ms // 1000
    for stretch in zone.stretches(after_s + 1):
        first_s = max(after_s, stretch.start_s - 1)
        if cursor.next_s(first_s + min(stretch.before_s, stretch.offset_s)) is None:
            return
        regular = _regular_hits(cursor, stretch, rule, first_s)
        if stretch.offset_s > stretch.before_s and not rule.real_time:
            yield from merge_candidates([_gap_hits(cursor, stretch, rule, first_s), regular])
        else:
            yield from regular


def _regular_hits(
    cursor: _CronCursor, stretch: OffsetInterval, rule: DstPolicy, first_s: int
) -> Iterator[FireCandidate]:
    """Yield a cron expression's fire times in one period of constant UTC offset (`stretch`). In an
    hour that the clock repeats, `rule` decides whether the first time, the second or both fire."""
    offset_s = stretch.offset_s
    second_pass_until_s = (
        stretch.start_s + stretch.before_s
    )  # earlier local times are a second pass
    first_pass_from_s = stretch.end_s + stretch.following_s  # later local times will repeat
    end_s = stretch.end_s + offset_s
    local_s = cursor.next_s(first_s + offset_s)
    while local_s is not None and local_s < end_s:
        is_second_pass, is_first_pass = local_s < second_pass_until_s, local_s >= first_pass_from_s
        if not (is_second_pass or is_first_pass):
            yield FireCandidate((local_s - offset_s) * 1000)
        elif rule.real_time or not (
            rule.repeat == "first" if is_second_pass else rule.repeat == "second"
        ):
            yield FireCandidate(
                (local_s - offset_s) * 1000, (_repeated_note(local_s, is_second_pass),)
            )
        local_s = cursor.next_s(local_s)


def _gap_hits(
    cursor: _CronCursor, stretch: OffsetInterval, rule: DstPolicy, first_s: int
) -> Iterator[FireCandidate]:
    """Yield a cron expression's fire times for the local times that the clock skipped at the start
    of `stretch`, as when daylight saving time begins. `rule` moves them or marks them as
    omitted."""
    end_s = stretch.start_s + stretch.offset_s
    if rule.gap == "run":
        local_s = cursor.next_s(stretch.start_s - 1 + stretch.before_s)
        if first_s < stretch.start_s and local_s is not None and local_s < end_s:
            yield FireCandidate(stretch.start_s * 1000, (_gap_note(local_s, end_s),))
        return
    local_s = cursor.next_s(first_s + stretch.before_s)
    while local_s is not None and local_s < end_s:
        at_s = local_s - stretch.before_s
        if rule.gap == "shift":
            yield FireCandidate(at_s * 1000, (_gap_note(local_s, at_s + stretch.offset_s),))
        else:
            yield FireCandidate(
                at_s * 1000, (), "gap", f"{_nonexistent_time_message(local_s)}: skipped"
            )
        local_s = cursor.next_s(local_s)


def _repeated_note(local_s: int, is_second_pass: bool) -> TimingNote:
    which = "second" if is_second_pass else "first"
    return TimingNote(
        "repeated",
        f"{clock_text(local_s)} comes twice on {day_text(local_s)}, this is the {which} time",
    )


def _gap_note(local_s: int, run_at_s: int) -> TimingNote:
    day = "" if day_text(local_s) == day_text(run_at_s) else f" on {day_text(run_at_s)}"
    return TimingNote(
        "gap", f"{_nonexistent_time_message(local_s)}, runs at {clock_text(run_at_s)}{day}"
    )


def _nonexistent_time_message(local_s: int) -> str:
    return f"{clock_text(local_s)} does not exist on {day_text(local_s)}"
