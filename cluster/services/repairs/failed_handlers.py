"""Marks the preview of a plain retry that is refused because an exception handler has failed too.

The handler's step may have had its effect although it has failed, whatever its error was. If that
step was a refund, the retry would skip the charge.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.durable.retry_obstacles import obstacle_in_journal
from cluster.machine.stored.durable.rows import Function
from cluster.services.repairs.recorded_work import name_of, reserved_part
from quorate.wire.durable import ERROR_OUTSIDE_STEPS
from quorate.wire.durable_values import CLEANED_UP
from quorate.wire.repairs import OLD_KEY, RepairedWork


def is_only_obstacle(node: NodeParts, row: Function) -> bool:
    """Returns whether a plain retry would be accepted without the notes about failed handlers."""
    records = []
    for record in row.records:
        name = name_of(node, record.name)
        if name == ERROR_OUTSIDE_STEPS:
            return False
        records.append(replace(record, began=0) if reserved_part(name) == CLEANED_UP else record)
    return obstacle_in_journal(node.raft.state, replace(row, records=tuple(records))) is None


def with_marked_failures(job_id: int, work: Sequence[RepairedWork]) -> list[RepairedWork]:
    """Marks the failed work before the handler's last step, if that work keeps a key. The work may
    have had its effect, which the handler may have taken back."""
    marked = [*work]
    own = [index for index, each in enumerate(work) if each.job_id == str(job_id)]
    for index in own[:-1]:
        each = work[index]
        if each.status != "completed" and each.action == OLD_KEY and each.marks:
            marked[index] = replace(each, marks=[*each.marks, "maybe_compensated"])
    return marked
