"""Iterates over a plan's occurrences by applying triggers, then calendars, windows and blackouts,
and finally a deterministic jitter.

Every stage can start at any instant and yields the same sequence from there on, so a caller needs
to remember only the last occurrence.
"""

from bisect import bisect_right
from collections.abc import Generator, Iterator
from functools import lru_cache
from zlib import crc32

from msgspec import Struct, structs

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.policy.timing.candidate_fire_time_type import FireCandidate, TimingNote, clock_text
from cluster.policy.timing.schedule_time_windows import (
    apply_windows,
    closes_at_s,
    is_open,
    opens_at_s,
)
from cluster.policy.timing.skip_or_move_on_holidays import Calendars, apply_holidays, holidays_of
from cluster.policy.timing.trigger_times import CandidateSource, next_every_ms, trigger_candidates
from quorate.wire.parsing.cron.days import DAY_S, YEARS_MAX, next_matching_day
from quorate.wire.parsing.cron.errors import GaveUp
from quorate.wire.parsing.cron.parse import CronExpression, depends_on_schedule_id, parse_cron
from quorate.wire.parsing.cron.zones import Zone, format_zoned_time, load_zone

DAYS_MAX = 366  # The most days that `resume_ms` skips in one jump.

CACHE_PIPELINES_MAX = 4096
CACHE_NEXT_MAX = 16_384
STEPS_MAX = 100_000  # instants examined per search: a second or two, for unusual plans only
HORIZON_MS = (
    (YEARS_MAX + 1) * 366 * DAY_S * 1000
)  # A plan without a run in this period counts as ended, like a plain cron expression.
SEARCHED_MAX = 1_000_000  # the limit for `search_in_steps`, which yields between steps

type Steps[T] = Generator[None, None, T]  # other tasks may run at each yield


def resume_ms(plan: TimingPlan, tz: Zone, hit: FireCandidate, hash_id: str) -> int:
    """Return the time from which to continue the search for the next run, after a candidate fire
    time (`hit`) that is omitted. Nothing runs in between.

    This lets the search skip whole ranges: a schedule that fires every second has 86,400 instants
    on a holiday. A jump stops at a change of the UTC offset, because a local time may repeat there.
    """
    at_s = hit.at_ms // 1000
    upto_s = 0
    if hit.reason == "blackout":
        end_ms = blackout_end_ms(plan, hit.at_ms)
        if end_ms:
            return max(hit.at_ms, end_ms - 1)
        upto_s = closes_at_s(plan.blackout_windows, tz, at_s)
    elif hit.reason == "excluded":
        upto_s = _excluded_until_s(plan, tz, at_s, hash_id)
    elif hit.reason == "window":
        upto_s = opens_at_s(plan.windows, tz, at_s) or 0
    elif hit.reason == "holiday" and plan.on_holiday == "skip":
        upto_s = tz.instant_s((tz.local_s(at_s) // DAY_S + 1) * DAY_S)
        upto_s = min(upto_s, next(tz.stretches(at_s)).end_s)
    return max(hit.at_ms, upto_s * 1000 - 1)


def _excluded_until_s(plan: TimingPlan, tz: Zone, at_s: int, hash_id: str) -> int:
    """Return the end of the consecutive local days from `at_s` on that a schedule's `except` rule
    excludes completely, or 0.

    Return 0 near a clock change, and if a run from another day could be moved into this one.
    """
    if plan.on_holiday not in ("run", "skip") or (plan.windows and plan.outside == "defer"):
        return 0
    stretch = next(tz.stretches(at_s))
    day = (at_s + stretch.offset_s) // DAY_S
    from_s, until_s = day * DAY_S - stretch.offset_s, (day + 1) * DAY_S - stretch.offset_s
    last_day = (next(tz.stretches(from_s - DAY_S)).end_s - until_s) // DAY_S + day - 1
    exceptions = [parse_cron(trigger.cron, hash_id) for trigger in plan.unless if trigger.cron]
    for exception in exceptions:
        if (
            day <= last_day
            and next_matching_day(exception.days, day) == day
            and all(_covers(exception, trigger, hash_id) for trigger in plan.triggers)
        ):
            later_days = range(day + 1, min(last_day, day + DAYS_MAX) + 1)
            first_free_day = next(
                (
                    later_day
                    for later_day in later_days
                    if next_matching_day(exception.days, later_day) != later_day
                ),
                later_days.stop,
            )
            return first_free_day * DAY_S - stretch.offset_s
    return 0


def _covers(exception: CronExpression, trigger: Trigger, hash_id: str) -> bool:
    """Return whether a schedule's `except` rule, on its days, matches every time of day at which
    the trigger can fire."""
    if trigger.cron:
        other = parse_cron(trigger.cron, hash_id)
        return (
            set(exception.seconds) >= set(other.seconds)
            and set(exception.minutes) >= set(other.minutes)
            and set(exception.hours) >= set(other.hours)
        )
    times = len(exception.seconds) * len(exception.minutes) * len(exception.hours)
    instants = trigger.at_ms or (trigger.anchor_ms, trigger.every_ms)
    return times == DAY_S and not any(at_ms % 1000 for at_ms in instants)


def jitter_ms(schedule_id: str, nominal_ms: int, bound_ms: int) -> int:
    """Return the jitter of an occurrence, in [0, bound_ms). It is a hash of the schedule id and the
    nominal time, so it is deterministic."""
    if bound_ms < 1:
        return 0
    # With a single checksum, neighbouring instants would get similar results.
    text = f"{nominal_ms}/{schedule_id}".encode()
    return (crc32(text) << 32 | crc32(text[::-1])) % bound_ms


def fire_ms(schedule_id: str, nominal_ms: int, following_ms: int | None, bound_ms: int) -> int:
    """Return an occurrence's fire time. It is never after the next nominal time, to keep the
    order."""
    jittered_ms = nominal_ms + jitter_ms(schedule_id, nominal_ms, bound_ms)
    return jittered_ms if following_ms is None else min(jittered_ms, following_ms)


class Occurrence(Struct, frozen=True, gc=False):
    """One planned run. `nominal_ms` is its time in the plan and identifies it. `fire_ms` is when it
    launches, after jitter."""

    nominal_ms: int
    fire_ms: int
    notes: tuple[TimingNote, ...] = ()


class OmittedInstant(Struct, frozen=True, gc=False):
    """An instant that the triggers match but that does not run. `reason` is "gap", "holiday",
    "blackout", "window" or "excluded"."""

    nominal_ms: int
    reason: str
    text: str


def iter_instants(
    plan: TimingPlan, schedule_id: str, after_ms: int, calendars: Calendars
) -> Iterator[Occurrence | OmittedInstant]:
    """Lazily yield all occurrences and omitted instants strictly after `after_ms`, in order."""
    return (
        instant
        for instant in walk_in_steps(plan, schedule_id, after_ms, calendars)
        if instant is not None
    )


def walk_in_steps(
    plan: TimingPlan,
    schedule_id: str,
    after_ms: int,
    calendars: Calendars,
    *,
    skip_omitted: bool = False,
) -> Iterator[Occurrence | OmittedInstant | None]:
    """Iterate like `iter_instants`, but also yield None during long searches, so that other tasks
    can run.

    Such a search happens for a run with jitter, which needs the time of the following run. With
    `skip_omitted`, most omitted instants are skipped, and the walk ends if no run comes within
    HORIZON_MS.
    """
    pending_hit: FireCandidate | None = None
    pipeline, run_ms = _pipeline_of(plan, schedule_id, calendars), after_ms
    hits = _bounded(plan, pipeline, after_ms)
    while (hit := next(hits, None)) is not None:
        if pending_hit is not None:
            # An omitted hit does not bound the jitter, and omissions may last for months.
            following_ms = None if hit.reason else hit.at_ms
            yield (yield from _jittered(plan, schedule_id, pending_hit, following_ms, calendars))
            pending_hit = None
        if not hit.reason:
            run_ms = hit.at_ms
        elif skip_omitted:
            if hit.at_ms > run_ms + HORIZON_MS:
                return
            from_ms = resume_ms(plan, load_zone(plan.timezone), hit, _key(plan, schedule_id)[1])
            hits = _bounded(plan, pipeline, from_ms) if from_ms > hit.at_ms else hits
        if hit.reason:
            yield OmittedInstant(hit.at_ms, hit.reason, hit.text)
        elif plan.jitter_ms:
            pending_hit = hit
        else:
            yield Occurrence(hit.at_ms, hit.at_ms, hit.notes)
    if pending_hit is not None:
        yield (yield from _jittered(plan, schedule_id, pending_hit, None, calendars))


def next_occurrence(
    plan: TimingPlan, schedule_id: str, after_ms: int, calendars: Calendars
) -> Occurrence | None:
    """Return the first occurrence strictly after `after_ms`, or None if there is none.

    Raises GaveUp if STEPS_MAX instants in a row are omitted, which leaves the result unknown.
    """
    if _is_interval(plan):
        at_ms = next_every_ms(plan.triggers[0].anchor_ms, plan.triggers[0].every_ms, after_ms)
        return Occurrence(at_ms, at_ms)
    key = _key(plan, schedule_id)
    holidays = holidays_of(plan, calendars)
    hit = _next_hit(*key, holidays, after_ms)
    if hit is None:
        return None
    if not plan.jitter_ms:
        return Occurrence(hit.at_ms, hit.at_ms, hit.notes)
    return _run_to_end(_jittered(plan, schedule_id, hit, None, calendars))


def may_omit(plan: TimingPlan) -> bool:
    """Return whether the plan can omit instants that its triggers match."""
    return bool(
        plan.unless
        or plan.blackouts
        or plan.blackout_windows
        or (plan.windows and plan.outside == "skip")
        or (plan.calendars and plan.on_holiday == "skip")
        or plan.gap == "skip"
    )


def search_in_steps(
    plan: TimingPlan, schedule_id: str, after_ms: int, calendars: Calendars
) -> Steps[Occurrence | None]:
    """Find the next occurrence like `next_occurrence`, but yield between steps and search
    further."""
    key = _key(plan, schedule_id)
    until_ms = after_ms + HORIZON_MS
    hit = yield from _search(*key, holidays_of(plan, calendars), after_ms, until_ms, SEARCHED_MAX)
    if hit is None:
        return None
    return (yield from _jittered(plan, schedule_id, hit, None, calendars))


def interval_start(
    plan: TimingPlan, schedule_id: str, nominal_ms: int, calendars: Calendars, guess_ms: int = 0
) -> Steps[int]:
    """Return the start of a run's data interval: the last occurrence before `nominal_ms`.

    The plan's start and end are ignored, so that the first run has a whole interval too. If nothing
    comes before, as for the first of a list of times, the interval is empty. `guess_ms` is an
    earlier occurrence, if the caller knows one.
    """
    try:
        return (
            yield from _previous_occurrence_ms(plan, schedule_id, nominal_ms, calendars, guess_ms)
        )
    except GaveUp:
        return nominal_ms  # The plan omits too many instants in a row. The run still starts.


def _previous_occurrence_ms(
    plan: TimingPlan, schedule_id: str, nominal_ms: int, calendars: Calendars, guess_ms: int
) -> Steps[int]:
    """Return the time of the schedule's last occurrence before `nominal_ms`. Plans can only be
    walked forwards, so this looks ever further back until it finds an occurrence, and then
    bisects."""
    unbounded = structs.replace(plan, start_ms=0, end_ms=0, jitter_ms=0)

    def first_after(after_ms: int) -> Steps[int]:
        """Return the first occurrence after `after_ms` and strictly before `nominal_ms`, or 0."""
        yield
        if may_omit(unbounded):
            key, holidays = _key(unbounded, schedule_id), holidays_of(plan, calendars)
            hit = yield from _search(*key, holidays, after_ms, nominal_ms, SEARCHED_MAX)
            at_ms = hit.at_ms if hit is not None else 0
        else:
            found = next_occurrence(unbounded, schedule_id, after_ms, calendars)
            at_ms = found.nominal_ms if found is not None else 0
        return at_ms if at_ms < nominal_ms else 0

    best_ms, span_ms = guess_ms, 60_000
    while not best_ms:
        best_ms = yield from first_after(max(nominal_ms - span_ms, 0))
        if not best_ms and span_ms > min(nominal_ms, HORIZON_MS):
            every_ms = plan.triggers[0].every_ms if len(plan.triggers) == 1 else 0
            return max(nominal_ms - every_ms, 1)
        span_ms *= 12
    until_ms = nominal_ms  # Invariant: no occurrence lies between this and `nominal_ms`.
    while following_ms := (yield from first_after(best_ms)):
        middle_ms = (following_ms + until_ms) // 2
        later_ms = yield from first_after(middle_ms)
        best_ms, until_ms = (later_ms, until_ms) if later_ms else (following_ms, middle_ms)
    return best_ms


@lru_cache(maxsize=CACHE_NEXT_MAX)
def _next_hit(
    plan: TimingPlan, hash_id: str, holidays: frozenset[int], after_ms: int
) -> FireCandidate | None:
    """Return the next candidate fire time after `after_ms` that no holiday, window or other rule
    omits. Schedules with the same plan share the cached result."""
    until_ms = after_ms + HORIZON_MS
    return _run_to_end(_search(plan, hash_id, holidays, after_ms, until_ms, STEPS_MAX))


def _run_to_end[T](work: Steps[T]) -> T:
    while True:
        try:
            next(work)
        except StopIteration as done:
            answer: T = done.value
            return answer


def _search(
    plan: TimingPlan,
    hash_id: str,
    holidays: frozenset[int],
    after_ms: int,
    until_ms: int,
    steps_max: int,
) -> Steps[FireCandidate | None]:
    """Return the first candidate fire time after `after_ms` that no rule omits, or None if there is
    none up to `until_ms`."""
    pipeline = _pipeline(plan, hash_id, holidays)
    tz = load_zone(plan.timezone)
    hits = _bounded(plan, pipeline, after_ms)
    for _ in range(steps_max):
        hit = next(hits, None)
        if hit is None or not hit.reason:
            return hit
        if hit.at_ms > until_ms:
            return None
        from_ms = resume_ms(plan, tz, hit, hash_id)
        if from_ms > hit.at_ms:
            hits = _bounded(plan, pipeline, from_ms)
        yield
    raise GaveUp(f"none of the schedule's next {steps_max} planned times leads to a run")


def _bounded(plan: TimingPlan, hits: CandidateSource, after_ms: int) -> Iterator[FireCandidate]:
    """Yield the candidate fire times within the plan's [start, end), at most one per instant."""
    last_ms = after_ms = max(after_ms, plan.start_ms - 1)
    for hit in hits(after_ms):
        if plan.end_ms and hit.at_ms >= plan.end_ms:
            return
        if hit.at_ms > last_ms:
            last_ms = hit.at_ms
            yield hit


def _pipeline_of(plan: TimingPlan, schedule_id: str, calendars: Calendars) -> CandidateSource:
    holidays = holidays_of(plan, calendars)
    return _pipeline(*_key(plan, schedule_id), holidays)


@lru_cache(maxsize=CACHE_PIPELINES_MAX)
def _pipeline(plan: TimingPlan, hash_id: str, holidays: frozenset[int]) -> CandidateSource:
    tz = load_zone(plan.timezone)
    hits = trigger_candidates(plan, hash_id)
    hits = apply_holidays(plan, tz, holidays, hits)
    hits = apply_windows(plan, tz, hits)
    return outside_blackouts(plan, tz, hits)


@lru_cache(maxsize=CACHE_NEXT_MAX)
def _cache_key(plan: TimingPlan) -> tuple[TimingPlan, bool]:
    """Return the plan without jitter and catch-up settings, as a cache key, and whether its
    instants depend on the schedule's id."""
    crons = [trigger.cron for trigger in (*plan.triggers, *plan.unless) if trigger.cron]
    uses_id = any(map(depends_on_schedule_id, crons))
    return structs.replace(plan, jitter_ms=0, catchup="one", catchup_max=1), uses_id


def _key(plan: TimingPlan, schedule_id: str) -> tuple[TimingPlan, str]:
    base_plan, uses_id = _cache_key(plan)
    return base_plan, schedule_id if uses_id else ""


def _is_interval(plan: TimingPlan) -> bool:
    return (
        len(plan.triggers) == 1
        and plan.triggers[0].every_ms > 0
        and not (plan.unless or plan.calendars or plan.windows or plan.blackouts)
        and not (plan.blackout_windows or plan.start_ms or plan.end_ms or plan.jitter_ms)
    )


def _jittered(
    plan: TimingPlan,
    schedule_id: str,
    hit: FireCandidate,
    following_ms: int | None,
    calendars: Calendars,
) -> Steps[Occurrence]:
    """Turn a candidate fire time into an occurrence by adding the schedule's jitter. Jitter must
    not pass the next run, which is looked up if `following_ms` is None."""
    if not plan.jitter_ms:
        return Occurrence(hit.at_ms, hit.at_ms, hit.notes)
    at_ms = fire_ms(schedule_id, hit.at_ms, following_ms, plan.jitter_ms)
    if following_ms is None and at_ms > hit.at_ms:
        following_ms = yield from _next_run_ms(plan, schedule_id, hit.at_ms, at_ms, calendars)
        at_ms = fire_ms(schedule_id, hit.at_ms, following_ms, plan.jitter_ms)
    notes = hit.notes
    if at_ms > hit.at_ms:
        notes = (
            *notes,
            TimingNote(
                "jitter", f"{_duration_text(at_ms - hit.at_ms)} later than planned, by its jitter"
            ),
        )
    return Occurrence(hit.at_ms, at_ms, notes)


def _duration_text(length_ms: int) -> str:
    minutes, seconds = divmod(round(length_ms / 1000), 60)
    return f"{minutes} min {seconds} s" if minutes else f"{length_ms / 1000:.3g} s"


def _next_run_ms(
    plan: TimingPlan, schedule_id: str, after_ms: int, until_ms: int, calendars: Calendars
) -> Steps[int | None]:
    """Return the time of the next run, or None. The search may stop at `until_ms`."""
    key, holidays = _key(plan, schedule_id), holidays_of(plan, calendars)
    try:
        if may_omit(plan):
            hit = yield from _search(*key, holidays, after_ms, until_ms, STEPS_MAX)
        else:
            hit = _next_hit(*key, holidays, after_ms)
    except GaveUp:
        return None  # No run comes soon.
    return hit.at_ms if hit is not None else None


def outside_blackouts(plan: TimingPlan, tz: Zone, hits: CandidateSource) -> CandidateSource:
    """Wrap a source of candidate fire times so that those inside a blackout are marked as omitted.
    A blackout is a period in which a schedule launches nothing, whatever its triggers say."""
    if not plan.blackouts and not plan.blackout_windows:
        return hits
    return lambda after_ms: _mark_blackouts(plan, tz, hits(after_ms))


def blackout_end_ms(plan: TimingPlan, at_ms: int) -> int:
    """Return the end of the blackout span that contains this instant, or 0."""
    at = bisect_right(plan.blackouts, at_ms, key=lambda span: span.from_ms)
    return plan.blackouts[at - 1].until_ms if at and at_ms < plan.blackouts[at - 1].until_ms else 0


def _mark_blackouts(
    plan: TimingPlan, tz: Zone, hits: Iterator[FireCandidate]
) -> Iterator[FireCandidate]:
    for hit in hits:
        text = "" if hit.reason else _blackout_text(plan, tz, hit.at_ms)
        yield FireCandidate(hit.at_ms, (), "blackout", text) if text else hit


def _blackout_text(plan: TimingPlan, tz: Zone, at_ms: int) -> str:
    if until_ms := blackout_end_ms(plan, at_ms):
        return f"in a blackout until {format_zoned_time(until_ms, plan.timezone)}"
    local_s = tz.local_s(at_ms // 1000)
    if plan.blackout_windows and is_open(plan.blackout_windows, local_s):
        return f"{clock_text(local_s)} is in a daily blackout"
    return ""
