"""Notifies workers when a wait of one of their durable functions has ended."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.actors.workers.registry import WorkerRegistry
    from cluster.machine.effects import Effects
    from cluster.raft_state import RaftState


def send_wakeups_to_workers(raft: RaftState, registry: WorkerRegistry) -> WorkerRegistry:
    """Start sending wake-ups to workers, and return `registry`. Only the leader has sessions. A
    worker that misses a wake-up finds out by polling."""
    raft.on_effects(partial(_send_wakeups, registry), "functions_told")
    return registry


def _send_wakeups(registry: WorkerRegistry, effects: Effects, index: int) -> None:
    by_worker: dict[int, list[tuple[int, int]]] = {}
    for worker_id, job_id, attempt in effects.functions_told:
        by_worker.setdefault(worker_id, []).append((job_id, attempt))
    for worker_id, attempts in by_worker.items():
        session = registry.sessions.get(worker_id)
        if session is not None and session.sink is not None:
            session.sink.send_woken(attempts)
