"""Two leader duties that purge old dead letters: one limits their number per queue, and the other
limits the storage that their saved steps use. Both run only if the operator has allowed dropping
dead letters, by setting `dead_letters_max`.

The limit is the leader's own setting. So each purge is a command in the log rather than a rule of
the state machine, and nodes with different settings keep the same state.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Container, Mapping, Sized
from itertools import islice
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.chore_scheduler import next_slice
from cluster.actors.durable_step_backpressure import NEW_FUNCTIONS_MARK, StepCapacity
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals.proposer import Proposer
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.commands import PurgeDead
from cluster.machine.effects import Effects
from cluster.machine.reducers.dead_letters.retry_and_purge import LETTERS_PER_YIELD
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.dead_letters import DeadLetters
from cluster.raft_state import RaftState

PURGE_JOBS_MAX = 5_000
SEARCHED_MAX = 50_000  # One search finds at most so many letters that must go now.
LOOKAHEAD_DIVISOR = 16  # It also finds the next oldest, up to this part of the queue's letters.
TOTAL_LIMIT_FACTOR = 10  # The total limit is this many times the limit per queue.
LOG_INTERVAL_SECONDS = 60.0
NAMES_MAX = 10

log = logging.getLogger("quorate.janitor")


class DeadLetterPruner(Actor):
    """The actor that checks a queue's dead letters whenever one of its jobs has failed."""

    name = "janitor"

    def __init__(self, raft: RaftState, proposer: Proposer, dead_letters_max: int) -> None:
        super().__init__()
        self.purged_total = 0
        self._raft = raft
        self._proposer = proposer
        self._queue_max = dead_letters_max
        self._total_max = dead_letters_max * TOTAL_LIMIT_FACTOR
        self._queues_to_check: set[str] = set()  # queues that may have too many
        self._next_oldest: dict[str, list[tuple[int, int]]] = {}  # by queue: see `_find_oldest`
        self._failed_seen = 0
        self._unlogged: Counter[str] = Counter()
        self._log_timer: asyncio.TimerHandle | None = None
        raft.on_effects(self._on_effects, "jobs_finished", leader_only=True)

    async def on_start(self) -> None:
        self._next_oldest.clear()
        self._queues_to_check = set(self._raft.state.tables.dead.by_queue)
        self.tell("check")

    async def on_stop(self) -> None:
        if self._log_timer is not None:
            self._log_timer.cancel()
            self._log_purges()

    def _on_effects(self, effects: Effects, index: int) -> None:
        failed = self._raft.state.totals.failed
        if not self._active or failed == self._failed_seen:
            return
        self._failed_seen = failed
        for finished, _ in effects.jobs_finished.similar_runs():
            if finished.job.state == lifecycle.FAILED:
                self._queues_to_check.add(finished.job.spec_row.spec.queue)
        self.tell("check")

    async def receive(self, message: Any) -> None:
        while surplus := self._surplus():
            found = {name: await self._oldest(name, count) for name, count in surplus.items()}
            surplus = self._surplus()  # Letters may have been retried during the search.
            oldest, names = list[int](), list[str]()
            for name, ids in found.items():
                if len(ids) > surplus.get(name, 0):
                    self._next_oldest.pop(name, None)  # It lacks the letters that now stay.
                oldest += ids[: surplus.get(name, 0)]
                names += [name] * (len(oldest) - len(names))
            for start in range(0, len(oldest), PURGE_JOBS_MAX):
                part = oldest[start : start + PURGE_JOBS_MAX]
                try:
                    await self._proposer.propose(PurgeDead(part))
                except NotLeader, OutcomeUnknown, Overloaded:
                    return  # The next failed job triggers another check.
                self._record_purges(Counter(names[start : start + PURGE_JOBS_MAX]))
        self._queues_to_check.clear()

    async def _oldest(self, queue: str, count: int) -> list[int]:
        """Return up to `count` of the queue's oldest dead letters. Finding them reads all its
        letters from disk, so one search also serves later calls."""
        dead = self._raft.state.tables.dead
        if not self._next_oldest.get(queue):
            wanted = (
                min(count, SEARCHED_MAX) + len(dead.by_queue.get(queue, ())) // LOOKAHEAD_DIVISOR
            )
            self._next_oldest[queue] = await _find_oldest(dead, queue, wanted)
        found = self._next_oldest[queue][-count:]
        del self._next_oldest[queue][-count:]
        if not self._next_oldest[queue]:
            del self._next_oldest[queue]
        return [
            job_id
            for finished_ms, job_id in reversed(found)
            if job_id in dead and dead.failure_of(job_id).finished_ms == finished_ms
        ]

    def _surplus(self) -> dict[str, int]:
        """Return how many dead letters to purge from each queue."""
        tables = self._raft.state.tables
        if len(tables.dead) > self._total_max:
            queues, tenants = tables.dead.by_queue, self._raft.state.tenant_names()
            return purge_counts_by_tenant(queues, tenants, self._queue_max, self._total_max)
        counts = {name: len(tables.dead.by_queue.get(name, ())) for name in self._queues_to_check}
        return {
            n: count - self._queue_max for n, count in counts.items() if count > self._queue_max
        }

    def _record_purges(self, purged: Counter[str]) -> None:
        self.purged_total += purged.total()
        self._unlogged.update(purged)
        if self._log_timer is None:
            self._log_purges()

    def _log_purges(self) -> None:
        """Log the purges: the first at once, and later ones in one summary per minute."""
        self._log_timer = None
        if not self._unlogged:
            return
        top_queues = self._unlogged.most_common(NAMES_MAX)
        named = ", ".join(f"{name!r} {count}" for name, count in top_queues)
        others = len(self._unlogged) - len(top_queues)
        log.warning(
            "the oldest dead letters were dropped, because dead_letters_max keeps %d per "
            "queue and %d in total: %s%s",
            self._queue_max,
            self._total_max,
            named,
            f" and {others} more queues" * (others > 0),
        )
        self._unlogged.clear()
        if self._active:
            self._log_timer = asyncio.get_running_loop().call_later(
                LOG_INTERVAL_SECONDS, self._log_purges
            )


async def _find_oldest(dead: DeadLetters, queue: str, count: int) -> list[tuple[int, int]]:
    """Return the times of failure and the ids of a queue's oldest letters, the oldest last."""
    found: list[tuple[int, int]] = []
    for number, job_id in enumerate(dead.ids_in(queue), 1):
        if job_id in dead:
            found.append((dead.failure_of(job_id).finished_ms, job_id))
        if len(found) > 2 * count:
            found = sorted(found)[:count]
        if number % LETTERS_PER_YIELD == 0:
            await next_slice()
    return sorted(found)[:count][::-1]


def purge_counts_by_tenant(
    queues: Mapping[str, Sized], tenants: Container[str], queue_max: int, total_max: int
) -> dict[str, int]:
    """Return how many dead letters to purge per queue when the total is too high. The limit is
    divided among tenants first, so that having many queues gives a tenant no advantage."""
    by_tenant: dict[str, dict[str, Sized]] = {}
    for name, dead_letters in queues.items():
        owner = prefix_owner(name)
        by_tenant.setdefault(owner if owner in tenants else "", {})[name] = dead_letters
    capped_totals = {
        tenant: range(
            sum(min(len(dead_letters), queue_max) for dead_letters in tenant_queues.values())
        )
        for tenant, tenant_queues in by_tenant.items()
    }
    # Purge 1% extra, so that not every failure causes a scan of all queues.
    tenant_purges = purge_counts_by_queue(capped_totals, total_max, total_max - total_max // 100)
    purge_counts: dict[str, int] = {}
    for tenant, tenant_queues in by_tenant.items():
        purge_counts |= purge_counts_by_queue(
            tenant_queues, queue_max, len(capped_totals[tenant]) - tenant_purges.get(tenant, 0)
        )
    return purge_counts


def purge_counts_by_queue(
    queues: Mapping[str, Sized], queue_max: int, total_max: int
) -> dict[str, int]:
    """Return how many to purge per queue so that `total_max` remain. The longest queues are cut to
    a common length, and shorter queues lose nothing."""
    room, common_length = total_max, queue_max
    counts = sorted(min(len(dead_letters), queue_max) for dead_letters in queues.values())
    for position, count in enumerate(counts):
        share = room // (len(counts) - position)
        if count > share:
            common_length = share
            break
        room -= count
    surplus = sum(map(len, queues.values())) - total_max
    purge_counts = {}
    for name, dead_letters in sorted(queues.items(), key=lambda queue: len(queue[1]), reverse=True):
        purge_min, purge_max = len(dead_letters) - queue_max, len(dead_letters) - common_length
        count = max(purge_min, min(purge_max, surplus))
        if count > 0:
            purge_counts[name] = count
            surplus -= count
    return purge_counts


# -- dead letter step pruner -----------------------------------------------------------------------
# A leader duty that purges dead letters when their saved steps use storage that running durable
# functions need.
#
# A dead letter keeps its steps so that a retry can resume it. While there is room, it keeps them
# for as long as it exists. When new functions are about to wait, dead letters may keep an eighth of
# the room: the tenant whose dead letters hold the most loses its oldest. The whole dead letter is
# dropped, because a retry without its steps would repeat their side effects. A leader duty.

PURGE_WATERMARK = 0.9 * NEW_FUNCTIONS_MARK
DEAD_SHARE = 1 / 8  # of the limit
CHECK_EVERY_MS = 2_000
PURGED_AT_ONCE = 5_000


class DeadStepPruner(Actor):
    """The actor that purges dead letters when space for durable functions' step results runs short.
    It checks whenever jobs start, because functions that wait for space are restarted repeatedly.
    """

    name = "dead-steps"

    def __init__(self, raft: RaftState, proposer: Proposer, step_capacity: StepCapacity) -> None:
        super().__init__()
        self.purged_total = 0
        self._raft = raft
        self._proposer = proposer
        self._step_capacity = step_capacity
        self._checked_ms = 0
        raft.on_effects(self._on_effects, "jobs_assigned", leader_only=True)

    def _on_effects(self, effects: Effects, index: int) -> None:
        state = self._raft.state
        if not (state.tables.functions.size_bytes and self._active and state.tables.dead):
            return
        if abs(state.now_ms - self._checked_ms) >= CHECK_EVERY_MS:
            self._checked_ms = state.now_ms
            self.tell("check")

    async def receive(self, message: Any) -> None:
        if (fill := self._step_capacity.limit_fill()) < PURGE_WATERMARK:
            return
        limit_bytes = self._raft.state.tables.functions.size_bytes / fill
        while job_ids := self._surplus(DEAD_SHARE * limit_bytes):
            try:
                await self._proposer.propose(PurgeDead(job_ids))
            except NotLeader, OutcomeUnknown, Overloaded:
                return  # The next job that starts causes another check.
            self.purged_total += len(job_ids)
            log.warning(
                "Dropped the %d oldest dead letters of durable functions (jobs %s), to free the "
                "storage of their saved steps for running functions. They can be cloned, not "
                "retried.",
                len(job_ids),
                ", ".join(map(str, islice(job_ids, 10))),
            )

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
