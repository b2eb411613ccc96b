"""Shorthands that build plans and instants for the timing tests."""

from collections.abc import Mapping
from datetime import UTC, date, datetime
from itertools import islice
from typing import Any

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.policy.timing import (
    Occurrence,
    OmittedInstant,
    format_zoned_time,
    iter_instants,
    next_occurrence,
)

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
NO_CALENDARS: Mapping[str, frozenset[int]] = {}


def at(text: str) -> int:
    """Converts an ISO timestamp to milliseconds. The default time zone is UTC."""
    moment = datetime.fromisoformat(text)
    moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
    return round(moment.timestamp() * 1000)


def days(*texts: str) -> frozenset[int]:
    return frozenset(date.fromisoformat(t).toordinal() - 719_163 for t in texts)


def cron(expression: str, timezone: str = "UTC", **fields: Any) -> TimingPlan:
    return TimingPlan((Trigger(cron=expression),), timezone=timezone, **fields)


def dst(expression: str, timezone: str, gap: str = "run", repeat: str = "first") -> TimingPlan:
    return cron(expression, timezone, dst_explicit=True, gap=gap, repeat=repeat)


def steps(
    plan: TimingPlan,
    after: str,
    count: int,
    calendars: Mapping[str, frozenset[int]] = NO_CALENDARS,
    schedule_id: str = "s",
) -> list[Occurrence | OmittedInstant]:
    return list(islice(iter_instants(plan, schedule_id, at(after), calendars), count))


def shown(
    plan: TimingPlan,
    after: str,
    count: int,
    calendars: Mapping[str, frozenset[int]] = NO_CALENDARS,
) -> list[str]:
    """Returns local times without the zone name. An omitted time is prefixed with its reason."""
    lines = []
    for step in steps(plan, after, count, calendars):
        text = format_zoned_time(step.nominal_ms, plan.timezone).split("[", 1)[0]
        lines.append(f"{step.reason} {text}" if isinstance(step, OmittedInstant) else text)
    return lines


def ahead(plan: TimingPlan, after_ms: int, count: int, schedule_id: str = "s") -> list[int]:
    """Returns the nominal times from repeated calls of `next_occurrence`."""
    found: list[int] = []
    while len(found) < count:
        step = next_occurrence(plan, schedule_id, after_ms, NO_CALENDARS)
        if step is None:
            break
        after_ms = step.nominal_ms
        found.append(after_ms)
    return found
