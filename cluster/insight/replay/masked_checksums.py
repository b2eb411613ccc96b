"""Translates the checksums in repair decisions, so that a masked state accepts the same repairs.

A decision has checksums of what the leader has read. They cover names that masking replaces.
"""

from collections.abc import Iterator

from msgspec import Struct

from cluster.machine.reducers.journals.repair_decisions import (
    function_checksum,
    restoration_checksum,
    workflow_checksum,
)
from cluster.machine.reducers.workflows.rerun_and_mark_steps import graph_checksum
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import WorkflowDecision
from cluster.machine.stored.jobs.commands import ChangeJob, RetryFunctions
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.tables import UndoLog
from cluster.machine.stored.workflows.commands import RerunSteps


def masked_checksums(original: State, masked: State, command: Struct) -> dict[str, str]:
    """Maps the current checksums of the command's subjects to those in the masked state. An
    outdated checksum is not among them, so its decision stays outdated."""
    theirs = dict(_checksums(masked, command))
    return {
        checksum: theirs[subject]
        for subject, checksum in _checksums(original, command)
        if checksum and subject in theirs
    }


def _checksums(state: State, command: Struct) -> Iterator[tuple[tuple[str, int], str]]:
    """Yields each checksum that the command's reducer compares, with its kind and id."""
    if isinstance(command, ChangeJob):
        yield ("job", command.job_id), function_checksum(state, command.job_id)
    elif isinstance(command, RetryFunctions):
        for job_id in command.decisions or ():
            yield ("job", job_id), function_checksum(state, job_id)
    elif isinstance(command, Undo):
        page = state.tables[UndoLog].pages.get(command.undo_id, {}).get(command.page)
        if page is not None and page.kind == "cancelled":
            for row in page.before_image().functions:
                yield ("job", row.job_id), restoration_checksum(state, row)
    elif isinstance(decision := getattr(command, "decision", None), WorkflowDecision):
        for job_id in decision.functions:
            yield ("job", job_id), function_checksum(state, job_id)
        for workflow_id in decision.read:
            if (flow := state.tables.workflows.by_id.get(workflow_id)) is None:
                continue
            yield ("workflow", workflow_id), workflow_checksum(state, flow)
            if isinstance(command, RerunSteps):
                yield ("graph", workflow_id), graph_checksum(state, flow, command)
