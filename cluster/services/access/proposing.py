"""Proposes a command on behalf of the caller."""

from typing import Any

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.command_results import Rejected, Result
from cluster.machine.commands import (
    Command,
)
from cluster.services.access.queue_scope import require_follow_ups
from cluster.services.base.errors import problem_from_rejection


async def propose(node: NodeParts, command: Command) -> Any:
    """Proposes a command and returns its result. Raises ProblemError if it is rejected entirely."""
    require_follow_ups(node.raft.state, command)
    result: Result = await node.proposer.propose(command)
    if isinstance(result, Rejected):
        raise problem_from_rejection(result, about=command)
    return result
