"""Checks that two attempts of a job overlap only if the older one was fenced off."""

from collections.abc import Iterator
from itertools import combinations

from chaos.live.judge.history import Fault, History
from quorate.contrib.drill.worker_attempt_log import Run

RULE = "fenced"


def judge(history: History) -> Iterator[Fault]:
    jobs = history.jobs
    for job_id, runs in history.told.runs_by_job().items():
        row = jobs.get(job_id)
        for one, other in combinations(sorted(runs, key=lambda run: run.attempt), 2):
            if one.attempt == other.attempt or not _overlap(one, other):
                continue
            if row is not None and row["status"] == "completed" and row["attempt"] == one.attempt:
                text = f"{_tell(one, other)}; the result of attempt {one.attempt} was accepted"
                yield Fault(RULE, text, job_id)
            elif not _was_given_up(history, one):
                text = f"{_tell(one, other)}; attempt {one.attempt} was never fenced off"
                yield Fault(RULE, text, job_id)


def _overlap(one: Run, other: Run) -> bool:
    if one.ended_s is None or other.ended_s is None:
        return False  # a worker died at an unknown time
    return one.begun_s < other.ended_s and other.begun_s < one.ended_s


def _was_given_up(history: History, run: Run) -> bool:
    """Whether the timeline shows that this attempt ended without its result being used."""
    events = history.timelines.get(run.job_id, ())
    ends = [
        event["event"]
        for event in events
        if event["attempt"] == run.attempt and event["event"] not in ("started", "running")
    ]
    oldest = min((event["attempt"] for event in events if event["attempt"]), default=0)
    return "completed" not in ends and (bool(ends) or run.attempt < oldest)


def _tell(one: Run, other: Run) -> str:
    return f"attempts {one.attempt} and {other.attempt} of job {one.job_id} ran at the same time"
