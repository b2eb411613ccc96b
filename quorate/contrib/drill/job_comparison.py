"""Compares two readings of the same jobs, field by field. It works on the API's JSON, so fields
that later releases add are compared automatically."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from ...clients.response_types import FINISHED

Job = Mapping[str, Any]
Jobs = Mapping[str, Job]

# Fields that may change when a user's job makes progress during the drill.
MOVING = frozenset(
    {"status", "reason", "attempt", "failures", "scheduled_at", "next_run", "started_at",
     "finished_at", "worker_id", "error_message", "error_type", "output", "progress"}
)  # fmt: skip
# Fields that depend on the time of the request and on the available workers.
VOLATILE_FIELDS = frozenset({"reason", "next_run", "progress"})


def by_status(jobs: Iterable[Job]) -> dict[str, int]:
    return dict(Counter(str(job["status"]) for job in jobs))


def unchanged(before: Jobs, after: Jobs) -> list[str]:
    """Compares jobs that must not have changed. Returns one line per different field or missing
    job."""
    return _each(before, after, lambda a, b: _fields(a, b, VOLATILE_FIELDS))


def unexpected_changes(before: Jobs, after: Jobs) -> list[str]:
    """Compares two readings of users' jobs, and returns the differences that are not allowed.

    A finished job must be unchanged. Any other job may only have progressed.
    """
    return _each(before, after, _progress_differences)


def without_ended_before_backup(first: Jobs, second: Jobs, restored: Jobs) -> dict[str, Job]:
    """Returns `first` without the jobs that are missing from `restored` and finished in `second`.
    They may have ended before the backup, in which case only the history has them."""
    return {
        i: job
        for i, job in first.items()
        if i in restored or (i in second and second[i]["status"] not in FINISHED)
    }


def restore_differences(first: Jobs, second: Jobs, restored: Jobs) -> list[str]:
    """Compares restored jobs with readings from before (`first`) and after (`second`) the backup.
    They must match, except that running jobs have lost their attempt."""
    still = {i: job for i, job in first.items() if second.get(i) == job}
    running = {i: job for i, job in still.items() if job["status"] == "running"}
    quiet = {i: job for i, job in still.items() if i not in running}
    moved = {i: job for i, job in first.items() if i not in still}
    return (
        unchanged(quiet, restored)
        + _each(running, restored, _given_up)
        + _each(moved, restored, lambda a, b: _fields(a, b, MOVING))
    )


def _each(before: Jobs, after: Jobs, judge: Any) -> list[str]:
    found: list[str] = []
    for job_id, job in before.items():
        other = after.get(job_id)
        if other is None:
            found.append(f"job {job_id} ({job['status']}) is missing")
        else:
            found += [f"job {job_id}: {text}" for text in judge(job, other)]
    return found


def _fields(a: Job, b: Job, but: frozenset[str]) -> list[str]:
    names = [name for name in dict.fromkeys([*a, *b]) if name not in but]
    return [
        f"{name} was {_short(a.get(name))}, is {_short(b.get(name))}"
        for name in names
        if a.get(name) != b.get(name)
    ]


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _progress_differences(a: Job, b: Job) -> list[str]:
    if a["status"] in FINISHED:
        return _fields(a, b, VOLATILE_FIELDS)
    found = _fields(a, b, MOVING)
    for name in ("attempt", "failures"):
        if b.get(name, 0) < a.get(name, 0):
            found.append(f"{name} fell from {a[name]} to {b.get(name)}")
    return found


def _given_up(a: Job, b: Job) -> list[str]:
    """Checks a job that was running in the lost cluster. It must have one more failure, and if it
    has started again, a higher attempt number."""
    found = _fields(a, b, MOVING)
    has_begun = b["status"] in ("running", "completed")
    is_next = b["attempt"] > a["attempt"] if has_begun else b["attempt"] == a["attempt"]
    if not is_next or b["failures"] != a["failures"] + 1:
        found.append(
            f"attempt {a['attempt']} was not used up (attempt {b['attempt']}, "
            f"failures {b['failures']}, {b['status']})"
        )
    return found
