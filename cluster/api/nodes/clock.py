"""/v1/cluster/clock: shows a node's time and clock skew, accepts a refused wall clock, and sets
back a cluster time that ran ahead."""

from __future__ import annotations

from cluster.actors.services_for_api import Services
from cluster.actors.time.clock_skew_monitor import ClockAnswer
from cluster.api.access.role_permissions import ADMIN, OPEN, READ, Need
from cluster.api.endpoint_framework import Call, Query, Routes
from cluster.api.http.consistency import confirm_leadership
from cluster.api.job_rendering import time_field
from cluster.api.nodes.cluster import ClusterQuery
from cluster.api.nodes.peer_clock_client import READING_PATH
from quorate.wire.clock import ClockCorrectionRequest, ClockCorrectionView, ClockView, PeerClockView

routes = Routes("cluster")


def _status(services: Services) -> ClockView:
    clocks = services.clocks
    reading, skews_s = clocks.read(), clocks.skews_s()
    peers = [
        PeerClockView(
            id=peer_id,
            skew_seconds=skews_s[peer_id],
            round_trip_ms=known.round_trip_ms,
            age_seconds=(reading.elapsed_ms - known.taken_ms) / 1000,
            refused=known.answer.refused,
            version=known.answer.version,
            releases=known.answer.releases,
        )
        for peer_id, known in sorted(clocks.peers.all().items())
    ]
    return ClockView(
        node_id=services.raft.node_id,
        standing=clocks.clock_status,
        refused=clocks.is_refusing,
        wall=time_field(reading.wall_ms),
        now=time_field(reading.now_ms),
        replicated=time_field(services.raft.state.now_ms),
        off_seconds=reading.off_ms / 1000,
        bound_seconds=clocks.bound_ms / 1000,
        replicated_ahead_seconds=clocks.replicated_ahead_ms() / 1000,
        version=clocks.version,
        releases=clocks.releases,
        peers=peers,
        warnings=clocks.warnings(),
    )


@routes.add(
    "GET",
    "/v1/cluster/clock",
    "Compare the clock of this node, or of the leader, with the other nodes' clocks",
    need=READ,
)
async def get_clock(call: Call[None, ClusterQuery]) -> ClockView:
    return _status(call.services)


@routes.add(
    "POST",
    "/v1/cluster/clock/accept",
    "Accept the leader's wall clock although it jumped or differs from the other nodes' clocks",
    need=Need(("operate",), noted="accept clock"),
)
async def accept_clock(call: Call[None, Query]) -> ClockView:
    """Jobs and schedules that became due through the jump start immediately. If the clock is not
    currently refused, nothing happens."""
    # Confirm leadership first, or a deposed leader would change its own clock.
    await confirm_leadership(call.proof)
    call.services.clocks.accept()
    return _status(call.services)


@routes.add(
    "POST",
    "/v1/cluster/clock/correct",
    "Set the cluster's time back to the leader's wall clock, after it ran ahead",
    need=ADMIN,
    body_optional=True,
    problems=("feature_level",),
)
async def correct_clock(call: Call[ClockCorrectionRequest, Query]) -> ClockCorrectionView:
    """Schedules continue from the point where the time went wrong, and runs that started early are
    not repeated. Delays and retries keep their remaining time. A refused wall clock is accepted."""
    await confirm_leadership(call.proof)
    found = await call.services.corrector.correct(is_trial=call.body.dry_run)
    return ClockCorrectionView(
        before=time_field(found.from_ms),
        after=time_field(found.to_ms),
        ahead_seconds=found.ahead_ms / 1000,
        wrong_since=time_field(found.since_ms),
        schedules=found.schedules,
        jobs_waiting_again=found.jobs_waiting_again,
        jobs_moved=found.jobs_moved,
        corrected=found.is_done,
        dry_run=call.body.dry_run,
    )


@routes.add(
    "GET",
    READING_PATH,
    "Read this node's clock (called by the other nodes)",
    need=OPEN,
    local=True,
)
async def get_reading(call: Call[None, Query]) -> ClockAnswer:
    return call.services.clocks.answer()
