"""Remembers the workers that went silent without a replacement, and the pools that keep crashing.

Every node derives this from the log, so a new leader knows it too. A node that loads a snapshot
knows only the losses after that snapshot.
"""

from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from cluster.machine.effects import Effects, WorkerDeparture
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import application_of
from cluster.machine.stored.jobs.attempt_cost import has_preemptible_label
from cluster.machine.stored.workers.rows import WorkerRow, WorkerSpec
from cluster.machine.stored.workers.tables.remembered_pools import POOL_LABEL
from quorate.wire.applications import VERSION_LABEL

SILENT_KEPT_MS = 3_600_000  # A machine that was switched off for good is never replaced.
RESTART_MS = 360_000  # Kubernetes waits up to five minutes before a restart.
BRIEF_MS = 300_000  # The crash of a worker that has run for longer is not part of a loop.
STEADY_MIN_MS = 30_000
LOOP_CRASHES = 3
POOLS_MAX = 20_000
NEWCOMERS_COMPARED_MAX = 100


class Pool(NamedTuple):
    """Workers that can replace one another, whatever their release."""

    application: str
    label: str
    queues: tuple[str, ...]

    @classmethod
    def of(cls, spec: WorkerSpec) -> Pool:
        application = application_of(spec.labels.get(VERSION_LABEL, ""))
        return cls(application, spec.labels.get(POOL_LABEL, ""), spec.queues)


@dataclass
class Crashes:
    """Consecutive crashes of new workers. Workers that crash together count once."""

    in_a_row: int = 0
    first_ms: int = 0
    last_ms: int = 0
    longest_life_ms: int = 0
    last_name: str = ""
    next_id: int = 0  # Workers from this id on have started after the last counted crash.
    restarted_ms: int = 0  # when the successor of the last crashed worker registered, or 0


@dataclass
class PoolHistory:
    # The registered workers that have replaced no silent worker, oldest first.
    newcomers: dict[int, WorkerRow] = field(default_factory=dict)
    # When each silent worker was last heard from, by name.
    silent: dict[str, int] = field(default_factory=dict)
    crashes: Crashes = field(default_factory=Crashes)
    newest_id: int = 0

    @property
    def has_losses(self) -> bool:
        return bool(self.silent or self.crashes.in_a_row)

    def silent_workers(self, now_ms: int) -> dict[str, int]:
        return {name: ms for name, ms in self.silent.items() if now_ms - ms < SILENT_KEPT_MS}

    def is_crash_looping(self, now_ms: int) -> bool:
        """A loop ends when a successor has clearly outlived the crashed workers, or when no
        worker is restarted."""
        crashes = self.crashes
        if crashes.in_a_row < LOOP_CRASHES:
            return False
        if not crashes.restarted_ms:
            return now_ms - crashes.last_ms < RESTART_MS
        return now_ms - crashes.restarted_ms < max(STEADY_MIN_MS, 2 * crashes.longest_life_ms)

    def add_worker(self, row: WorkerRow) -> None:
        self.newest_id = row.id
        if not self.crashes.restarted_ms and row.registered_ms - self.crashes.last_ms < RESTART_MS:
            self.crashes.restarted_ms = row.registered_ms
        if self.silent.pop(row.spec.name, None) is not None:
            return
        while self.silent:
            since_ms = self.silent.pop(next(iter(self.silent)))
            if row.registered_ms - since_ms < SILENT_KEPT_MS:
                return
        self.newcomers[row.id] = row

    def add_silent(self, spec: WorkerSpec, since_ms: int) -> None:
        """The replacement may have registered before the silent worker was removed. A polling
        worker has no connection that closes, so its crash and restart also arrive here."""
        missed_ms = since_ms if spec.protocol == "poll" else since_ms + spec.ttl_ms
        for row in islice(reversed(self.newcomers.values()), NEWCOMERS_COMPARED_MAX):
            if row.registered_ms < since_ms:
                break
            if row.spec.name == spec.name or row.registered_ms > missed_ms:
                del self.newcomers[row.id]
                return
        self.silent[spec.name] = since_ms

    def add_crash(self, state: State, worker: WorkerDeparture) -> None:
        life_ms = state.now_ms - worker.registered_ms
        if life_ms >= BRIEF_MS:
            return
        if worker.registered_ms - self.crashes.last_ms >= RESTART_MS:
            self.crashes = Crashes(first_ms=state.now_ms)
        crashes = self.crashes
        if worker.id >= crashes.next_id:
            crashes.in_a_row += 1
            crashes.next_id = state.next_worker_id
        crashes.last_ms = state.now_ms
        crashes.last_name = worker.spec.name
        crashes.longest_life_ms = max(life_ms, crashes.longest_life_ms)
        # A supervisor restarts a worker before the leader has declared it lost.
        successor = state.tables.workers.get(self.newest_id)
        crashes.restarted_ms = 0 if successor is None else successor.registered_ms


class WorkerLosses:
    """The history of each pool that has workers, or has lost one."""

    def __init__(self) -> None:
        self.pools: dict[Pool, PoolHistory] = {}
        self._last_id = 0

    def reset(self, state: State) -> None:
        self.pools.clear()
        self._last_id = state.next_worker_id - 1

    def feed(self, state: State, effects: Effects) -> None:
        for worker_id in effects.workers_changed:
            if worker_id > self._last_id and (row := state.tables.workers.get(worker_id)):
                self._last_id = worker_id
                self._history(Pool.of(row.spec)).add_worker(row)
        for worker in effects.workers_departed or ():
            self._add_departure(state, worker)

    def _add_departure(self, state: State, worker: WorkerDeparture) -> None:
        pool = Pool.of(worker.spec)
        history = self._history(pool)
        history.newcomers.pop(worker.id, None)
        if worker.silent_ms and not has_preemptible_label(worker.spec.labels):
            history.add_silent(worker.spec, state.now_ms - worker.silent_ms)
        if worker.is_lost and not worker.is_expected:
            history.add_crash(state, worker)
        if not (history.newcomers or history.has_losses):
            del self.pools[pool]

    def _history(self, pool: Pool) -> PoolHistory:
        """Return a pool's history. If there are too many, the one that changed longest ago goes."""
        history = self.pools.pop(pool, None) or PoolHistory()
        self.pools[pool] = history
        if len(self.pools) > POOLS_MAX:
            del self.pools[next(iter(self.pools))]
        return history
