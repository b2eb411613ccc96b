"""Finds out whether the failure of a job may start undos, in the job or in any job that awaits it.

A worker asks before it lets an unexpected exception fail a durable function. Where the cluster
cannot know, the answer is yes, because a stopped job can still be repaired.
"""

from collections.abc import Collection

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.workflows.which_failures_are_handled import fails_regardless_of
from cluster.machine.stored.durable.rows import COMPLETED, ENDING_MARK
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.step_journal_queries import decode_step_name
from quorate.wire.durable_values import HAS_UNDO


def starts_undos(node: NodeParts, job_id: int) -> bool:
    """Leaves out the undos of the job's own steps, of which its worker knows more. A waiting job
    may handle the failure, but only its code could tell."""
    state = node.raft.state
    job_ids = [job_id]
    for each in job_ids:
        if each != job_id and _is_ending(node, each):
            continue
        if _has_call_with_undo(node, each) or (each != job_id and _has_step_with_undo(node, each)):
            return True
        if _owes_reply(node, each):
            return True
        waiters: list[int] = []
        failing = [each]  # With its workflow, if the job's failure would fail that.
        is_submitters_concern = True
        for watcher in state.tables.watched.of(each):
            if watcher.kind == CALLS:
                is_submitters_concern = False
                if not state.tables.callers.get(watcher.id).calls[each].is_abandoned:
                    waiters.append(watcher.id)
            elif watcher.kind == WORKFLOWS:
                flow = state.tables.workflows.by_id.get(watcher.id)
                is_undo = watcher.place < 0
                if flow is None or is_undo or fails_regardless_of(state, flow, watcher.place):
                    is_submitters_concern = False
                elif any(plan.undo for plan in flow.plans):
                    return True
                else:
                    failing.append(flow.id)
        waiters += _reported_waiters(node, failing)
        if is_submitters_concern and (view := views.job(state, each)) is not None:
            waiters.append(decode_notes(view.notes).parent)  # It may begin to wait at any time.
        job_ids += {other for other in waiters if other in state.tables.jobs}.difference(job_ids)
    return False


def _is_ending(node: NodeParts, job_id: int) -> bool:
    """The undos of such a function are due already, so a stop would only delay them."""
    row = node.raft.state.tables.functions.find(job_id)
    return row is not None and row.only_cleans_up()


def _reported_waiters(node: NodeParts, work_ids: Collection[int]) -> list[int]:
    """Returns the running jobs that wait for the result of one of these jobs or workflows."""
    return [
        waiter
        for waiter, awaited in node.live.awaited.items()
        if any(each in awaited for each in work_ids)
    ]


def _owes_reply(node: NodeParts, job_id: int) -> bool:
    """A message does not record the job that has sent it, which may have undos."""
    mailbox = node.raft.state.tables.mailboxes.by_job.get(job_id)
    messages = () if mailbox is None else (*mailbox.unread.values(), *mailbox.received.values())
    return any(each.expects_reply and not each.replied_ms for each in messages)


def _has_call_with_undo(node: NodeParts, job_id: int) -> bool:
    row = node.raft.state.tables.callers.find(job_id)
    calls = () if row is None else row.calls.values()
    return any(
        each.undo is not None and not (each.is_abandoned or each.is_resumable) for each in calls
    )


def _has_step_with_undo(node: NodeParts, job_id: int) -> bool:
    row = node.raft.state.tables.functions.find(job_id)
    for record in () if row is None else row.records:
        if record.event_number == ENDING_MARK and record.kind == COMPLETED:
            name = decode_step_name(decrypt_payload(node, record.name))
            if isinstance(name, list) and name[-1] == HAS_UNDO:
                return True
    return False
