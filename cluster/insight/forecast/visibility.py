"""Filters a forecast to what the caller may see, and truncates it.

This runs in the child process, so the event loop never handles tens of thousands of queues.
"""

from __future__ import annotations

from operator import add

from msgspec.structs import replace

from cluster.insight.forecast.simulation_results import QueueTold, Told
from cluster.insight.forecast.workforce import Viewer

LISTED_MAX = 1_000  # queues, and runs of schedules and workflows
ELSEWHERE = "too little is known of the jobs that it waits for"


def seen(told: Told, viewer: Viewer) -> Told:
    """Returns the queues and runs that the viewer may see, most urgent first, with their total
    backlog."""
    sees = viewer.sees
    queues = [each for each in told.queues if sees is None or sees.have(each.queue)]
    runs = [each for each in told.runs if sees is None or all(map(sees.have, each.queues))]
    for run in runs:
        # the texts would reveal hidden task names
        if sees is not None and not all(map(sees.have, run.needs)):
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
