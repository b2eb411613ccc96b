"""P1: durable submissions through HTTP in batches of 1,000, three fsync'd replicas.

The leader is configured to take a snapshot during the run. A run without one counts as failed.
"""

from pathlib import Path

from bench.harness import QUIET, Result, Scale
from bench.throughput import Load, snapshot_flags, submission
from chaos.live.processes import LocalCluster

BATCH = 1_000
CLIENTS = 4
TARGET = ">= 150,000 jobs/s"


async def measure(scale: Scale, folder: Path) -> list[Result]:
    flags = snapshot_flags(scale.submissions)
    async with LocalCluster(folder, flags=(*QUIET, *flags)) as cluster:
        flow = await submission(cluster, Load(scale.submissions, BATCH, clients=CLIENTS))
    figures = {
        "rate": f"{flow.rate:,.0f} jobs/s",
        **flow.cost(),
        **flow.posts.summary("p50", "p99", "max"),
        **{name: flow.per_job()[name] for name in ("log", "snapshots", "leader's longest stall")},
    }
    what = f"submit, batches of {BATCH}, 100 B, a snapshot in the middle ({' '.join(flags)})"
    return [Result("P1", what, figures, TARGET, flow.holds and flow.snapshots > 0)]
