"""What of a forecast is for whoever asked. There may be queues by the ten thousand, so this is done
in the child, and the loop gets no more than an answer can hold."""

from __future__ import annotations

from operator import add

from msgspec.structs import replace

from cluster.insight.forecast.telling import QueueTold, Told
from cluster.insight.forecast.workforce import Viewer

LISTED_MAX = 1_000  # queues, and runs of schedules and workflows
ELSEWHERE = "too little is known of the jobs that it waits for"


def seen(told: Told, viewer: Viewer) -> Told:
    """Sums over all that he may see, and what gives people something to do first."""
    sees = viewer.sees
    queues = [each for each in told.queues if sees is None or sees.have(each.queue)]
    runs = [each for each in told.runs if sees is None or all(map(sees.have, each.queues))]
    for run in runs:
        if sees is not None and not all(map(sees.have, run.needs)):  # these would name their tasks
            run.unknown, run.few = [ELSEWHERE] if run.unknown else [], []
    waits = [0] * max((len(each.waits) for each in queues), default=0)
    for each in queues:
        waits = [*map(add, waits, map(add, each.waits, each.delayed))]
    queues = [each for each in queues if each.most]
    queues.sort(key=_urgency)
    runs.sort(key=lambda each: (each.in_time is not False, each.start_ms))
    for each in queues[:LISTED_MAX]:
        each.left, each.waits, each.delayed = each.waits[-1], [], []
    return replace(told, queues=queues[:LISTED_MAX], runs=runs[:LISTED_MAX], waiting=waits)


def _urgency(each: QueueTold) -> tuple[bool, int, int]:
    return each.empty_ms is not None, -each.waits[-1], -each.waiting
