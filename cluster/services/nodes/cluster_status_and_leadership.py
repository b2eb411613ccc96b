"""Transfers the leadership, and shows the cluster's feature level."""

from __future__ import annotations

from cluster.actors.maintenance.feature_level_upgrader import UpgradeRefused
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.consensus import TransferError
from cluster.services.base.errors import ProblemError
from quorate.wire.cluster import (
    FeatureLevelAnswer,
    TransferAnswer,
    TransferRequest,
    UpgradeAnswer,
    UpgradeRequest,
)


async def transfer(
    node: NodeParts, request: TransferRequest, proof: LeadershipProof
) -> TransferAnswer:
    try:
        leader_id = await node.raft.transfer(request.to)
    except TransferError as error:
        raise ProblemError("transfer_failed", str(error)) from None
    proof.mark_proven()  # This node gave up leadership as requested, so it cannot confirm it.
    return TransferAnswer(leader_id)


def feature_level_view(node: NodeParts) -> FeatureLevelAnswer:
    upgrades, raft = node.upgrades, node.raft
    return FeatureLevelAnswer(
        level=raft.feature_level,
        known=raft.support.highest,
        willing=upgrades.survey().highest_allowed,
        raises_in_seconds=upgrades.raises_in_s(),
    )


async def upgrade(node: NodeParts, request: UpgradeRequest) -> UpgradeAnswer:
    raft = node.raft
    before = raft.feature_level
    try:
        level = await node.upgrades.raise_now(request.to, is_dry_run=request.dry_run)
    except UpgradeRefused as error:
        raise ProblemError("upgrade_refused", str(error)) from None
    return UpgradeAnswer(before, level, request.dry_run)
