"""Q3: a rate limit of 60,000 LLM tokens a minute must hold while the leader is killed twice.

A file stands in for the provider. Each call appends its time and tokens to it, so a repeated call
counts twice.
"""

import asyncio
import signal
from pathlib import Path
from random import Random

from bench.harness import QUIET, Result, Scale
from chaos.live.processes import LocalCluster

TOKENS, PERIOD_S, BURST = 60_000, 60.0, 4_000
KILLS_S = (15.0, 20.0)  # The pause before each kill, starting at the first call.
RUN_S = 2 * PERIOD_S
CALLS = 60  # More calls than the limit allows in two minutes.


async def measure(scale: Scale, folder: Path) -> list[Result]:
    calls = folder / "calls"
    async with LocalCluster(folder, flags=QUIET) as cluster:
        limit = {"rate": f"{TOKENS}/m", "burst": BURST}
        await _ask(cluster, "PUT", "/v1/limits/model", limit)
        await cluster.worker("w1", "bench.tasks:app", slots=CALLS)
        await _ask(cluster, "POST", "/v1/jobs/batch", _jobs(str(calls)))

        async def begun() -> bool:
            return calls.exists()

        await cluster.until(begun, "the first call")
        for pause_s in KILLS_S:
            await asyncio.sleep(pause_s)
            leader = await cluster.leader()
            leader.signal(signal.SIGKILL)
            await leader.wait()
            await leader.start()
        await asyncio.sleep(RUN_S - sum(KILLS_S))
    told = [line.split() for line in calls.read_text(encoding="utf-8").splitlines()]
    spent = sorted((float(at), int(tokens)) for at, tokens in told)
    windows = [_within(spent, at) for at, _ in spent]
    figures = {
        "most in any minute": f"{max(windows):,} tokens",
        "used": f"{windows[0] / TOKENS:.0%} of the first",
    }
    holds = max(windows) <= TOKENS + BURST and windows[0] >= 0.95 * TOKENS
    what = f"{TOKENS:,} tokens a minute, the leader killed twice"
    return [Result("Q3", what, figures, f"<= {TOKENS + BURST:,}, >= 95 %", holds)]


def _jobs(file: str) -> list[dict[str, object]]:
    rng = Random(1)
    costs = [rng.randrange(500, 4_001) for _ in range(CALLS)]
    return [
        {
            "name": "spend",
            "payload": {"file": file, "tokens": tokens},
            "keys": {"model": "m1"},
            "costs": {"model": tokens},
        }
        for tokens in costs
    ]


def _within(spent: list[tuple[float, int]], start: float) -> int:
    """Return the tokens spent in the minute that begins at `start`."""
    return sum(tokens for at, tokens in spent if start <= at < start + PERIOD_S)


async def _ask(cluster: LocalCluster, method: str, path: str, body: object) -> None:
    status, answer = await cluster.request(method, path, json=body)
    if status >= 300:
        raise RuntimeError(f"{path}: {status} {answer}")
