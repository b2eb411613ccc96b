"""Compares the causes of an alert's condition with those that its incident has recorded.

Causes are problems, late dates, check-ins, failed undos, stranded or overdue tasks, lost or missing
workers, and queues that reach a cluster-wide `waiting` or `oldest` alone.
"""

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter

from msgspec.structs import replace

from cluster.actors.alerts.conditions_and_transitions import MetricReading
from cluster.actors.schedules.reason_texts import name_of
from cluster.machine.stored.alerts.rows import Cause

CAUSES_MAX = 1_000  # per incident
NAMED_MAX = 5

_order = attrgetter("name", "start")


def causes_to_record(reading: MetricReading, known: Sequence[Cause] | None) -> tuple[Cause, ...]:
    """Return the causes as an incident records them: sorted, and with adjacent ranges joined.
    Beyond `CAUSES_MAX`, the earliest ranges are joined too."""
    repairs = (each for each in reading.repairs if known is None or _is_covered(each, known))
    reported_origins = {
        origin
        for cause, origin in reading.origins.items()
        if known is None or _is_covered(origin, known) or not _is_covered(cause, known)
    }
    ordered = sorted((*reading.causes, *repairs, *reported_origins), key=_order)
    joined = _joined(ordered, 0)
    return tuple(_joined(joined, len(joined) - CAUSES_MAX)[:CAUSES_MAX])


def _joined(ordered: Sequence[Cause], gaps_to_close: int) -> list[Cause]:
    joined = list[Cause]()
    for each in ordered:
        last = joined[-1] if joined and joined[-1].name == each.name else None
        if last is not None and (each.start <= last.end or gaps_to_close > 0):
            joined[-1] = replace(last, end=max(last.end, each.end))
            gaps_to_close -= 1
        else:
            joined.append(each)
    return joined


def new_causes(reading: MetricReading, known: Sequence[Cause]) -> list[Cause]:
    """Return the causes that `known`, a result of `causes_to_record`, does not cover."""
    unknown = (each for each in reading.causes if not _is_covered(each, known))
    return [each for each in unknown if not _is_covered(reading.origins.get(each, each), known)]


def _is_covered(cause: Cause, known: Sequence[Cause]) -> bool:
    if len(known) == CAUSES_MAX and cause.name > known[-1].name:
        return True  # It cannot be recorded, so it would be new in every round.
    at = bisect_right(known, _order(cause), key=_order) - 1
    return at >= 0 and known[at].name == cause.name and cause.end <= known[at].end


def text_with_news(reading: MetricReading, new: Sequence[Cause]) -> str:
    """Return the reading's text, after the names of the new causes unless it has them all."""
    labels = (reading.causes[each] for each in new[-NAMED_MAX:])
    names = [each if isinstance(each, str) else name_of(each) for each in labels]
    if all(name in reading.text for name in names):
        return reading.text
    more = f" and {len(new) - NAMED_MAX} others" if len(new) > NAMED_MAX else ""
    return f"this now also affects {', '.join(names)}{more}; {reading.text}"
