"""Q5: throughput with 100,000 keys in random order, each with a limit of one, against no keys.

The two variants alternate. The leader's CPU time is also shown, as a busy machine affects it less.
"""

from pathlib import Path

from bench.harness import QUIET, Result, Scale
from bench.throughput import SLOTS, Flow, Load, end_to_end
from bench.typical_run import middle
from chaos.live.processes import LocalCluster

CUSTOMERS = 100_000
# Long election timeouts, because nodes with less than a core each would trigger false elections.
PATIENT = ("--election-min-ms", "2000", "--election-max-ms", "4000")


async def measure(scale: Scale, folder: Path) -> list[Result]:
    flows: dict[bool, list[Flow]] = {False: [], True: []}
    for turn in range(scale.rounds):
        for is_keyed, found in flows.items():
            load = Load(scale.end_to_end, customers=CUSTOMERS, is_keyed=is_keyed, name="serve")
            found.append(await _flow(load, folder / f"{turn}-{is_keyed}"))
    plain, limited = (middle(found, lambda each: each.rate) for found in flows.values())
    figures = {
        "of the throughput": f"{limited.rate / plain.rate:.0%}",
        "rates": f"{limited.rate:,.0f} and {plain.rate:,.0f} jobs/s",
        "leader": f"{limited.cpu_us('leader'):.1f} and {plain.cpu_us('leader'):.1f} us/job",
    }
    holds = all(flow.holds for found in flows.values() for flow in found)
    what = f"end to end, {CUSTOMERS:,} keys with a limit of one"
    return [Result("Q5", what, figures, ">= 70 %", holds)]


async def _flow(load: Load, folder: Path) -> Flow:
    async with LocalCluster(folder, flags=(*QUIET, *PATIENT)) as cluster:
        status, answer = await cluster.request(
            "PUT", "/v1/limits/customer", json={"concurrency": 1}
        )
        if status >= 300:
            raise RuntimeError(f"{status} {answer}")
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        return await end_to_end(cluster, load)
