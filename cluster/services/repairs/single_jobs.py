"""Retries or clones a single job."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.applications.stopped_functions import resuming
from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.base.command_results import Submitted
from cluster.machine.reducers.journals.steps_kept_on_retry import is_completed_undo
from cluster.machine.reducers.limits.argument_keys import changed_keys
from cluster.machine.stored.durable.commands import AcceptChanges, AdvanceFunctions, Begin
from cluster.machine.stored.durable.rows import Trim
from cluster.services.access.proposing import propose
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.jobs.description_and_metadata import extras_of_clone
from cluster.services.jobs.keys_of_changed_payloads import with_derived_changes
from cluster.services.jobs.lookup_and_listing import (
    describe_job,
    find_and_describe_job,
    find_job_on_any_node,
    require_visible,
)
from cluster.services.jobs.shards_of_stored_jobs import require_same_shard
from cluster.services.jobs.single_jobs import group_for_clone, retry_command
from cluster.services.jobs.step_journal_queries import (
    copy_steps_command,
    find_step_journal,
    records_before_step,
)
from cluster.services.jobs.submission import KeyReader, submit
from cluster.services.jobs.submission_warnings import change_warnings
from cluster.services.repairs.clone_checks import confirmed_clones
from cluster.services.repairs.job_plans import Options, describe_resumption
from cluster.services.repairs.job_repairs import JobRepairs
from cluster.services.repairs.journal_preview import describe_copy
from cluster.services.repairs.new_jobs import NewJobs
from cluster.services.repairs.preview import Preview, confirm_of
from cluster.services.repairs.unserved_jobs import UnservedJobs
from cluster.services.undo.records import NO_UNDO, UndoHandle
from quorate.wire import jobs as wire
from quorate.wire.jobs import JobRetryRequest
from quorate.wire.repairs import RepairPreview


async def retry_job(
    node: NodeParts,
    job_id: int,
    body: JobRetryRequest,
    open_record: Callable[[], Awaitable[UndoHandle]],
) -> tuple[wire.JobView, UndoHandle]:
    """Retries a job. `open_record` creates the undo record, if the caller wants one."""
    await require_visible(node, job_id)
    live = views.job(node.raft.state, job_id)
    rewinds = body.payload is not UNSET or body.from_step is not None
    if live and live.is_stopped and (body.accept_changes or not rewinds):
        return await _resume_diverged(node, job_id, body), NO_UNDO
    if body.accept_changes:
        detail = "Only a durable function whose replay has stopped has changes to accept."
        raise ProblemError("not_retryable", detail)
    options = Options(
        retry_command(node, [job_id], body),
        from_step=body.from_step,
        failed_steps=body.failed_steps,
        keep_steps=body.keep_steps,
    )
    warnings = []
    if live is not None:
        changes = with_derived_changes(node, options.command.changes, live, live.keys)
        warnings = change_warnings(node, live, changes)
    repairs = JobRepairs(node, options, confirm_of(body))
    await repairs.decide()
    undo = NO_UNDO
    if repairs.accepted() and not body.dry_run:
        if repairs.plans[job_id].is_stopped:
            await repairs.apply(undo_id=0)
        else:
            async with reserve_job_quota(node, 1):
                undo = await open_record()
                await repairs.apply(undo.id)
    if (problem := repairs.plans[job_id].problem) is not None:
        raise problem
    preview = (await repairs.preview()).answer()
    answer = _with_preview(await find_and_describe_job(node, job_id), preview, warnings)
    return answer, undo


def _with_preview(view: wire.JobView, preview: RepairPreview, warnings: list[str]) -> wire.JobView:
    return replace(view, preview=preview, warnings=[*warnings, *preview.warnings] or UNSET)


async def _resume_diverged(node: NodeParts, job_id: int, body: JobRetryRequest) -> wire.JobView:
    """Starts the next attempt of a function whose replay has diverged, with all its saved steps."""
    if replace(body, accept_changes=False, dry_run=False, confirm=None) != JobRetryRequest():
        raise ProblemError(
            "not_retryable",
            "This job has stopped on a diverged replay. Retry it without options, with only "
            "`--accept-changes`, from a step, or with another payload.",
        )
    work = describe_resumption(node, job_id, accepts_changes=body.accept_changes)
    preview = Preview(work).confirmed(confirm_of(body))
    if not body.dry_run:
        if body.accept_changes:
            await propose(node, AcceptChanges(job_id))
        # This is rejected if the job has started meanwhile.
        await node.proposer.propose(resuming(node.raft.state, job_id))
    return _with_preview(await find_and_describe_job(node, job_id), preview, [])


class Clone(NamedTuple):
    result: Submitted
    warnings: list[str]
    preview: RepairPreview


async def clone_job(
    node: NodeParts, job_id: int, body: wire.RepeatRequest, read_key: KeyReader
) -> Clone | wire.JobView:
    """Submits a copy of a job. A dry run returns the original job with the preview."""
    view = await find_job_on_any_node(node, job_id)
    group = await group_for_clone(node, view, body)
    key = read_key([group.spec.queue])
    UnservedJobs(node.raft.state).require_served(view.spec, group.spec.queue)
    steps = None
    copied = []
    if body.from_step is not None:
        steps = await _copy_steps(node, view, body, group.spec.queue)
        (move,) = steps.moves
        assert isinstance(move, Begin)
        copied = (move.trim or Trim()).remaining(move.records)
    changes = retry_command(node, [], body, view).changes
    changes = with_derived_changes(node, changes, view, view.keys)
    keys = changed_keys(view.keys, changes.keys)
    require_same_shard(node, view, changes.queue, keys, is_copy=True)
    warnings = change_warnings(node, view, changes)
    described = Preview()
    await NewJobs(node, described.add, described.warn).add_clone(view, copied)
    if body.dry_run:
        preview = described.confirmed(confirm_of(body))
        return _with_preview(describe_job(node, view), preview, warnings)
    preview = await confirmed_clones(node, described, body, key)
    extras = extras_of_clone(replace(view, keys=keys), body)
    result = await submit(node, [group], key, [extras], steps)
    warnings += preview.warnings
    return Clone(result, warnings, preview)


async def _copy_steps(
    node: NodeParts, view: views.JobView, body: wire.RepeatRequest, queue: str
) -> AdvanceFunctions:
    """Like `copy_steps_command`, but a refusal has the preview of the refused copy."""
    try:
        return await copy_steps_command(
            node, view, body.from_step, queue, has_new_payload=body.payload is not UNSET
        )
    except ProblemError as problem:
        if problem.code == "not_retryable" and (row := await find_step_journal(node, view)):
            count = records_before_step(node, row, body.from_step)
            copied = [*row.records[:count], *filter(is_completed_undo, row.records[count:])]
            problem.preview = Preview.of_refusal(describe_copy(node, row, copied), ())
        raise
