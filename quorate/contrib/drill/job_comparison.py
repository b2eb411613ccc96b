"""Compares two readings of the same jobs, field by field. It works on the API's JSON, so fields
that later releases add are compared automatically."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from ...clients.response_types import FINISHED

Job = Mapping[str, Any]
Jobs = Mapping[str, Job]

# Fields that may change when a user's job makes progress during the drill.
MOVING = frozenset(
    {"status", "reason", "attempt", "failures", "scheduled_at", "next_run", "started_at",
     "finished_at", "worker_id", "error_message", "error_type", "output", "progress",
     "expires_at"}
)  # fmt: skip
# Fields that depend on the time of the request and on the available workers.
VOLATILE_FIELDS = frozenset({"reason", "next_run", "progress"})


def count_by_status(jobs: Iterable[Job]) -> dict[str, int]:
    return dict(Counter(str(job["status"]) for job in jobs))


def strict_differences(before: Jobs, after: Jobs) -> list[str]:
    """Compares jobs that must not have changed. Returns one line per different field or missing
    job."""
    return _compare_jobs(before, after, lambda a, b: _field_differences(a, b, VOLATILE_FIELDS))


def unexpected_changes(before: Jobs, after: Jobs) -> list[str]:
    """Compares two readings of users' jobs, and returns the differences that are not allowed.

    A finished job must be unchanged. Any other job may only have progressed.
    """
    return _compare_jobs(before, after, _progress_differences)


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
    stable = {i: job for i, job in first.items() if second.get(i) == job}
    running = {i: job for i, job in stable.items() if job["status"] == "running"}
    not_running = {i: job for i, job in stable.items() if i not in running}
    changed = {i: job for i, job in first.items() if i not in stable}
    return (
        strict_differences(not_running, restored)
        + _compare_jobs(running, restored, _lost_attempt_differences)
        + _compare_jobs(changed, restored, lambda a, b: _field_differences(a, b, MOVING))
    )


def _compare_jobs(before: Jobs, after: Jobs, compare: Any) -> list[str]:
    differences: list[str] = []
    for job_id, job in before.items():
        other = after.get(job_id)
        if other is None:
            differences.append(f"job {job_id} ({job['status']}) is missing")
        else:
            differences += [f"job {job_id}: {text}" for text in compare(job, other)]
    return differences


def _field_differences(a: Job, b: Job, ignored: frozenset[str]) -> list[str]:
    names = [name for name in dict.fromkeys([*a, *b]) if name not in ignored]
    return [
        f"{name} was {_short_repr(a.get(name))}, is {_short_repr(b.get(name))}"
        for name in names
        if a.get(name) != b.get(name)
    ]


def _short_repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _progress_differences(a: Job, b: Job) -> list[str]:
    if a["status"] in FINISHED:
        return _field_differences(a, b, VOLATILE_FIELDS)
    differences = _field_differences(a, b, MOVING)
    for name in ("attempt", "failures"):
        if b.get(name, 0) < a.get(name, 0):
            differences.append(f"{name} fell from {a[name]} to {b.get(name)}")
    return differences


def _lost_attempt_differences(a: Job, b: Job) -> list[str]:
    """Checks a job that was running in the lost cluster. If it has started again, it must have a
    higher attempt number. The lost attempt counts as a failure only for some jobs."""
    differences = _field_differences(a, b, MOVING)
    has_restarted = b["status"] in ("running", "completed")
    is_attempt_valid = (
        b["attempt"] > a["attempt"] if has_restarted else b["attempt"] == a["attempt"]
    )
    if not is_attempt_valid or b["failures"] - a["failures"] not in (0, 1):
        differences.append(
            f"attempt {a['attempt']} has not ended as lost (attempt {b['attempt']}, "
            f"failures {b['failures']}, {b['status']})"
        )
    return differences
