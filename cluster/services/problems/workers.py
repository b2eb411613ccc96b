"""Finds frozen, crashing and resting workers. However many they are, a pool has one entry of each
kind, and a task has one entry for the workers that rest from it.

A crash loop is three workers in a row that were lost within five minutes of their registration. A
worker does not count if it was idle after a successful job, or vanished with its preemptible
machine. The problem ends when a successor has run twice as long and at least 30 seconds, or after
six minutes without a restart.

A frozen worker's problem ends when the worker returns, when another worker of its application and
queues starts, or after an hour.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.jobs.attempt_cost import has_preemptible_label
from cluster.projections.worker_losses import Pool
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.problems.finding import Fact, Finding, Findings, counted, stored
from cluster.services.why.withheld_workers import worker_label

QUEUES_SHOWN = 3
WORKERS_SHOWN = 5


class Affected(NamedTuple):
    since_ms: int
    name: str
    worker_id: int = 0  # 0 if the worker is no longer registered


def worker_problems(node: NodeParts) -> Findings:
    registry = node.registry
    now_ms = node.clock.now_ms()
    groups = defaultdict[tuple[str, Pool], list[Affected]](list)
    # A shorter block would not even have cost a worker without a watchdog its jobs.
    blocked_min_s = node.settings.worker_ttl_seconds
    sessions = registry.sessions.values()
    for session in [s for s in sessions if s.is_awaited or s.blocked_seconds >= blocked_min_s]:
        row = node.raft.state.tables.workers.get(session.worker_id)
        if row is not None and (
            session.blocked_seconds or not has_preemptible_label(row.spec.labels)
        ):
            kind = "worker_blocked" if session.blocked_seconds else "worker_frozen"
            seen_ms = registry.last_seen_ms(row.id) or now_ms
            since_ms = seen_ms - round(session.blocked_seconds * 1000)
            groups[kind, Pool.of(row.spec)].append(Affected(since_ms, row.spec.name, row.id))
        yield None
    pools = node.worker_losses.pools.items()
    for pool, history in [each for each in pools if each[1].has_losses]:
        for name, since_ms in history.silent_workers(now_ms).items():
            groups["worker_frozen", pool].append(Affected(since_ms, name))
            yield None
        if history.is_crash_looping(now_ms):
            crashes = history.crashes
            groups["worker_crash_loop", pool].append(Affected(crashes.first_ms, crashes.last_name))
        yield None
    for (kind, pool), workers in groups.items():
        yield _finding(kind, pool, workers)


def resting_workers(node: NodeParts) -> Findings:
    offset_ms = node.clock.now_ms() - node.clock.monotonic_ms()
    for failing in node.registry.rests.failing_workers():
        workers = node.raft.state.tables.workers
        registered = [(row, each) for each in failing if (row := workers.get(each.worker_id))]
        if not registered:
            yield None
            continue
        row, first = registered[0]
        queue, task = first.lane
        others = ", ".join(f"w{each.id}" for each, _ in registered[1 : WORKERS_SHOWN + 1])
        if (hidden := len(registered) - WORKERS_SHOWN - 1) > 0:
            others += f" and {hidden:,} more"
        facts: dict[str, Fact] = {
            "worker": partial(worker_label, row),
            "others": f" and {others}" if others else "",
            "back_off": "back off" if others else "backs off",
            "task": task,
            "queue": stored(queue),
            "failures": counted(first.streak.failures, "failure"),
            "error": first.streak.error_type,
        }
        yield Finding(
            "worker_resting",
            first.lane,
            f"w{row.id}",
            facts,
            link={"worker": f"w{row.id}"},
            since_ms=first.streak.began_ms + offset_ms,
            queues=(queue,),
        )


def _finding(kind: str, pool: Pool, workers: Sequence[Affected]) -> Finding:
    first = min(workers)
    others = f" and {counted(len(workers) - 1, 'other worker')}" if len(workers) > 1 else ""
    return Finding(
        kind,
        tuple(pool),
        first.name,
        {"others": others, "queues": partial(_listed, pool.queues)},
        link={"worker": f"w{first.worker_id}"} if first.worker_id else {},
        since_ms=first.since_ms,
        queues=pool.queues,
    )


def _listed(queues: Sequence[str]) -> str:
    noun = "queue" if len(queues) == 1 else "queues"
    names = ", ".join(map(without_tenant, queues[:QUEUES_SHOWN]))
    rest = len(queues) - QUEUES_SHOWN
    return f"{noun} {names} and {rest:,} more" if rest > 0 else f"{noun} {names}"
