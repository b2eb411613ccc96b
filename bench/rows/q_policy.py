"""Q: queue policies. It measures a quiet customer's wait next to a noisy one, how evenly two
customers share a queue, the throughput with a limit on each of very many keys, and how often an
unavailable service is called.
"""

import asyncio
from pathlib import Path

from bench import policy
from bench.harness import Result, Scale, quantile
from quorate.testing.simulation.virtual_time_loop import run_virtual

SLOTS = 100
ROUNDS = 2
CALLERS, AT_A_TIME, DOWN_S, BREAKER = 50_000, 20, 600, 5


async def measure(scale: Scale, folder: Path) -> list[Result]:
    waiting = jobs = scale.variant_jobs
    waits = await asyncio.to_thread(run_virtual, policy.neighbour(waiting, SLOTS, 100, 0.02))
    waits_ms = [1_000 * each for each in waits]
    index = await asyncio.to_thread(run_virtual, policy.jain(SLOTS, 500))
    callers = min(CALLERS, jobs)
    met = await asyncio.to_thread(run_virtual, policy.outage(callers, AT_A_TIME, DOWN_S, BREAKER))
    keys, slots = 100_000, max(jobs // 1_000, SLOTS)
    plain, limited = [
        min([await policy.cpu_seconds(jobs, keys, slots, is_limited=each) for _ in range(ROUNDS)])
        for each in (False, True)
    ]
    figures = {
        "of the throughput": f"{plain / limited:.0%}",
        "per job": f"{plain / jobs * 1e6:.1f} and {limited / jobs * 1e6:.1f} us",
    }
    p50, p99 = quantile(waits_ms, 0.5), quantile(waits_ms, 0.99)
    return [
        Result(
            "Q1", f"start beside {waiting:,} waiting jobs of another customer",
            {"p50": f"{p50:.1f} ms", "p99": f"{p99:.1f} ms"}, "p99 <= 100 ms",
        ),
        Result("Q2", "two share a queue, ten to one", {"Jain's index": f"{index:.3f}"}, ">= 0.99"),
        Result("Q6", f"the leader alone: {keys:,} keys with a limit of one", figures, ">= 70 %"),
        Result(
            "Q7", f"{callers:,} jobs call a service that is down for {DOWN_S} s",
            {
                "calls": f"{met.at_first}, then one every {min(met.probes_s):.0f} s",
                "retries": f"{met.retries}", "dead letters": f"{met.dead}",
                "completed": f"{met.completed:,}",
            },
            "<= 25 calls, then one every 30 s; all complete",
            met.holds(callers, AT_A_TIME, BREAKER),
        ),
    ]  # fmt: skip
