"""Shows the cluster's status, transfers the leadership, and raises the feature level."""

from collections.abc import Callable

from cluster.actors.maintenance.feature_level_upgrader import UpgradeRefused
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.consensus import TransferError
from cluster.machine import views
from cluster.machine.state import State
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import ClusterQuery
from cluster.services.nodes.health import failing_checks, node_warnings
from cluster.services.nodes.identity import identity_view
from cluster.services.nodes.members import current_generation, members_view, regions_view
from quorate.wire.cluster import (
    ClusterAnswer,
    FeatureLevelAnswer,
    TransferAnswer,
    TransferRequest,
    UpgradeAnswer,
    UpgradeRequest,
)

WINDOW_MS = 100
FRESH_PER_WINDOW = 5
_TOP_LEVEL_FIELDS = frozenset(ClusterAnswer.__struct_fields__) | {"leader_http", "is_leader_ready"}


class SharedStatus:
    """Lets a crowd of callers share one status. Every worker asks for the status when the leader
    is lost, and building it costs more than the worker's registration."""

    def __init__(self) -> None:
        self._window = 0
        self._requests = 0
        self._answers: dict[tuple[object, ...], ClusterAnswer] = {}

    def answer(self, node: NodeParts, access_state: Callable[[], State]) -> ClusterAnswer:
        raft = node.raft
        window = node.clock.monotonic_ms() // WINDOW_MS
        if window != self._window:
            self._window = window
            self._requests = 0
            self._answers.clear()
        self._requests += 1
        key = (PRINCIPAL.get(), raft.applied_index, raft.leader_id, raft.is_leader)
        if self._requests <= FRESH_PER_WINDOW or key not in self._answers:
            self._answers[key] = _status(node, access_state)
        return self._answers[key]


def cluster_status(
    node: NodeParts, query: ClusterQuery, access_state: Callable[[], State]
) -> ClusterAnswer:
    """`access_state` returns the state that has authenticated the caller."""
    if query.consistency == "stale":
        return node.singletons.of(SharedStatus).answer(node, access_state)
    return _status(node, access_state)


def _status(node: NodeParts, access_state: Callable[[], State]) -> ClusterAnswer:
    raft = node.raft
    status, cells = raft.status(), node.cells
    return ClusterAnswer(
        node_id=raft.node_id,
        leader_id=raft.leader_id,
        leader=None if cells is not None and cells.is_replaced else raft.leader_http,
        role=status["role"],
        is_leader=raft.is_leader,
        has_quorum=raft.leader_id is not None,
        ready=not failing_checks(node),
        term=status["term"],
        epoch=status["epoch"],
        applied_index=raft.applied_index,
        commit_index=raft.commit_index,
        digest=status["digest"],
        feature_level=_feature_level_view(node),
        access="off" if views.access_activation(access_state()) is None else "on",
        members=members_view(node),
        warnings=node_warnings(node),
        consensus={name: value for name, value in status.items() if name not in _TOP_LEVEL_FIELDS},
        generation=current_generation(node),
        identity=identity_view(raft),
        regions=regions_view(node),
        storage=None if PRINCIPAL.get().tenant else node.storage.view(),
        loop_busy_ratio=node.vitals.loop.busy.share,
    )


def _feature_level_view(node: NodeParts) -> FeatureLevelAnswer:
    upgrades, raft = node.upgrades, node.raft
    return FeatureLevelAnswer(
        level=raft.feature_level,
        known=raft.support.highest,
        willing=upgrades.survey().highest_allowed,
        raises_in_seconds=upgrades.raises_in_s(),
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


async def upgrade(node: NodeParts, request: UpgradeRequest) -> UpgradeAnswer:
    raft = node.raft
    before = raft.feature_level
    try:
        level = await node.upgrades.raise_now(request.to, is_dry_run=request.dry_run)
    except UpgradeRefused as error:
        raise ProblemError("upgrade_refused", str(error)) from None
    return UpgradeAnswer(before, level, request.dry_run)
