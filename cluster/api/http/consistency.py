"""Enforces the consistency of reads and writes. See docs/use/http.md.

* stale: the receiving node answers from its own state.
* leader: the node that believes it is the leader answers from the state that it has applied.
* linearizable: the receiving node answers once it has applied a read index that a majority
  confirmed.

Only the leader answers a write, and never a deposed leader that has not noticed its replacement.
"""

from collections.abc import Awaitable, Callable

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.leader_check_for_reads import CONFIRM_MS, LeadershipProof
from cluster.api.http.errors import KINDS, problem_from_handler
from cluster.consensus import ReadError, ReadFailure
from cluster.services.base.consistency import confirm_leadership, read_problem

LEVELS = ("stale", "leader", "linearizable")
NO_LINEARIZABLE_READ = (
    "a linearizable read is not possible at the moment: {error}; try again, or read with "
    "consistency=stale"
)


async def read_barrier(node: NodeParts, message: str = NO_LINEARIZABLE_READ) -> None:
    """Wait until this node has applied all that was acknowledged before this call.

    Raises no_quorum, not_ready or overloaded, at the latest after CONFIRM_MS. The error's text is
    `message`, with the cause in place of `{error}`."""
    try:
        await node.raft.read_index(CONFIRM_MS)
    except ReadError as error:
        if error.reason is ReadFailure.DIVERGED:
            message = "{error}: send the request to another node"
        raise read_problem(error, message.format(error=error)) from None


async def run_with_leader_proof[T](proof: LeadershipProof, handle: Callable[[], Awaitable[T]]) -> T:
    """Runs `handle` and withholds its result or error until this node's leadership is confirmed.

    Raises NotLeader if another node leads. Nothing was applied then, and the request can be
    forwarded.
    """
    try:
        result = await handle()
    except Exception as error:
        problem = problem_from_handler(error)
        # A 5xx error says nothing about the replicated state, so it needs no confirmation.
        if problem is not None and KINDS[problem.code].status < 500:
            await confirm_leadership(proof)
        raise
    # A transfer can end the leadership between the commit of a write and its response.
    if not (proof.is_proven or proof.has_committed_in_epoch):
        await confirm_leadership(proof)
    return result
