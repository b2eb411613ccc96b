"""V: end-to-end throughput with one thing varied at a time: replicas, batch, payload, fsync.

The variants take turns, and each shows its run with the median rate. The first row is the baseline,
and the second gives the baseline's CPU time by thread. The /livez probe runs alongside all of them,
so their rates are a little below P2's.
"""

import sys
from dataclasses import dataclass
from pathlib import Path

from bench import machine
from bench.harness import QUIET, Result, Scale
from bench.probe import probed
from bench.throughput import SLOTS, Flow, Load, end_to_end
from bench.typical_run import middle
from chaos.live.processes import LocalCluster

LARGE_BYTES = 4_096
CONNECTIONS = {1: 32, 10: 16, 100: 8}  # By batch size. Smaller batches use more connections.
SHARE = {1: 20, 10: 6, 100: 3}  # By batch size, a divisor of the job count, to keep runs short.
TARGET = "compare"


@dataclass(frozen=True)
class Variant:
    what: str
    nodes: int = 3
    batch: int = 1_000
    payload_bytes: int = 100
    flags: tuple[str, ...] = ()
    is_varied: bool = False

    def load(self, jobs: int) -> Load:
        count = jobs // SHARE.get(self.batch, 1) // self.batch * self.batch
        if self.payload_bytes == LARGE_BYTES:
            count //= 2
        clients = CONNECTIONS.get(self.batch, 2)
        return Load(count, self.batch, self.payload_bytes, clients, is_varied=self.is_varied)


VARIANTS = (
    Variant("3 nodes, batches of 1,000, 100 B, fsync"),
    Variant("1 node", nodes=1),
    Variant("5 nodes", nodes=5),
    Variant("batches of 100", batch=100),
    Variant("batches of 10", batch=10),
    Variant("batches of 1", batch=1),
    Variant("payloads of 4 KiB", payload_bytes=LARGE_BYTES),
    Variant("payloads that hardly compress", is_varied=True),
    # Used only here: with this flag, a power loss loses acknowledged jobs.
    Variant("fsync off (NOT durable)", flags=("--no-fsync",)),
)


async def measure(scale: Scale, folder: Path) -> list[Result]:
    flows: dict[Variant, list[Flow]] = {variant: [] for variant in VARIANTS}
    failed: dict[Variant, str] = {}
    before = machine.weather()
    for turn in range(scale.rounds):
        for number, variant in enumerate(VARIANTS):
            print(f"  {variant.what} ...", file=sys.stderr, flush=True)
            try:
                flows[variant].append(await _flow(variant, scale, folder / f"{turn}-{number}"))
            except TimeoutError as error:  # Continue with the other variants.
                failed[variant] = str(error)
    results = []
    for variant in VARIANTS:
        if variant in failed:
            figures = {"not measured": failed[variant]}
            results.append(Result("V", variant.what, figures, TARGET, False))
            continue
        flow = middle(flows[variant], lambda each: each.rate)
        holds = all(each.holds for each in flows[variant])
        results.append(Result("V", variant.what, _figures(flow), TARGET, holds))
        if variant is VARIANTS[0]:
            base = Result("V", "the same, loop + threads", flow.by_thread(), TARGET, holds)
            results.append(base)
    return [*results, Result("V", machine.between(before, machine.weather()), {}, "")]


async def _flow(variant: Variant, scale: Scale, folder: Path) -> Flow:
    flags = (*QUIET, *variant.flags)
    async with LocalCluster(folder, nodes=variant.nodes, flags=flags) as cluster:
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        leader = await cluster.leader()
        async with probed(leader.url) as answers:
            flow = await end_to_end(cluster, variant.load(scale.variant_jobs))
    flow.stalls = answers
    return flow


def _figures(flow: Flow) -> dict[str, str]:
    return {
        "rate": f"{flow.rate:,.0f} jobs/s",
        **flow.cost(),
        **flow.per_job(),
        "POST p50": f"{flow.posts.at_ms(50):.1f} ms",
        "p99": f"{flow.posts.at_ms(99):.1f} ms",
        "longest /livez": f"{flow.stalls.at_ms(100):.1f} ms",
    }
