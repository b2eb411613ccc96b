"""Checks that jobs of one queue and task start in order: by priority, then by due time.

The check uses the log's timestamps, so network delays do not affect it. A job may be overtaken
while its assignment is in doubt because the leader was lost. That lasts for one election, which the
tolerance allows for.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime
from itertools import accumulate
from typing import NamedTuple

from chaos.live.judge.history import Fault, History, Row

RULE = "order"
TOLERANCE_S = 1.0


class Start(NamedTuple):
    due_s: float
    started_s: float
    job_id: str


def judge(history: History) -> Iterator[Fault]:
    tolerance_s = TOLERANCE_S + history.clocks_apart_s
    for levels in _lanes(history).values():
        for priority, waiting in levels.items():
            for other, passing in levels.items():
                if priority <= other:
                    yield from _passed(waiting, passing, tolerance_s, equal=priority == other)


def _lanes(history: History) -> dict[tuple[str, str], dict[int, list[Start]]]:
    """Groups first attempts by queue, task and priority, sorted by due time."""
    at_once = {
        job_id
        for one in history.told.submissions
        for job_id in one.ids
        if not one.delay_s and not one.existed  # a duplicate says nothing about the due time
    }
    lanes: dict[tuple[str, str], dict[int, list[Start]]] = defaultdict(lambda: defaultdict(list))
    for job_id, row in history.jobs.items():
        told = history.timelines.get(job_id, ())
        first = [each for each in told if (each["event"], each["attempt"]) == ("started", 1)]
        due = _due(row, is_at_once=job_id in at_once or bool(row["schedule_id"]))
        if first and due:  # a timeline may have dropped the first attempt
            start = Start(_seconds(due), _seconds(first[0]["at"]), job_id)
            lanes[row["queue"], row["name"]][row["priority"]].append(start)
    for levels in lanes.values():
        for starts in levels.values():
            starts.sort()
    return lanes


def _due(row: Row, *, is_at_once: bool) -> str:
    """Returns when the first attempt was due, or "" if that is unknown. A delay starts when a node
    reads the request, which can be long before it is logged, and a retry overwrites the due time.
    Jobs of an unanswered submission may have had a delay."""
    if is_at_once:
        return str(row["created_at"])
    return str(row["scheduled_at"]) if row["attempt"] == 1 else ""


def _passed(
    waiting: list[Start], passing: list[Start], tolerance_s: float, *, equal: bool
) -> Iterator[Fault]:
    """Reports a job of `waiting` that was due when a job of `passing` started, but started much
    later. With `equal` priority, only a job that was due earlier must start first."""
    dues_s = [start.due_s for start in waiting]
    latest = list(accumulate(waiting, lambda one, two: max(one, two, key=_started_s)))
    for start in passing:
        until_s = start.started_s - tolerance_s
        if equal:
            until_s = min(until_s, start.due_s)
        count = bisect_left(dues_s, until_s)
        if not count:
            continue
        late = latest[count - 1]
        waited_s = late.started_s - start.started_s
        if waited_s > tolerance_s:
            text = f"job {late.job_id} was due and started {waited_s:.3f} s after {start.job_id}"
            yield Fault(RULE, text, late.job_id)
            return  # further reports would repeat this violation


def _started_s(start: Start) -> float:
    return start.started_s


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
