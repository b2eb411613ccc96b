"""A leader duty that purges dead letters when their saved steps use storage that running durable
functions need.

A dead letter keeps its steps so that a retry can resume it. While there is room, it keeps them for
as long as it exists. When new functions are about to wait, dead letters may keep an eighth of the
room: the tenant whose dead letters hold the most loses its oldest. The whole dead letter is
dropped, because a retry without its steps would repeat their side effects. A leader duty.
"""

from __future__ import annotations

import logging
from collections import Counter
from itertools import islice
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.services_for_api import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.step_backpressure import NEW_FUNCTIONS_MARK, StepRoom
from cluster.machine.commands import PurgeDead
from cluster.machine.durable.step_journal import Function
from cluster.machine.effects import Effects
from cluster.raft_state import RaftState

SCARCE_MARK = 0.9 * NEW_FUNCTIONS_MARK
DEAD_SHARE = 1 / 8  # of the limit
CHECK_EVERY_MS = 2_000
PURGED_AT_ONCE = 5_000

log = logging.getLogger("quorate.janitor")


class DeadStepPruner(Actor):
    """The actor that purges dead letters to free space for step results. It checks when jobs start,
    which waiting functions do repeatedly."""

    name = "dead-steps"

    def __init__(self, raft: RaftState, proposer: Proposer, room: StepRoom) -> None:
        super().__init__()
        self.purged_total = 0
        self._raft = raft
        self._proposer = proposer
        self._room = room
        self._checked_ms = 0
        raft.on_effects(self._on_effects, "jobs_assigned")

    def _on_effects(self, effects: Effects, index: int) -> None:
        state = self._raft.state
        if not (state.tables.functions.size_bytes and self._active and state.tables.dead):
            return
        if abs(state.now_ms - self._checked_ms) >= CHECK_EVERY_MS:
            self._checked_ms = state.now_ms
            self.tell("check")

    async def receive(self, message: Any) -> None:
        if (fill := self._room.limit_fill()) < SCARCE_MARK:
            return
        limit_bytes = self._raft.state.tables.functions.size_bytes / fill
        while job_ids := self._surplus(DEAD_SHARE * limit_bytes):
            try:
                await self._proposer.propose(PurgeDead(job_ids))
            except (NotLeader, OutcomeUnknown, Overloaded):
                return  # The next job that starts causes another check.
            self.purged_total += len(job_ids)
            log.warning(
                "Dropped the %d oldest dead letters of durable functions (jobs %s), to free the "
                "storage of their saved steps for running functions. They can be cloned, not "
                "retried.",
                len(job_ids), ", ".join(map(str, islice(job_ids, 10))),
            )  # fmt: skip

    def _surplus(self, kept_bytes: float) -> list[int]:
        """Return the next dead letters to drop."""
        tables = self._raft.state.tables
        by_job = tables.functions.by_job
        rows: dict[str, list[Function]] = {}  # by tenant, the newest first
        used = Counter[str]()
        for job_id in sorted(filter(tables.dead.__contains__, by_job), reverse=True):
            row = by_job[job_id]
            rows.setdefault(row.tenant, []).append(row)
            used[row.tenant] += row.size
        excess, dropped = used.total() - kept_bytes, list[int]()
        while excess > 0 and len(dropped) < PURGED_AT_ONCE:
            row = rows[max(used, key=used.__getitem__)].pop()
            used[row.tenant] -= row.size
            excess -= row.size
            dropped.append(row.job_id)
        return dropped
