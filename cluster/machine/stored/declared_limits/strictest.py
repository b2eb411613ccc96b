"""Combines the limits that several releases declare into one limit that keeps them all.

The result has the lowest concurrency, the slowest rate with the smallest burst, and the lowest
breaker with the longest pause between probes. It is adaptive if any release's limit is.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from cluster.machine.stored.limits.rows import (
    NO_RATE,
    PROBE_MS,
    Limit,
    LimitField,
    LimitSubject,
    Rate,
)


class ReleaseLimit(NamedTuple):
    release: str
    limit: Limit


def limits_by_subject(
    releases: Iterable[tuple[str, Sequence[Limit]]],
) -> dict[LimitSubject, list[ReleaseLimit]]:
    """Return what each release gives each subject, in the order of the releases. A key's value
    inherits only from the limit for all values that the same release declares."""
    indexed = [(name, {each.subject: each for each in limits}) for name, limits in releases]
    subjects = dict.fromkeys(subject for _, limits in indexed for subject in limits)
    return {
        subject: [
            ReleaseLimit(name, limit)
            for name, limits in indexed
            if (limit := _limit_of(subject, limits)) is not None
        ]
        for subject in subjects
    }


def _limit_of(subject: LimitSubject, limits: dict[LimitSubject, Limit]) -> Limit | None:
    own = limits.get(subject)
    fallback = limits.get(subject._replace(value="")) if subject.value else None
    return own if fallback is None else (own or Limit(*subject)).filled_in(fallback)


def strictest(declared: Sequence[ReleaseLimit]) -> Limit:
    """Return a limit that allows no start that one of these would refuse."""
    limits = [each.limit for each in declared]
    breakers = [each for each in limits if each.breaker]
    return replace(
        limits[0],
        concurrency=min((each.concurrency for each in limits if each.concurrency), default=0),
        is_adaptive=any(each.is_adaptive for each in limits),
        rate=_strictest_rate([each.rate for each in limits if each.rate.count]),
        breaker=min((each.breaker for each in breakers), default=0),
        probe_ms=max((each.probe_ms or PROBE_MS for each in breakers), default=0),
        budgets=tuple(dict.fromkeys(budget for each in limits for budget in each.budgets)),
    )


def _strictest_rate(rates: Sequence[Rate]) -> Rate:
    """Return the slowest rate, with the smallest burst. A low rate without a burst catches up on
    late starts, which only a rate of the same form and period is sure to allow."""
    if not rates:
        return NO_RATE
    slowest = max(rates, key=lambda each: each.interval_ns)
    burst = min(map(_burst_of, rates))
    are_alike = all(each.period_ms == slowest.period_ms and not each.burst for each in rates)
    if burst == _burst_of(slowest) and (are_alike or not slowest.is_single):
        return slowest
    return replace(slowest, burst=burst, tolerance_ns=burst * slowest.interval_ns)


def _burst_of(rate: Rate) -> int:
    return rate.tolerance_ns // max(rate.interval_ns, 1)


def binding(declared: Sequence[ReleaseLimit], field: LimitField) -> ReleaseLimit | None:
    """Return the first release that has the strictest value of a field, if any sets it."""
    setting = [each for each in declared if field in each.limit.fields]
    return min(setting, key=lambda each: _allowance(each.limit, field), default=None)


def _allowance(limit: Limit, field: LimitField) -> tuple[int, ...]:
    if field == "rate":
        return -limit.rate.interval_ns, limit.rate.tolerance_ns
    if field == "budget":
        return tuple(each.units for each in limit.budgets)
    if field == "breaker":
        return (limit.breaker,)
    return limit.concurrency, not limit.is_adaptive
