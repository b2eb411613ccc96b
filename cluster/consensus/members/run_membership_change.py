"""Runs a membership change: retries until it may start, then waits for its commit.

The safety rules are in `change_safety_rules.py`.
"""

import asyncio
from collections.abc import Callable

from cluster.consensus.public_types import MembershipError, ProposalCallback, ProposalOutcome
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.raft_protocol import RaftCore

from .member_list import MemberList

RETRY_S = 0.01


async def change_members(
    core: RaftCore,
    wake: Callable[[], None],
    start_change: Callable[[ProposalCallback], None],
    timeout_ms: int,
) -> MemberList:
    """Make a change and return the new configuration. Raises MembershipError."""
    completion: asyncio.Future[tuple[ProposalOutcome, object]] = (
        asyncio.get_running_loop().create_future()
    )

    def done(outcome: ProposalOutcome, result: object) -> None:
        if not completion.done():
            completion.set_result((outcome, result))

    deadline = now() + timeout_ms / 1000
    while True:
        try:
            start_change(done)
            break
        except MembershipError as error:
            if not error.is_transient or now() > deadline:
                raise
        await asyncio.sleep(RETRY_S)
    wake()
    try:
        async with asyncio.timeout(deadline - now()):
            outcome, result = await completion
    except TimeoutError:
        outcome, result = ProposalOutcome.UNKNOWN, f"not committed within {timeout_ms} ms"
    if outcome is ProposalOutcome.APPLIED:
        return core.member_tracker.current
    code = "refused" if outcome is ProposalOutcome.REFUSED else "unknown"
    raise MembershipError(code, str(result))
