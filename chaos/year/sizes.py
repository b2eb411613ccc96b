"""Measures everything that could grow, and detects growth.

The history grows until its retention period has passed, and everything else levels off earlier. The
samples from after that are split in two halves. No size may be larger in the second half than in
the first, apart from random variation.
"""

import gc
from collections.abc import Sequence

from chaos.year.node import FastNode
from cluster.actors.dispatch.queues.ready_queues import LANES_KEPT_MIN
from cluster.history.record_types import HistoryQuery
from cluster.machine import snapshot, views
from cluster.vitals.memory import rss_bytes

SHARE = 0.15  # A relative increase above this counts as growth.
# Absolute increases up to these sizes are ignored.
FLOORS = {
    "resident bytes": 8 << 20,  # Python returns little memory to the system.
    "objects": 20_000,
    "lanes": LANES_KEPT_MIN,
    "cached bytes": 256 << 10,
    "file bytes": 256 << 10,
    "snapshot bytes": 4_096,
}
FLOOR = 50

Sizes = dict[str, int]


def measured(node: FastNode) -> Sizes:
    state, tables, db = node.state, node.state.tables, node.reader.db
    counts = {
        table: db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
        for table in ("chunk", "run", "schedule_event")
    }
    pages, page_bytes = (
        db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "page_size")
    )
    gc.collect()
    return {
        "live jobs": views.job_count(state),
        "dead letters": len(tables.dead),
        "kinds of jobs": len(tables.specs),
        "queue names": views.queue_count(state),
        "request keys": len(tables.requests),
        "unique keys": len(tables.uniques),
        "timers": len(state.timers.wheel),
        "snapshot bytes": sum(map(len, snapshot.dump(state))),
        "lanes": len(list(node.ready_queues.lanes())),
        "metrics lines": node.metrics.render().count(b"\n"),
        "chunks": counts["chunk"],
        "runs of schedules": counts["run"],
        "events of schedules": counts["schedule_event"],
        "file bytes": pages * page_bytes,
        "cached bytes": node.reader.cached_bytes,
        "objects": len(gc.get_objects()),
        "resident bytes": rss_bytes(),
    }


def growing(samples: Sequence[Sizes]) -> list[str]:
    """Return one sentence for each size that grew. `samples` start after the retention period."""
    half = len(samples) // 2
    found = []
    for name in samples[0]:
        before = max(each[name] for each in samples[:half])
        after = max(each[name] for each in samples[half:])
        if after > before * (1 + SHARE) and after > before + FLOORS.get(name, FLOOR):
            found.append(f"{name} grew from {before:,} to {after:,}")
    return found


def kept_jobs(node: FastNode) -> int:
    """How many jobs the history lists."""
    count, before_id = 0, node.state.next_job_id
    next_id: int | None = before_id
    while next_id is not None:
        rows, next_id = node.reader.page(HistoryQuery(), next_id, 1_000)
        count += len(rows)
    return count
