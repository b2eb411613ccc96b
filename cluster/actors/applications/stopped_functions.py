"""Keeps a durable function away from the versions on which its replay has stopped.

A replay stops before any effect, so every live version may try the job. It therefore moves to a new
version that can run it, and otherwise returns to the version that ran it before. The cause may also
be outside the code, so after a delay all versions may try again.
"""

from itertools import takewhile

from msgspec.structs import replace

from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import ChangeJob
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import Attempt, KeySet
from cluster.machine.stored.workers.capability_labels import VALUE, VERSION_PREFIX, version_label
from cluster.machine.tables import Job
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT
from quorate.wire.durable import REPLAY_DIVERGED
from quorate.wire.parsing.size_limits import WANTS_MAX

# The delay after a stopped replay doubles from the first of these values to the second.
DELAY_MIN_MS, DELAY_MAX_MS = 10_000, 600_000
REPEAT_MS = 1_000


def stopped_attempts(job: Job) -> list[Attempt]:
    """Return the latest attempts, the last one first, as far as their replays have stopped."""
    attempts = reversed((job.extra.attempts if job.extra is not None else None) or ())
    return [*takewhile(lambda each: each.error_type == REPLAY_DIVERGED, attempts)]


def delay_ms(earlier_stops: int) -> int:
    return min(DELAY_MIN_MS << earlier_stops, DELAY_MAX_MS)


def next_try_ms(state: State, job: Job) -> int:
    """Return when all versions may try a stopped job again, or 0 for any other job."""
    if job.id not in state.tables.functions.declarations.diverged:
        return 0
    if not (stops := stopped_attempts(job)):
        return 0
    cancellation = state.tables.functions.by_job[job.id].cancellation()
    if cancellation is not None and cancellation.at_ms > stops[0].ended_ms:
        return cancellation.at_ms  # The same code may be able to clean up.
    return stops[0].ended_ms + delay_ms(len(stops) - 1)


def is_repeated(state: State, job: Job) -> bool:
    """Return whether the job's worker has stopped or refused it a moment ago too."""
    if job.extra is None or not job.extra.attempts:
        return False
    last = job.extra.attempts[-1]
    is_recent = last.worker_id == job.worker_id and state.now_ms < last.ended_ms + REPEAT_MS
    return is_recent and last.error_type in (REPLAY_DIVERGED, ARGUMENTS_DO_NOT_FIT)


def avoiding_its_version(state: State, job: Job) -> ChangeJob | None:
    """Return the command that keeps a running job from its worker's version, if there is one."""
    worker = state.tables.workers.get(job.worker_id)
    if worker is None or not (version := worker.spec.labels.get(VERSION_LABEL)):
        return None
    if is_repeated(state, job):
        return None  # The last such command may have been refused, so the job needs a delay.
    avoids = {*(state.tables.job_keys.wants(job.id) or Wants()).avoids}
    avoids.add((version_label(version), VALUE))
    return _avoiding(state, job.id, avoids) if len(avoids) <= WANTS_MAX else None


def resuming(state: State, job_id: int) -> ChangeJob:
    """Return the command that lets any version try a stopped job now."""
    avoids = (state.tables.job_keys.wants(job_id) or Wants()).avoids
    others = {each for each in avoids if not each[0].startswith(VERSION_PREFIX)}
    return replace(_avoiding(state, job_id, others), run_at_ms=0)


def _avoiding(state: State, job_id: int, avoids: set[tuple[str, str]]) -> ChangeJob:
    table = state.tables.job_keys
    wants = replace(table.wants(job_id) or Wants(), avoids=tuple(sorted(avoids)))
    keys = KeySet(table.of(job_id), None if wants == Wants() else wants)
    is_empty = not keys.keys and keys.wants is None
    return ChangeJob(job_id, keys=None if is_empty else keys, drops_keys=is_empty)
