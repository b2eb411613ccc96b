"""The states of a job and the table of their transitions. `docs/use/jobs.md` is drawn from it.

Users see SCHEDULED, READY and RETRYING as the status `pending`, with the state as its reason.
"""

SCHEDULED, READY, RETRYING = 0, 1, 2
RUNNING = 10
COMPLETED, FAILED, CANCELLED, SKIPPED = 20, 21, 22, 23
# The due time of a job that waits for other jobs or for locks. It never arrives: it is the last
# whole second that a command can hold.
BLOCKED_DUE_MS = 9_007_199_254_740_000

LIFECYCLE: dict[tuple[int, str], int] = {
    (SCHEDULED, "due"): READY,
    (RETRYING, "due"): READY,
    # Time was set back, or a lock that the job needs is taken.
    (READY, "postpone"): SCHEDULED,
    (READY, "postpone_retry"): RETRYING,
    (READY, "assign"): RUNNING,
    (RUNNING, "complete"): COMPLETED,
    (RUNNING, "retry"): RETRYING,
    # The worker released the job, or a failed attempt is retried at once.
    (RUNNING, "release"): READY,
    # No retry is left, wanted, or possible before its deadline.
    (RUNNING, "fail"): FAILED,
    (SCHEDULED, "cancel"): CANCELLED,
    (READY, "cancel"): CANCELLED,
    (RETRYING, "cancel"): CANCELLED,
    (RUNNING, "cancel"): CANCELLED,
    (SCHEDULED, "skip"): SKIPPED,
    # It was not started in time.
    (SCHEDULED, "expire"): FAILED,
    (READY, "expire"): FAILED,
    (RETRYING, "expire"): FAILED,
    (FAILED, "replay"): READY,
    (FAILED, "replay_later"): SCHEDULED,
    # An undo restored the job.
    (CANCELLED, "undo"): READY,
    (CANCELLED, "undo_later"): SCHEDULED,
    (SKIPPED, "undo"): READY,
    (SKIPPED, "undo_later"): SCHEDULED,
}

STATUS = {
    SCHEDULED: "pending",
    READY: "pending",
    RETRYING: "pending",
    RUNNING: "running",
    COMPLETED: "completed",
    FAILED: "failed",
    CANCELLED: "cancelled",
    SKIPPED: "skipped",
}
STATUSES = ("pending", "running", "completed", "failed", "cancelled", "skipped")
REASON = {SCHEDULED: "scheduled", READY: "ready", RETRYING: "retrying"}
NAMES = {**{state: name for state, name in STATUS.items() if state >= RUNNING}, **REASON}


def transitions(event: str) -> dict[int, int]:
    """Return the transitions of one event as `{state: next state}`, for fast lookups."""
    return {state: next_state for (state, name), next_state in LIFECYCLE.items() if name == event}


def is_finished(state: int) -> bool:
    return state >= COMPLETED
