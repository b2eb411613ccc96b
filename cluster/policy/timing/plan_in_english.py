"""Describes a plan in an English sentence, so that users notice a wrong expression before it
fires."""

from datetime import timedelta

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger, Window
from cluster.policy.timing.candidate_fire_time_type import clock_text
from quorate.wire.parsing.cron.days import DAY_S, Days
from quorate.wire.parsing.cron.fields import LAST_YEAR
from quorate.wire.parsing.cron.parse import CronExpression, parse_cron
from quorate.wire.parsing.cron.zones import format_zoned_time

TIMES_SPELLED_MAX = 6
WEEKDAYS = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
MONTHS = (
    *("", "January", "February", "March", "April", "May", "June", "July"),
    *("August", "September", "October", "November", "December"),
)
YEARS = tuple(map(str, range(LAST_YEAR + 1)))
ORDINALS = ("last", "first", "second", "third", "fourth", "fifth")
HOLIDAY_PHRASES = {
    "run": "on holidays too",
    "skip": "not on holidays",
    "previous": "on holidays the working day before",
    "next": "on holidays the working day after",
}


def describe_plan(plan: TimingPlan, schedule_id: str = "") -> str:
    """Describe a plan in one sentence. Without `schedule_id`, `H` is hashed from an empty id."""
    parts = [
        _join_words([_describe_trigger(trigger, plan, schedule_id) for trigger in plan.triggers])
    ]
    if plan.unless:
        parts.append(
            "except "
            + _join_words(
                [_describe_trigger(trigger, plan, schedule_id) for trigger in plan.unless]
            )
        )
    if plan.calendars and plan.on_holiday != "run":
        parts.append(f"{HOLIDAY_PHRASES[plan.on_holiday]} of {_join_words(list(plan.calendars))}")
    if plan.windows:
        outside = (
            "otherwise deferred until the next window"
            if plan.outside == "defer"
            else "else skipped"
        )
        parts.append(f"only {_describe_windows(plan.windows)}, {outside}")
    if plan.blackout_windows:
        parts.append(f"never {_describe_windows(plan.blackout_windows)}")
    if plan.blackouts:
        parts.append(
            f"with {len(plan.blackouts)} blackouts" if plan.blackouts[1:] else "with a blackout"
        )
    if plan.start_ms:
        parts.append(f"from {format_zoned_time(plan.start_ms, plan.timezone)}")
    if plan.end_ms:
        parts.append(f"until {format_zoned_time(plan.end_ms, plan.timezone)}")
    if plan.jitter_ms:
        parts.append(f"up to {_describe_duration(plan.jitter_ms)} later, by jitter")
    sentence = ", ".join(parts)
    return f"{sentence[0].upper()}{sentence[1:]} ({plan.timezone})."


def _describe_trigger(trigger: Trigger, plan: TimingPlan, schedule_id: str) -> str:
    if trigger.cron:
        return _describe_cron(parse_cron(trigger.cron, schedule_id))
    if trigger.every_ms:
        return f"every {_describe_duration(trigger.every_ms).removeprefix('1 ')}"
    times = [f"at {format_zoned_time(at_ms, plan.timezone)}" for at_ms in trigger.at_ms[:3]]
    more = len(trigger.at_ms) - len(times)
    return _join_words([*times, f"at {more} more times"] if more else times)


def _describe_cron(expression: CronExpression) -> str:
    days, months = _describe_days(expression.days), expression.days.months
    in_months = f"in {_describe_ranges(months, MONTHS)}" if len(months) < 12 else ""
    years = expression.days.years
    in_years = f"in {_describe_ranges(years, YEARS)}" if years else ""
    words = [_describe_times(expression), days, in_months, in_years]
    return " ".join(word for word in words if word)


def _describe_times(expression: CronExpression) -> str:
    seconds, minutes, hours = expression.seconds, expression.minutes, expression.hours
    if len(seconds) * len(minutes) * len(hours) <= TIMES_SPELLED_MAX and len(hours) < 24:
        times = [h * 3600 + m * 60 + s for h in hours for m in minutes for s in seconds]
        return f"at {_join_words([clock_text(at_s) for at_s in times])}"
    if len(seconds) > 1:
        text = _describe_steps(seconds, 60, "second")
        text += "" if len(minutes) == 60 else f" of {_describe_numbers('minute', minutes)}"
    elif seconds != (0,):
        text = f"at second {seconds[0]} of " + _describe_steps(minutes, 60, "minute").removeprefix(
            "at "
        )
    else:
        text = _describe_steps(minutes, 60, "minute")
    if len(hours) == 24:
        return text if "every" in text else f"{text} of every hour"
    return f"{text} from {_describe_ranges(hours, tuple(f'{h:02}:00' for h in range(24)), ':59')}"


def _describe_days(days: Days) -> str:
    monthly = []
    if 0 < len(days.days) < 31:
        monthly.append(f"on {_describe_numbers('day', days.days)} of the month")
    monthly += [
        "on the last day of the month"
        if not days_before_end
        else f"{days_before_end} days before the end of the month"
        for days_before_end in days.from_end
    ]
    monthly += [f"on the working day nearest to day {day} of the month" for day in days.nearest]
    if days.last_working:
        monthly.append("on the last working day of the month")
    weekly = []
    if 0 < len(days.weekdays) < 7:
        weekly.append(f"on {_describe_ranges(_monday_first(days.weekdays), (*WEEKDAYS, 'Sunday'))}")
    weekly += [
        f"on the {ORDINALS[ordinal]} {WEEKDAYS[day]} of the month" for day, ordinal in days.nth
    ]
    if len(days.days) == 31 or len(days.weekdays) == 7:
        if not days.both:
            return "every day"
        return _join_words(monthly, "or") or _join_words(weekly, "or")
    conjunction = "that is also" if days.both else "or"
    return f" {conjunction} ".join([_join_words(monthly, "or"), _join_words(weekly, "or")])


def _monday_first(weekdays: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(sorted(day or 7 for day in weekdays))


def _describe_steps(numbers: tuple[int, ...], count: int, unit: str) -> str:
    if len(numbers) == count:
        return f"every {unit}"
    step = numbers[1] - numbers[0] if len(numbers) > 1 else 0
    if step and numbers == tuple(range(0, count, step)) and count % step == 0:
        return f"every {step} {unit}s"
    return f"at {_describe_numbers(unit, numbers)}"


def _describe_numbers(unit: str, numbers: tuple[int, ...]) -> str:
    plural = "s" if len(numbers) > 1 else ""
    return f"{unit}{plural} {_describe_ranges(numbers, tuple(map(str, range(60))))}"


def _describe_ranges(numbers: tuple[int, ...], names: tuple[str, ...], end_suffix: str = "") -> str:
    """Describe the values of a cron field in words, with three or more consecutive values as `a to
    b`. With `end_suffix`, even a single value is a range, and `end_suffix` replaces the `:00` at
    its end."""
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    texts: list[str] = []
    for run in runs:
        last = names[run[-1]].removesuffix(":00") + end_suffix if end_suffix else names[run[-1]]
        if len(run) > 2 or end_suffix:
            texts.append(f"{names[run[0]]} to {last}")
        else:
            texts += [names[number] for number in run]
    return _join_words(texts)


def _describe_windows(windows: tuple[Window, ...]) -> str:
    return _join_words([_describe_window(window) for window in windows], "or")


def _describe_window(window: Window) -> str:
    text = f"between {clock_text(window.start_s)} and {clock_text(window.end_s % DAY_S)}"
    if not window.weekdays:
        return text
    names = (*WEEKDAYS[1:], WEEKDAYS[0])
    return f"{text} on {_describe_ranges(window.weekdays, names)}"


def _describe_duration(length_ms: int) -> str:
    for unit, unit_ms in (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000)):
        if length_ms % unit_ms == 0:
            return f"1 {unit}" if length_ms == unit_ms else f"{length_ms // unit_ms} {unit}s"
    seconds = timedelta(milliseconds=length_ms).total_seconds()
    return "1 second" if seconds == 1 else f"{seconds:g} seconds"


def _join_words(texts: list[str], conjunction: str = "and") -> str:
    if len(texts) < 2:
        return texts[0] if texts else ""
    return f"{', '.join(texts[:-1])} {conjunction} {texts[-1]}"
