"""P2: submit, dispatch, run a no-op, complete; one worker process, three fsync'd replicas.

The leader is configured to take a snapshot during the run. A run without one counts as failed.
"""

from pathlib import Path

from bench.harness import QUIET, Result, Scale
from bench.throughput import SLOTS, Load, end_to_end, snapshot_flags
from chaos.live.processes import LocalCluster

TARGET = ">= 50,000 jobs/s"


async def measure(scale: Scale, folder: Path) -> list[Result]:
    flags = snapshot_flags(scale.end_to_end)
    async with LocalCluster(folder, flags=(*QUIET, *flags)) as cluster:
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        flow = await end_to_end(cluster, Load(scale.end_to_end))
    figures = {
        "rate": f"{flow.rate:,.0f} jobs/s",
        **flow.cost(),
        "POST p50": f"{flow.posts.at_ms(50):.1f} ms",
        "p99": f"{flow.posts.at_ms(99):.1f} ms",
        **flow.per_job(),
    }
    what = f"end to end, no-op, one worker, a snapshot in the middle ({' '.join(flags)})"
    return [Result("P2", what, figures, TARGET, flow.holds and flow.snapshots > 0)]
