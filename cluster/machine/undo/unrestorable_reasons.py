"""Decides why an undo cannot restore a job. Nothing here changes the state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.base.feature_levels import BILLS
from cluster.machine.command_results import Rejected
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.unique_and_idempotency_keys import can_hold_again, live_before
from cluster.machine.jobs.links.priority_inheritance import PENDING
from cluster.machine.jobs.links.tables import CALLBACKS
from cluster.machine.mailboxes.table import WATCHER as MAILBOXES
from cluster.machine.time.correct_one_timestamp import is_named
from cluster.machine.undo.before_image import BeforeImage, mark
from cluster.machine.undo.workflow_reattachment import can_rejoin, have_begun, undos_of

if TYPE_CHECKING:
    from cluster.machine.durable.child_call_table import Caller
    from cluster.machine.durable.step_journal import Function
    from cluster.machine.jobs.checkpoints import Checkpoint
    from cluster.machine.jobs.dead_letters import DeadJob
    from cluster.machine.jobs.links.tables import Callbacks, Dependents
    from cluster.machine.state import State
    from cluster.machine.tables import Job, JobExtra
    from cluster.machine.undo.log import UndoPage

# Temporary rejections: a later attempt may restore the job.
NOT_YET = frozenset((Rejected.IN_USE, Rejected.JOB_OVER, Rejected.FINISHED))


class SideData(NamedTuple):
    """The working data for undoing one page: its side-table data, indexed by job id."""

    before_image: BeforeImage
    completed: frozenset[int]
    called: frozenset[int]
    since_ms: int | None  # when the cancellation began, if a cancellation is being undone
    waits: dict[int, Dependents]
    callbacks: dict[int, Callbacks]
    checkpoints: dict[int, Checkpoint]
    functions: dict[int, Function]
    callers: dict[int, Caller]
    needless: list[int]  # follow-up jobs to cancel, because their cause is being undone
    begun: list[int]  # follow-up jobs that have already started
    cancelled: set[int]  # replayed jobs that another undo brings back

    @classmethod
    def of(
        cls, state: State, page: UndoPage, before_image: BeforeImage, completed: list[int]
    ) -> SideData:
        is_cancellation = page.kind == "cancelled" and state.level >= BILLS
        since_ms = state.tables.undo_log.entries[page.undo_id].at_ms if is_cancellation else None
        waits = {
            i: row for row in before_image.waits for i in range(row.first, row.first + row.count)
        }
        callbacks = {
            i: r for r in before_image.callbacks for i in range(r.first, r.first + r.count)
        }
        return cls(
            before_image, frozenset(completed), frozenset(before_image.called), since_ms, waits,
            callbacks,
            {each.job_id: each for each in before_image.checkpoints},
            {each.job_id: each for each in before_image.functions},
            {each.job_id: each for each in before_image.callers}, [], [], set(),
        )  # fmt: skip

    def wait_of(self, state: State, job: Job) -> Dependents | None:
        """Return the dependency row of a cancelled job that was waiting for other jobs."""
        if job.run_at_ms != lifecycle.FOR_JOBS_MS:
            return None
        return state.tables.dependents.of(job.id) or self.waits.get(job.id)


def can_foresee(pages: Sequence[UndoPage]) -> bool:
    """Return whether a dry run is reliable. It is not if follow-up jobs were cancelled too, because
    they look as if they had started."""
    return not any(page.kind == "cancelled" and page.first > page.undo_id for page in pages)


def foreseen(state: State, page: UndoPage) -> dict[int, int]:
    """Predict the jobs of a page that an undo cannot restore, with their rejection codes."""
    if page.kind == "followed":
        return dict.fromkeys(have_begun(state, page.named()), int(Rejected.NOT_READY))
    if page.kind not in ("cancelled", "replayed"):
        return {}
    before_image, why = (
        page.before_image(),
        why_not_restorable if page.kind == "cancelled" else why_replay_not_revertible,
    )
    side_data = SideData.of(state, page, before_image, [])
    codes = {each.job.id: why(state, each, side_data) for each in before_image.jobs()}
    return {job_id: code for job_id, code in codes.items() if code and code not in NOT_YET}


def why_not_restorable(state: State, letter: DeadJob, side_data: SideData) -> Rejected | None:
    """Return why a cancelled job cannot be restored, or None."""
    job, extra, tables = letter.job, letter.job.extra, state.tables
    if job.id in tables.jobs or job.id in tables.dead:
        return Rejected.STALE_VERSION
    if job.id in side_data.called:  # Its caller no longer waits, and may be compensating.
        return Rejected.CALLED
    wait = side_data.wait_of(state, job)
    if job.id in tables.stopping.by_job:
        return Rejected.IN_USE
    if not _can_rejoin(state, job.id, side_data):
        return Rejected.UNDONE
    if extra is not None:
        expires_ms = extra.expires_at_ms
        if (
            job.state != lifecycle.RUNNING
            and is_named(expires_ms)
            and 0 < expires_ms <= state.now_ms
        ):
            return Rejected.ENDED
        if extra.unique_key and not _is_key_free(state, extra, job.id, wait):
            return Rejected.CONFLICT
    if wait is not None and tables.dependents.of(job.id) is None and not wait.in_order:
        over = [each for each in wait.open if each not in tables.jobs]
        if any(each not in side_data.completed for each in over):
            return Rejected.JOB_OVER
    return None


def _is_key_free(state: State, extra: JobExtra, job_id: int, wait: Dependents | None) -> bool:
    """Return whether the job can take its unique key again. The key may also be held by the job's
    predecessor, to which it had returned."""
    if can_hold_again(state, extra, job_id):
        return True
    holder = state.tables.uniques[extra.unique_key].job_id
    if wait is not None and wait.in_order and holder in wait.open:
        return True
    return holder == live_before(state, extra.unique_key, job_id)


def _can_rejoin(state: State, job_id: int, side_data: SideData) -> bool:
    """Return whether the job's workflow or durable function can continue if the job is restored."""
    if job_id in side_data.callers:
        undos = state.tables.undo_log.undos_of(job_id)
        if not undos or _is_begun(state, undos, side_data):
            return False
    if job_id not in side_data.before_image.steps:
        return True
    flow_id, place = side_data.before_image.steps[job_id]
    if can_rejoin(state, job_id, flow_id, place):
        return True
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is not None and flow.undoes and place >= 0:
        _is_begun(state, undos_of(flow), side_data)
    return False


def _is_begun(state: State, undos: Sequence[int], side_data: SideData) -> bool:
    """Return whether any of these compensation jobs has started. Those that have are added to
    `side_data.begun`."""
    begun = have_begun(state, undos)
    side_data.begun.extend(begun)
    return bool(begun)


def why_replay_not_revertible(
    state: State, letter: DeadJob, side_data: SideData
) -> Rejected | None:
    """Return why a replayed job cannot become a dead letter again, or None."""
    job_id, tables = letter.job.id, state.tables
    job = tables.jobs.row(job_id)
    if job_id in side_data.cancelled:
        return Rejected.FINISHED
    if job is None or job.state not in PENDING or job.attempt != letter.job.attempt:
        return Rejected.NOT_READY
    if mark(job) != side_data.before_image.marks.get(job_id):
        return Rejected.STALE_VERSION
    if any(watcher.kind not in (CALLBACKS, MAILBOXES) for watcher in tables.watched.of(job_id)):
        return Rejected.UNDONE
    return None
