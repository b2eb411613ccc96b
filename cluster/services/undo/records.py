"""Creates the undo record for a bulk operation before the operation starts."""

from collections.abc import Collection
from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import SIGNER
from cluster.machine.stored.undo.commands import BeginUndo
from cluster.machine.stored.undo.rows import UndoEntry
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.role_permissions import OPERATE_QUEUE, SUBMIT_QUEUE, RequiredPermission

# Undoing an action needs the same rights as the action.
RIGHTS_BY_ACTION: dict[str, RequiredPermission] = {
    "cancel jobs": SUBMIT_QUEUE,
    "retry jobs": SUBMIT_QUEUE,
    "delete schedule": SUBMIT_QUEUE,
    "replay dead letters": OPERATE_QUEUE,
    "purge dead letters": OPERATE_QUEUE,
    "purge queue": OPERATE_QUEUE,
}


class UndoHandle(NamedTuple):
    """The id of an undo record, which commands refer to. 0 means that the operation cannot be
    undone."""

    id: int

    def response_id(self, codes: Collection[int]) -> str | None:
        """Returns the id for the response, or None if the operation changed nothing."""
        return str(self.id) if self.id and 0 in codes else None


NO_UNDO = UndoHandle(0)


def is_visible_to_caller(entry: UndoEntry) -> bool:
    """Returns whether the caller may see this undo record. A tenant sees only its own records. A
    queue-scoped key sees only the records that it created, because others may concern other
    queues."""
    principal = PRINCIPAL.get()
    if principal.tenant != entry.tenant and principal.tenant:
        return False
    return not principal.queues or principal.has_tenant or entry.by == principal.signature


async def open_undo(
    node: NodeParts, action: str, jobs: int, earlier_id: str | None = None, covered: str = ""
) -> UndoHandle:
    """Creates an undo record, unless `jobs` is 0. `earlier_id` is the id that an earlier request of
    the same operation got; that record is reused."""
    if not jobs:
        return NO_UNDO
    entry = node.raft.state.tables.undo_log.entries.get(int(earlier_id or 0))
    if entry is not None and entry.action == action and is_visible_to_caller(entry):
        return UndoHandle(entry.id)
    command = BeginUndo(action, SIGNER.get(), PRINCIPAL.get().tenant, covered)
    return UndoHandle((await propose(node, command)).number)
