"""Shows a node's time and clock skew, and corrects the cluster's time."""

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.leader_check_for_reads import LeadershipProof
from cluster.services.base.consistency import confirm_leadership
from cluster.services.base.times import time_field
from quorate.wire.clock import ClockCorrectionRequest, ClockCorrectionView, ClockView, PeerClockView


def clock_status(node: NodeParts) -> ClockView:
    clocks = node.clocks
    reading, skews_s = clocks.read(), clocks.skews_s()
    peers = [
        PeerClockView(
            id=peer_id,
            skew_seconds=skews_s[peer_id],
            round_trip_ms=peer_clock.round_trip_ms,
            age_seconds=(reading.elapsed_ms - peer_clock.taken_ms) / 1000,
            refused=peer_clock.answer.refused,
            version=peer_clock.answer.version,
            releases=peer_clock.answer.releases,
        )
        for peer_id, peer_clock in sorted(clocks.peers.all().items())
    ]
    return ClockView(
        node_id=node.raft.node_id,
        standing=clocks.clock_status,
        refused=clocks.is_refusing,
        wall=time_field(reading.wall_ms),
        now=time_field(reading.now_ms),
        replicated=time_field(node.raft.state.now_ms),
        off_seconds=reading.off_ms / 1000,
        bound_seconds=clocks.bound_ms / 1000,
        replicated_ahead_seconds=clocks.replicated_ahead_ms() / 1000,
        version=clocks.version,
        releases=clocks.releases,
        peers=peers,
        warnings=[each.text for each in clocks.warnings()],
    )


async def accept_clock(node: NodeParts, proof: LeadershipProof) -> ClockView:
    """Accepts the leader's wall clock although it has jumped or differs from the other clocks."""
    await confirm_leadership(proof)  # A deposed leader would change its own clock.
    node.clocks.accept()
    return clock_status(node)


async def correct_clock(
    node: NodeParts, request: ClockCorrectionRequest, proof: LeadershipProof
) -> ClockCorrectionView:
    await confirm_leadership(proof)
    correction = await node.corrector.correct(is_dry_run=request.dry_run)
    return ClockCorrectionView(
        before=time_field(correction.from_ms),
        after=time_field(correction.to_ms),
        ahead_seconds=correction.ahead_ms / 1000,
        wrong_since=time_field(correction.since_ms),
        schedules=correction.schedules,
        jobs_waiting_again=correction.jobs_waiting_again,
        jobs_moved=correction.jobs_moved,
        corrected=correction.is_done,
        dry_run=request.dry_run,
    )
