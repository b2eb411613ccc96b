"""Confirms with a majority that this node still leads."""

from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.consensus import ReadError, ReadFailure
from cluster.services.base.errors import ProblemError

# The code tells the client whether to try another node or to wait.
_CODES = {
    ReadFailure.BEHIND: "not_ready",
    ReadFailure.STOPPED: "not_ready",
    ReadFailure.DIVERGED: "not_ready",
    ReadFailure.OVERLOADED: "overloaded",
}


def read_problem(error: ReadError, detail: str) -> ProblemError:
    return ProblemError(_CODES.get(error.reason, "no_quorum"), detail)


async def confirm_leadership(proof: LeadershipProof) -> None:
    """Confirms that this node is the leader. Raises NotLeader if it is not, or the errors of
    `read_barrier` if no majority responds."""
    try:
        await proof.confirm()
    except ReadError as error:
        raise read_problem(
            error,
            f"whether this node still leads is not known: {error}; nothing was applied, try again",
        ) from None
