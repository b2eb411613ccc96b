"""A leader duty that logs the current hour, day or month of each calendar that a budget uses.

Until it has done so, the jobs under that budget wait, so no start goes uncounted.
"""

from contextlib import suppress
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals.proposer import Proposer
from cluster.machine.stored.limits.commands import OpenBudgetPeriod
from cluster.machine.stored.limits.rows import Calendar
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod
from cluster.policy.budget_calendars import period_around
from cluster.raft_state import RaftState

RETRY_S = 0.1


class BudgetPeriodOpener(Actor):
    name = "budget_periods"

    def __init__(self, raft: RaftState, proposer: Proposer) -> None:
        super().__init__()
        self._raft = raft
        self._proposer = proposer
        raft.on_effects(self._on_limits_changed, "limits_changed", leader_only=True)

    def _on_limits_changed(self, *_: object) -> None:
        self.tell(None)

    async def on_start(self) -> None:
        self.tell(None)

    def _unopened(self) -> list[Calendar]:
        tables = self._raft.state.tables
        return sorted(tables.limits.budget_calendars - tables.budget_periods.by_calendar.keys())

    async def receive(self, message: Any) -> None:
        self._cancel_timer()
        for calendar in self._unopened():
            now_ms = max(self._raft.now_ms, self._raft.state.now_ms)
            period = BudgetPeriod(*calendar, *period_around(now_ms, *calendar))
            with suppress(NotLeader, OutcomeUnknown, Overloaded):
                await self._proposer.propose(OpenBudgetPeriod(period))
        if self._unopened():
            self._call_in(RETRY_S, self.tell, None)
