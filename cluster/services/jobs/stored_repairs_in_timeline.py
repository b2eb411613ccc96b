"""Adds to a job's timeline the retry and the repair that the job itself shows.

This needs no audit trail. A job stores neither the author nor the time, and it shows only its
latest retry.
"""

from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt
from cluster.machine.views import JobView
from quorate.wire.durable import REPLAY_DIVERGED
from quorate.wire.jobs import TimelineEvent

UNCOUNTED_ERRORS = ("cancelled", REPLAY_DIVERGED)  # They may leave a job's failures as they are.


def add_stored_repairs(
    events: list[TimelineEvent], job: JobView, function: Function | None
) -> None:
    """Inserts into `events` what they do not have from the audit trail."""
    attempt = _attempt_before_retry(job)
    if attempt is not None and (function is None or _was_retried(function)):
        _insert_after(events, attempt, "retried", "")
    if function is not None and function.repair is not None and function.repair.is_accepted:
        diverged = [each for each in job.attempts or () if each.error_type == REPLAY_DIVERGED]
        if diverged:
            _insert_after(events, diverged[-1], "repaired", "changed code accepted, ")


def _was_retried(function: Function) -> bool:
    """A renewal also counts as a restart, but it keeps neither steps nor their keys."""
    if not function.restarts or (repair := function.repair) is None:
        return False
    keeps_keys = repair.key_round not in (None, function.restarts)
    return keeps_keys or repair.kept_count > 0 or repair.keeps_steps is not None


def _attempt_before_retry(job: JobView) -> Attempt | None:
    """A retry resets the job's failures, so it has followed the latest failed attempt that they do
    not count. Returns None if there is none, or if the attempts leave it open."""
    failures = job.failures
    for attempt in reversed(job.attempts or ()):
        was_cancelled = job.state == lifecycle.CANCELLED and attempt.ended_ms == job.finished_ms
        if was_cancelled or attempt.error_type in UNCOUNTED_ERRORS:
            continue
        if attempt.outcome == "lost" and attempt.error_type:
            return None  # It counts only if it has made no progress, which is not stored.
        if attempt.outcome in ("failed", "timeout"):
            if not failures:
                return attempt
            failures -= 1
    return None


def _insert_after(events: list[TimelineEvent], attempt: Attempt, name: str, detail: str) -> None:
    """The new event takes the time of the next one, which is the latest that it can have."""
    ending = (attempt.outcome, attempt.number)
    position = 1 + [(each.event, each.attempt) for each in events].index(ending)
    later = events[position:]
    if all(each.event != name for each in later):
        events.insert(
            position, TimelineEvent(later[0].at, name, detail=f"{detail}at this time or earlier")
        )
