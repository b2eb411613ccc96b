"""Shows the leader's load-shedding stage, and lets an operator override it."""

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.policy.load_shedding import STAGES
from cluster.services.base.consistency import confirm_leadership
from quorate.wire.load_shedding import OverloadRequest, OverloadView


def overload_view(node: NodeParts) -> OverloadView:
    overload = node.proposer.overload
    text = "; ".join(STAGES[1 : overload.stage + 1]) or STAGES[0]
    waited_s = round(overload.waited_s, 3)
    return OverloadView(overload.stage, text, overload.forced is not None, waited_s)


async def set_overload(
    node: NodeParts, request: OverloadRequest, proof: LeadershipProof
) -> OverloadView:
    await confirm_leadership(proof)  # A deposed leader must not accept this.
    node.proposer.overload.forced = request.stage
    node.registry.wake()
    return overload_view(node)
