"""Keeps the number of dead letters bounded, for each queue by itself: its oldest leave first.

The bounds are this leader's setting, so the purge is a decision in the log and not a rule of the
machine: nodes with different settings stay equal. A leader duty.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Container, Mapping, Sized
from itertools import chain, islice, repeat
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.services import NotLeader, OutcomeUnknown, Overloaded
from cluster.machine.base.shares import prefix_owner
from cluster.machine.commands import PurgeDead
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.raft_state import RaftState

PURGE_JOBS_MAX = 5_000
QUEUES_FULL = 10  # all queues together keep as much as so many that are full
SAY_SECONDS = 60.0
NAMES_MAX = 10

log = logging.getLogger("quorate.janitor")


class DeadLetterPruner(Actor):
    """Wakes when a job died; looks at the queues where that happened."""

    name = "janitor"

    def __init__(self, raft: RaftState, proposer: Proposer, dead_letters_max: int) -> None:
        super().__init__()
        self.purged_total = 0
        self._raft = raft
        self._proposer = proposer
        self._queue_max = dead_letters_max
        self._total_max = dead_letters_max * QUEUES_FULL
        self._touched: set[str] = set()  # queues that may have too many
        self._failed_seen = 0
        self._unsaid: Counter[str] = Counter()
        self._saying: asyncio.TimerHandle | None = None
        raft.on_effects(self._on_effects, "jobs_finished")

    async def on_start(self) -> None:
        self._touched = set(self._raft.state.tables.dead.by_queue)
        self.tell("look")

    async def on_stop(self) -> None:
        if self._saying is not None:
            self._saying.cancel()
            self._say()

    def _on_effects(self, effects: Effects, index: int) -> None:
        failed = self._raft.state.totals.failed
        if not self._active or failed == self._failed_seen:
            return
        self._failed_seen = failed
        for finished, _ in effects.jobs_finished.alike():
            if finished.job.state == lifecycle.FAILED:
                self._touched.add(finished.job.kind.spec.queue)
        self.tell("look")

    async def receive(self, message: Any) -> None:
        while surplus := self._surplus():
            queues = self._raft.state.tables.dead.by_queue
            # Perhaps a hundred thousand, so without a step of the interpreter for each.
            oldest = [*chain.from_iterable(islice(queues[name], n) for name, n in surplus.items())]
            names = chain.from_iterable(repeat(name, n) for name, n in surplus.items())
            for start in range(0, len(oldest), PURGE_JOBS_MAX):
                part = oldest[start : start + PURGE_JOBS_MAX]
                try:
                    await self._proposer.propose(PurgeDead(part))
                except (NotLeader, OutcomeUnknown, Overloaded):
                    return  # the next death looks again
                self._count(Counter(islice(names, len(part))))
        self._touched.clear()

    def _surplus(self) -> dict[str, int]:
        """How many each queue has to give."""
        tables = self._raft.state.tables
        if len(tables.dead) > self._total_max:
            queues, tenants = tables.dead.by_queue, tables.keys.tenants
            return tenant_shares(queues, tenants, self._queue_max, self._total_max)
        counts = {name: len(tables.dead.by_queue.get(name, ())) for name in self._touched}
        return {
            n: count - self._queue_max for n, count in counts.items() if count > self._queue_max
        }

    def _count(self, purged: Counter[str]) -> None:
        self.purged_total += purged.total()
        self._unsaid.update(purged)
        if self._saying is None:
            self._say()

    def _say(self) -> None:
        """At once, then once a minute for all that has come together."""
        self._saying = None
        if not self._unsaid:
            return
        most = self._unsaid.most_common(NAMES_MAX)
        named = ", ".join(f"{name!r} {count}" for name, count in most)
        others = len(self._unsaid) - len(most)
        log.warning(
            "the oldest dead letters were dropped, as dead_letters_max keeps %d of each queue and "
            "%d in all: %s%s",
            self._queue_max, self._total_max, named, f" and {others} more queues" * (others > 0),
        )  # fmt: skip
        self._unsaid.clear()
        if self._active:
            self._saying = asyncio.get_running_loop().call_later(SAY_SECONDS, self._say)


def tenant_shares(
    queues: Mapping[str, Sized], tenants: Container[str], queue_max: int, total_max: int
) -> dict[str, int]:
    """How many dead letters each queue gives when all together have too many. The room is divided
    among the tenants first, so that a tenant with many queues takes none from one with few."""
    of_tenant: dict[str, dict[str, Sized]] = {}
    for name, letters in queues.items():
        owner = prefix_owner(name)
        of_tenant.setdefault(owner if owner in tenants else "", {})[name] = letters
    kept = {
        tenant: range(sum(min(len(letters), queue_max) for letters in own.values()))
        for tenant, own in of_tenant.items()
    }
    # Some room is made beside, so that not every death makes the pruner look at every queue.
    cut = shares(kept, total_max, total_max - total_max // 100)
    given: dict[str, int] = {}
    for tenant, own in of_tenant.items():
        given |= shares(own, queue_max, len(kept[tenant]) - cut.get(tenant, 0))
    return given


def shares(queues: Mapping[str, Sized], queue_max: int, total_max: int) -> dict[str, int]:
    """How many each queue gives so that `total_max` are left: the longest queues are cut down to
    one height, and a queue below that height gives nothing."""
    room, height = total_max, queue_max
    counts = sorted(min(len(letters), queue_max) for letters in queues.values())
    for position, count in enumerate(counts):
        share = room // (len(counts) - position)
        if count > share:
            height = share
            break
        room -= count
    surplus = sum(map(len, queues.values())) - total_max
    given = {}
    for name, letters in sorted(queues.items(), key=lambda queue: len(queue[1]), reverse=True):
        least, most = len(letters) - queue_max, len(letters) - height
        count = max(least, min(most, surplus))
        if count > 0:
            given[name] = count
            surplus -= count
    return given
