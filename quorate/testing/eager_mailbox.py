"""The mailbox of a job under `eager`.

The mailbox is stored in the in-memory node, where clients can reach it. The function's waits are
stored in its `EagerStepStore`. This module changes the node's state directly, which is safe because
there is no log and no replica.
"""

from collections.abc import Collection
from contextlib import AbstractContextManager
from typing import Any

from msgspec import Raw

from cluster.machine.effects import new_effects
from cluster.machine.reducers.mailboxes import delivery
from cluster.machine.stored.durable.commands import MailboxOperation
from cluster.services.durable.child_job_submission import rejected_move_answer
from cluster.services.durable.worker_mailbox_operations import mailbox_operation

from ..wire.durable import MoveAnswer
from ..wire.moves import MailboxMove, MoveId
from .memory_mailbox import ReceivedMessage
lazy from .memory_node import MemoryNode


class NodeMailbox:
    """A job's mailbox in the state of the in-memory node. `lock` guards the node."""

    def __init__(self, node: MemoryNode, lock: AbstractContextManager[Any], job_id: int) -> None:
        self._node, self._lock, self._job_id = node, lock, job_id

    def _is_live(self) -> bool:
        return self._job_id in self._node.state.tables.jobs

    def take(self, topics: Collection[str]) -> ReceivedMessage | None:
        with self._lock:
            if not self._is_live():
                return None
            message = delivery.take_message(self._node.state, self._job_id, topics)
        if message is None:
            return None
        payload = Raw(bytes(message.payload))
        return ReceivedMessage(str(message.id), message.topic, payload, message.payload_types)

    def apply(self, step_move: MailboxMove) -> MoveAnswer:
        move_id = MoveId(job_id=self._job_id, attempt=1, number=1)
        with self._lock:
            state = self._node.state
            move = mailbox_operation(state.now_ms, move_id, step_move)
            assert isinstance(move, MailboxOperation)
            job = state.tables.jobs.get(self._job_id)
            code = 0 if job is None else delivery.apply_move(state, job, move, new_effects())
        return rejected_move_answer(code) if code else MoveAnswer()

    def begin_again(self) -> None:
        with self._lock:
            if (job := self._node.state.tables.jobs.get(self._job_id)) is not None:
                delivery.reset_for_restart(self._node.state, job)
