"""Finds out whether the failure of a job would start undos, in the job or in any of its ancestors.

A worker asks before it lets an unexpected exception fail a durable function.
"""

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.durable.rows import COMPLETED, ENDING_MARK
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.services.access.decryption import decrypt_payload
from cluster.services.jobs.step_journal_queries import decode_step_name
from quorate.wire.durable_values import HAS_UNDO


def starts_undos(node: NodeParts, job_id: int) -> bool:
    """Leaves out the undos of the job's own steps, of which its worker knows more. An ancestor may
    handle the failure, but only its code could tell."""
    tables = node.raft.state.tables
    job_ids = [job_id]
    for each in job_ids:
        if _has_call_with_undo(node, each) or (each != job_id and _has_step_with_undo(node, each)):
            return True
        for watcher in tables.watched.of(each):
            if watcher.kind == WORKFLOWS and watcher.place >= 0:  # Other places are undos.
                flow = tables.workflows.by_id.get(watcher.id)
                if flow is not None and any(plan.undo for plan in flow.plans):
                    return True
            elif watcher.kind == CALLS and watcher.id not in job_ids:
                if tables.callers.get(watcher.id).calls[each].is_abandoned:
                    continue
                job_ids.append(watcher.id)
    return False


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
