"""Sets a new due time for check-ins that could not report because the cluster was down."""

from __future__ import annotations

from cluster.actors.proposals.proposer import Proposer
from cluster.actors.time_slicing import Slices
from cluster.clock import Clock
from cluster.machine import views
from cluster.machine.checkins import HearCheckin, checkins
from cluster.policy.checkin_times import expected_ms
from cluster.raft_state import RaftState

AT_ONCE = 500


async def expect_unheard(raft: RaftState, proposer: Proposer, clock: Clock) -> None:
    """Propose the next due time of each such check-in. Raises the same errors as
    `Proposer.propose`, and the next call handles the remaining check-ins."""
    state, slices = raft.state, Slices(clock)
    now_ms, days = max(clock.now_ms(), state.now_ms), views.calendar_days(state)
    unheard = [row for row in checkins(state).rows() if row.unheard]
    for start in range(0, len(unheard), AT_ONCE):
        commands = []
        for row in unheard[start : start + AT_ONCE]:
            due_ms = expected_ms(row.plan, row.name, now_ms, days)
            commands.append(HearCheckin(row.name, "unheard", due_ms))
            await slices.step()
        await proposer.propose_all(commands)
