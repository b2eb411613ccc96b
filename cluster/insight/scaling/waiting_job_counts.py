"""Counts the jobs that wait for workers, by kind, and how many of them the limits allow to run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import chain, islice
from typing import NamedTuple

from cluster.actors.dispatch.queues.key_blocked_jobs import KeyQueue
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.jobs.assignment_limit_checks import Demand, demands, key_demands
from cluster.machine.jobs.keys.limit_key_table import KeyRow
from cluster.machine.limits.table import Subject
from cluster.machine.state import State
from cluster.machine.time.soon_due_estimate import Kind
from cluster.policy.dispatch import Facts, may_start

PORTION = 100  # lanes processed between yields to the event loop
LANES_MAX = 100_000  # further lanes belong to customers that their own limits block
SAMPLE = 50  # entries sampled per lane to estimate its keys


class DemandGroup(NamedTuple):
    """A group of similar jobs. A nonzero `due_ms` means that they are not due yet. `values` is the
    estimated number of key values that the group stands for, each with its own limits."""

    kind: Kind
    jobs: float
    due_ms: int = 0
    values: float = 1.0


def waiting(ready: ReadyQueues, state: State) -> Steps[list[DemandGroup]]:
    """Returns the jobs that are due and unassigned, in groups."""
    found, tables = list[DemandGroup](), state.tables
    for count, lane in enumerate(list(islice(ready.lanes(), LANES_MAX)), 1):
        if not count % PORTION:
            yield
        queue = tables.queues.get(lane.queue)
        # a lane's length includes stale entries
        jobs = min(len(lane), queue.ready if queue is not None else 0)
        if not jobs:
            continue
        if isinstance(lane, KeyQueue):
            found.append(DemandGroup(Kind.of(lane.key, lane.row), jobs))
        elif tables.job_keys.jobs:
            found += yield from _by_keys(lane, jobs, tables.job_keys.jobs)
        else:
            found.append(DemandGroup(Kind(*lane.key), jobs))
    return found


def _by_keys(lane: Lane, jobs: int, keyed: Mapping[int, KeyRow]) -> Steps[list[DemandGroup]]:
    seen, weights = Counter[KeyRow | None](), Counter[KeyRow | None]()
    for entry in [*islice(chain.from_iterable(entries for _, entries in lane.levels), SAMPLE)]:
        ids = range(entry.id, entry.end, max((entry.end - entry.id) // SAMPLE, 1))
        for job_id in ids:
            row = keyed.get(job_id)
            seen[row] += 1
            weights[row] += entry.live / len(ids)  # type: ignore[assignment]
        if len(ids) > 1:
            yield
    groups, scale = list[DemandGroup](), jobs / (sum(weights.values()) or 1)
    for row, much in weights.items():
        share = much * scale
        groups.append(
            DemandGroup(Kind.of(lane.key, row), share, 0, share if seen[row] == 1 else 1.0)
        )
        if not len(groups) % PORTION:
            yield
    yield
    return groups


class Limits:
    """Tracks the capacity that limits leave for waiting jobs, as each group uses some of it.

    `held` is, by task, the share of the target wait for which running jobs keep their slots.
    """

    def __init__(self, state: State, held: Mapping[str, float]) -> None:
        self._tables = state.tables
        self._held = held
        self._slots: dict[Subject, float] = {}
        self._starts: dict[Subject, float] = {}  # per second

    def let(self, group: DemandGroup, slots: float, run_s: float) -> tuple[float, str]:
        """Reserves up to `slots` for a group. Returns the slots that it can use and the gate that
        blocks the rest."""
        kind, tables = group.kind, self._tables
        queue_paused, task_paused = tables.controls.pauses(kind.queue, kind.name)
        if not may_start(Facts(queue_paused, task_paused)):
            return 0.0, "queue_paused" if queue_paused else "task_paused"
        asked = demands(tables, (kind.queue, kind.name))
        if kind.asks:
            asked += key_demands(tables, kind.asks)
        least, gate = slots, ""
        for demand in asked:
            room = self._room(demand, kind.name, run_s) * group.values
            if room < least:
                least = room
                is_breaker = demand.subject.kind == "breaker"
                gate = "breaker_open" if is_breaker else f"{demand.subject.kind}_limit"
        for limit, subject, _, cost in asked:
            if limit.concurrency:
                self._slots[subject] -= least / group.values
            if limit.rate.count:
                self._starts[subject] -= least / group.values / run_s * cost
        return least, gate

    def _room(self, demand: Demand, name: str, run_s: float) -> float:
        limit, subject, running, cost = demand
        if limit.paused_ms:
            return 0.0
        room = float("inf")
        if limit.concurrency:
            free = limit.concurrency - running * self._held.get(name, 0.0)
            room = self._slots.setdefault(subject, free)
        if limit.rate.count:
            starts = limit.rate.count * 1000 / max(limit.rate.period_ms, 1)
            room = min(room, self._starts.setdefault(subject, starts) * run_s / max(cost, 1))
        return max(room, 0.0)
