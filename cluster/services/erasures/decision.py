"""Decides which of the selected work must stay, and finds other work that has copies of its values.

A parent stays together with its children, and a job stays until its copies are erased. A repeated
erasure could not find the children and the copies otherwise.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.erasures.obstacles import is_unfinished, waiting_work
from cluster.machine.state import State
from cluster.machine.views import JobView
from cluster.services.erasures import job_search
from cluster.services.erasures.selection import WARNING, Selection, Work
from cluster.services.jobs.step_journal_queries import find_step_journal
from quorate.wire.erasures import IDS_MAX, NotErased
from quorate.wire.parsing.encoded_attributes import workflow_tag

ROOT_CAUSE = re.compile(r"job (\d{1,18}) ")


async def decide(node: NodeParts, selection: Selection) -> tuple[list[Work], list[NotErased]]:
    """Returns the work to erase, with children before their parents, and the work that stays."""
    selected = selection.work
    slicer = TimeSlicer(node.clock)
    kept: dict[int, NotErased] = {}
    relatives = defaultdict[int, list[Work]](list)
    evicted = await _note_evicted_workflows(node, selection)
    for work in selected.values():
        if obstacle := _obstacle(node.raft.state, work, selected, evicted):
            kept[work.id] = NotErased(str(work.id), work.kind, *obstacle)
        if (parent := selected.get(work.parent_id)) is not None:
            relatives[parent.id].append(work)
            relatives[work.id].append(parent)
        await slicer.step()
    candidates = {each: selected[each] for each in selected.keys() - kept}
    async for job_id, copy in _copies(node, candidates):
        if copy.id not in selected:
            detail = f"it has the outcome of job {job_id}"
            selection.leave(copy.id, "job", "has_copy", detail, [copy.notes])
            detail = f"job {copy.id} has its outcome and must be erased first, but {WARNING}"
            kept[job_id] = NotErased(str(job_id), "job", "needed", detail)
    for child_id, job_id in selection.possible_parents.items():
        if child_id not in selected:
            detail = (
                f"{child_id} may be its child; if not, run `quorate jobs erase {job_id}`; "
                f"otherwise erase the child first, but {WARNING}"
            )
            kept.setdefault(job_id, NotErased(str(job_id), "job", "needed", detail))
    for cause in [*kept.values()]:
        detail = f"it belongs together with {cause.kind} {cause.id}, which stays"
        pending = relatives.pop(int(cause.id), [])
        while pending:
            work = pending.pop()
            kept.setdefault(work.id, NotErased(str(work.id), work.kind, "needed", detail))
            pending += relatives.pop(work.id, [])
            await slicer.step()
    erased = {each: selected[each] for each in sorted(selected.keys() - kept, reverse=True)}
    await _note_shared_calls(node, selection, erased)
    left = selection.left | kept
    return [*erased.values()], [left[each] for each in sorted(left)]


async def _note_evicted_workflows(node: NodeParts, selection: Selection) -> set[int]:
    """Lists the evicted workflows of which only some jobs are selected. Returns the ids of those
    whose jobs stay together. A workflow with too many jobs for one request is erased in parts."""
    named = {each.workflow_id for each in selection.work.values() if 0 < each.workflow_id < each.id}
    evicted = named - selection.work.keys() - node.raft.state.tables.workflows.by_id.keys()
    whole = set()
    for flow_id in await selection.never_erased(evicted):
        jobs = job_search.with_tags(node, [workflow_tag(flow_id)])
        notes = {view.id: view.notes async for view in jobs}
        if others := {notes[each] for each in notes if each not in selection.work}:
            detail = "its other jobs may have the values of a selected job"
            selection.leave(flow_id, "workflow", "has_copy", detail, others)
            if len(notes) <= IDS_MAX:
                whole.add(flow_id)
    return whole


def _obstacle(
    state: State, work: Work, selected: Mapping[int, Work], evicted: set[int]
) -> tuple[str, str] | None:
    """Returns the reason why the work must stay, and its explanation."""
    if is_unfinished(state, work.id):
        return "unfinished", "it has not ended; cancel it or let it end, and erase again"
    for other in (work.workflow_id, work.parent_id, *waiting_work(state, work.id)):
        is_workflow = other in state.tables.workflows.by_id
        if is_unfinished(state, other):
            kind = "workflow" if is_workflow else "job"
            return "needed", f"{kind} {other} needs it; erase again when that has ended"
        if other in selected:
            continue
        if is_workflow or other in evicted:
            remedy = f"`quorate workflows erase {other}` erases the workflow, but {WARNING}"
            return "needed", f"its workflow has its values; {remedy}"
        if other in state.tables.dead:
            remedy = f"erase or purge that dead letter first, but {WARNING}"
            return "needed", f"a retry of job {other} needs it; {remedy}"
    return None


async def _note_shared_calls(
    node: NodeParts, selection: Selection, erased: Mapping[int, Work]
) -> None:
    called = {each for work in erased.values() for each in work.called_ids}
    for job_id in called - selection.work.keys() - selection.left.keys():
        if (view := await job_search.job_or_none(node, job_id)) is not None:
            detail = "an erased job has called it, but other work has created it"
            selection.leave(job_id, "job", "shared", detail, [view.notes])


async def _copies(node: NodeParts, works: Mapping[int, Work]) -> AsyncIterator[tuple[int, JobView]]:
    """Yields the id of a job, and a job that has its result or its error."""
    calls = defaultdict[int, list[int]](list)
    for work in works.values():
        calls[work.parent_id].append(work.id)
    for caller_id in calls.keys() - works.keys() - {0}:
        caller = await job_search.job_or_none(node, caller_id)
        if caller is not None and await find_step_journal(node, caller) is not None:
            for job_id in calls[caller_id]:
                yield job_id, caller
    failed_at = {span for work in works.values() for span in work.failure_times}
    async for view in job_search.skipped_at(node, failed_at):
        if (cause := ROOT_CAUSE.match(view.error_message)) and int(cause[1]) in works:
            yield int(cause[1]), view
