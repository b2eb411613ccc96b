"""Validates a schedule's plan before it is committed. Errors name the field and the reason."""

from msgspec import structs

from cluster.machine.base.schedule_timing_types import TimeSpan, TimingPlan, Trigger, Window
from cluster.policy.timing.occurrence_iterator import next_occurrence
from cluster.policy.timing.schedule_time_windows import OUTSIDE_CHOICES
from cluster.policy.timing.skip_or_move_on_holidays import ON_HOLIDAY, Calendars
from cluster.policy.timing.trigger_times import DST_GAP_MODES, DST_REPEAT_MODES
from quorate.wire.parsing.cron.days import DAY_S
from quorate.wire.parsing.cron.errors import GaveUp, TimingError
from quorate.wire.parsing.cron.fields import normalize_whitespace
from quorate.wire.parsing.cron.parse import parse_cron
from quorate.wire.parsing.cron.zones import END_S, load_zone

CATCHUPS = ("skip", "one", "all")
TRIGGERS_MAX = 32
TIMES_MAX = 1_000
WINDOWS_MAX = 32
SPANS_MAX = 256
CALENDARS_MAX = 16
CATCHUP_RUNS_MAX = 10_000
JITTER_MS_MAX = 86_400_000
ALL_WEEKDAYS = tuple(range(7))


def validate_plan(
    plan: TimingPlan, schedule_id: str, now_ms: int, calendars: Calendars
) -> TimingPlan:
    """Validate a plan and return it in normalised form. Raises TimingError."""
    load_zone(plan.timezone)
    _check_choices(plan)
    plan = structs.replace(
        plan,
        triggers=_checked_triggers(plan.triggers, schedule_id, "/any_of"),
        unless=_checked_triggers(plan.unless, schedule_id, "/except"),
        calendars=_checked_calendars(plan.calendars, calendars),
        windows=_checked_windows(plan.windows, "/windows"),
        blackout_windows=_checked_windows(plan.blackout_windows, "/blackouts"),
        blackouts=_checked_blackouts(plan.blackouts),
    )
    if not plan.triggers:
        raise TimingError(
            "the schedule does not say when it fires: give a schedule, every_seconds or at"
        )
    _check_bounds(plan)
    try:
        first = next_occurrence(plan, schedule_id, now_ms, calendars)
    except GaveUp as gave_up:
        raise _too_sparse_error(plan, gave_up) from None
    if first is None:
        raise _never_fires_error(plan, now_ms)
    return plan


def _check_choices(plan: TimingPlan) -> None:
    for value, choices, field in (
        (plan.gap, DST_GAP_MODES, "/dst/gap"),
        (plan.repeat, DST_REPEAT_MODES, "/dst/overlap"),
        (plan.on_holiday, ON_HOLIDAY, "/on_holiday"),
        (plan.outside, OUTSIDE_CHOICES, "/outside_window"),
        (plan.catchup, CATCHUPS, "/catchup"),
    ):
        if value not in choices:
            name = field.rsplit("/", 1)[-1]
            raise TimingError(f"{name} cannot be {value!r}: use {', '.join(choices)}", field)
    if plan.on_holiday != "run" and not plan.calendars:
        raise TimingError(
            f"on_holiday is {plan.on_holiday!r}, but the schedule has no calendar: name "
            "one in calendars",
            "/on_holiday",
        )


def _check_bounds(plan: TimingPlan) -> None:
    if plan.end_ms and plan.end_ms <= plan.start_ms:
        raise TimingError(
            "end_at is not after start_at, so the schedule could never fire", "/end_at"
        )
    if plan.jitter_ms > JITTER_MS_MAX:
        raise TimingError("jitter_seconds can be at most 86400 (one day)", "/jitter_seconds")
    if not 1 <= plan.catchup_max <= CATCHUP_RUNS_MAX:
        raise TimingError(
            f"catchup_max_runs must be from 1 to {CATCHUP_RUNS_MAX}: to turn catch-up "
            "off, use catchup 'skip'",
            "/catchup_max_runs",
        )


def _checked_triggers(
    triggers: tuple[Trigger, ...], schedule_id: str, field: str
) -> tuple[Trigger, ...]:
    if len(triggers) > TRIGGERS_MAX:
        raise TimingError(
            f"a schedule can list at most {TRIGGERS_MAX} triggers in `any_of` or in `except`", field
        )
    is_single = field == "/any_of" and len(triggers) == 1
    return tuple(
        _checked_trigger(trigger, schedule_id, "" if is_single else f"{field}/{index}")
        for index, trigger in enumerate(triggers)
    )


def _checked_trigger(trigger: Trigger, schedule_id: str, field: str) -> Trigger:
    if (trigger.cron != "") + (trigger.every_ms > 0) + (trigger.at_ms != ()) != 1:
        raise TimingError(
            "give exactly one of schedule, every_seconds and at to say when the schedule fires",
            field or "/schedule",
        )
    if trigger.cron:
        try:
            parse_cron(trigger.cron, schedule_id)
        except TimingError as error:
            raise TimingError(str(error), f"{field}/schedule") from None
        return Trigger(cron=normalize_whitespace(trigger.cron))
    if len(trigger.at_ms) > TIMES_MAX:
        raise TimingError(
            f"a schedule's `at` list can have at most {TIMES_MAX} times", f"{field}/at"
        )
    if any(at_ms >= END_S * 1000 for at_ms in trigger.at_ms):
        raise TimingError(
            "a time is too far in the future: use one before the year 9990", f"{field}/at"
        )
    return structs.replace(trigger, at_ms=tuple(sorted(set(trigger.at_ms))))


def _checked_calendars(names: tuple[str, ...], calendars: Calendars) -> tuple[str, ...]:
    if len(names) > CALENDARS_MAX:
        raise TimingError(
            f"at most {CALENDARS_MAX} calendars can be named in one schedule", "/calendars"
        )
    for index, name in enumerate(names):
        if name not in calendars:
            existing_names = ", ".join(sorted(calendars)[:5]) or "the cluster has no calendars yet"
            raise TimingError(
                f"there is no calendar {name!r} ({existing_names}): create it first",
                f"/calendars/{index}",
            )
    return tuple(dict.fromkeys(names))


def _checked_windows(windows: tuple[Window, ...], field: str) -> tuple[Window, ...]:
    if len(windows) > WINDOWS_MAX:
        raise TimingError(f"at most {WINDOWS_MAX} windows fit into one schedule", field)
    return tuple(
        _checked_window(window, f"{field}/{index}") for index, window in enumerate(windows)
    )


def _checked_window(window: Window, field: str) -> Window:
    if window.start_s >= DAY_S:
        raise TimingError("a window must open between 00:00 and 23:59", f"{field}/from")
    if window.end_s > DAY_S:
        raise TimingError("a window must close between 00:00 and 24:00", f"{field}/to")
    if window.start_s == window.end_s:
        raise TimingError(
            "this window never opens because its start and end are the same: for the "
            "whole day, write 00:00 to 24:00",
            f"{field}/to",
        )
    if any(day not in ALL_WEEKDAYS for day in window.weekdays):
        raise TimingError(
            "a weekday must be one of mon tue wed thu fri sat sun", f"{field}/weekdays"
        )
    weekdays = tuple(sorted(set(window.weekdays)))
    return structs.replace(window, weekdays=() if weekdays == ALL_WEEKDAYS else weekdays)


def _checked_blackouts(spans: tuple[TimeSpan, ...]) -> tuple[TimeSpan, ...]:
    """Validate blackout spans, and return them sorted with overlapping ones merged."""
    if len(spans) > SPANS_MAX:
        raise TimingError(f"at most {SPANS_MAX} blackouts fit into one schedule", "/blackouts")
    merged: list[TimeSpan] = []
    for index, span in enumerate(spans):
        if span.until_ms <= span.from_ms:
            raise TimingError("this blackout must end after it starts", f"/blackouts/{index}/to")
    for span in sorted(spans, key=lambda span: span.from_ms):
        if merged and span.from_ms <= merged[-1].until_ms:
            merged[-1] = TimeSpan(merged[-1].from_ms, max(merged[-1].until_ms, span.until_ms))
        else:
            merged.append(span)
    return tuple(merged)


def _never_fires_error(plan: TimingPlan, now_ms: int) -> TimingError:
    if plan.end_ms and plan.end_ms <= now_ms:
        return TimingError("end_at has passed, so the schedule would never fire", "/end_at")
    if all(trigger.at_ms and trigger.at_ms[-1] <= now_ms for trigger in plan.triggers):
        field = "/at" if len(plan.triggers) == 1 else "/any_of"
        return TimingError("every time in the schedule has passed, so it would never fire", field)
    restrictions = _restrictions(plan)
    if not restrictions:
        return TimingError(
            "the schedule never fires again: write an expression that matches a future time"
        )
    names = " and ".join(name for _, name in restrictions)
    return TimingError(
        f"the schedule never fires, because all its times are excluded by {names}: relax "
        "these restrictions",
        restrictions[0][0],
    )


def _too_sparse_error(plan: TimingPlan, gave_up: GaveUp) -> TimingError:
    restrictions = _restrictions(plan)
    names = " and ".join(name for _, name in restrictions)
    return TimingError(
        f"the schedule never fires, or hardly ever: {gave_up}, because they are excluded "
        f"by {names}; write an expression that matches only the times that should run",
        restrictions[0][0] if restrictions else "/schedule",
    )


def _restrictions(plan: TimingPlan) -> list[tuple[str, str]]:
    """Return the field and description of each setting that can exclude instants."""
    reasons = [
        ("/except", "the exceptions", plan.unless),
        ("/on_holiday", "the calendars", plan.calendars if plan.on_holiday != "run" else ()),
        ("/windows", "the windows", plan.windows if plan.outside == "skip" else ()),
        ("/blackouts", "the blackouts", plan.blackouts or plan.blackout_windows),
        ("/end_at", "end_at", plan.end_ms),
    ]
    return [(field, name) for field, name, value in reasons if value]
