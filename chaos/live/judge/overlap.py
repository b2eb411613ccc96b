"""Checks that a schedule that forbids overlap has at most one unfinished run at a time."""

from collections.abc import Iterator
from itertools import pairwise

from chaos.live.judge.history import Fault, History

RULE = "overlap"


def judge(history: History) -> Iterator[Fault]:
    alone = [name for name, recurrence in history.recurrences.items() if recurrence.is_alone]
    jobs = history.jobs.values()
    for schedule_id in alone:
        runs = [row for row in jobs if row["schedule_id"] == schedule_id]
        runs.sort(key=lambda row: int(row["job_id"]))
        for older, newer in pairwise(runs):
            # Both timestamps come from the log's monotonic time, and compare as strings.
            if older["finished_at"] is None or newer["created_at"] < older["finished_at"]:
                ids = f"{older['job_id']} and {newer['job_id']}"
                text = f"runs {ids} of {schedule_id} overlapped"
                yield Fault(RULE, text, newer["job_id"])
