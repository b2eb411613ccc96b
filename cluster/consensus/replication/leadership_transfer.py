"""Leadership transfer: pause proposals, let the target catch up, then tell it to campaign.

See Raft thesis 3.10. pysyncobj refuses unless the target is already caught up, and reports success
as soon as it has sent the request (C11). Here, success means that another node is the leader.
"""

import asyncio
import logging
from collections.abc import Callable

from cluster.consensus.members.member_health import LAG
from cluster.consensus.network.message_format import TimeoutNow
from cluster.consensus.public_types import TransferError
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.raft_protocol import RaftCore

logger = logging.getLogger("quorate.consensus.transfer")

POLL_S = 0.002
TRANSFER_TIMEOUT_MS = 2000
NEAR_ENTRIES = 256  # Proposals are paused once the target is this close to the end of the log.


async def transfer_leadership(
    core: RaftCore, wake: Callable[[], None], target: str | None, timeout_ms: int
) -> str:
    """Transfer leadership and return the new leader's id. Raises TransferError.

    Proposals are paused only for the final step, and for at most one election timeout. An
    unresponsive target thus costs no more than a crashed leader would.
    """
    if not core.engine.is_leader:
        raise TransferError("this node does not lead, so it cannot transfer leadership")
    if core.is_transferring:
        raise TransferError("leadership is being handed over: a transfer is already running")
    target = choose_target(core, target)
    core.is_transferring = True
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            while not await _attempt_transfer(core, wake, target):
                pass
    except TimeoutError as error:
        raise TransferError(
            f"{target} did not take over within {timeout_ms} ms of the leadership transfer"
        ) from error
    finally:
        core.is_transferring = False
    return core.engine.leader() or target


async def transfer_or_step_down(core: RaftCore, wake: Callable[[], None], target: str) -> None:
    """Try to transfer leadership to `target`. If that fails and the disk is full, step down."""
    try:
        await transfer_leadership(core, wake, target, TRANSFER_TIMEOUT_MS)
    except TransferError as error:
        if core.engine.is_leader and core.space.is_full and not core.halted:
            logger.error(
                "this node is stepping down, as the disk is full and the leadership transfer "
                "failed: %s",
                error,
            )
            core.engine.step_down()
            wake()


async def _attempt_transfer(core: RaftCore, wake: Callable[[], None], target: str) -> bool:
    """Make one attempt. Return False if the target did not catch up in time; raise TransferError if
    it ignored the request to campaign. Proposals resume in every case."""
    waits_for_target = core.guards.on("c11_transfer_waits")
    if waits_for_target:
        await _until(lambda: _lag_of(core, target) <= NEAR_ENTRIES)
    core.before_transfer()
    core.intake_open, was_requested = not waits_for_target, False
    try:
        async with asyncio.timeout(core.config.election_max_ms / 1000):
            if waits_for_target:
                await _until(lambda: _lag_of(core, target) == 0 and _is_log_applied(core))
            core.send_queue.send(target, TimeoutNow(core.engine.term))
            was_requested = True
            await _until(lambda: not core.engine.is_leader)
    except TimeoutError:
        if was_requested:
            raise TransferError(
                f"{target} did not take over when it was told to become the leader"
            ) from None
    finally:
        core.intake_open = True
        wake()
    if core.engine.is_leader:
        # Let proposals through before the next attempt.
        await asyncio.sleep(core.config.election_min_ms / 1000)
        return False
    await _until(lambda: core.engine.leader() is not None)
    return True


def choose_target(core: RaftCore, target: str | None) -> str:
    """Validate `target`, or choose the healthiest responsive voter if it is None."""
    connected = [peer for peer in core.member_tracker.voters if core.network.epoch(peer)]
    if target is None:
        if not connected:
            raise TransferError(
                "no other voting member is connected, so none can become the leader"
            )
        contact_cutoff = now() - core.config.election_min_ms / 1000
        return max(
            connected,
            key=lambda peer: (
                core.engine.last_response_at(peer) > contact_cutoff,
                core.health.rank(peer),
            ),
        )
    if target not in core.member_tracker.voters:
        raise TransferError(f"{target} is not another voting member of this cluster")
    if target not in connected:
        raise TransferError(f"{target} is not connected, so it cannot become the leader")
    return target


def _lag_of(core: RaftCore, target: str) -> int:
    """Return how many entries the target's disk lacks."""
    if not core.engine.is_leader:
        raise TransferError("leadership was lost during the leadership transfer")
    return max(core.journal.last_index - core.replicator.match_index(target), 0)


def _is_log_applied(core: RaftCore) -> bool:
    """Return whether the whole log is applied, so that no proposal would end as unknown. A leader
    that pauses for a snapshot, or that lags, cannot wait for that."""
    if core.pauses_for_snapshot() or LAG in core.health.own.failing:
        return True
    return core.engine.applied_index >= core.journal.last_index


async def _until(condition: Callable[[], bool]) -> None:
    """Poll until `condition()` is true. Transfers are rare, and polling needs no hook in
    `RaftCore`."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
