"""P4: the latency from just before a submission to the task's first line, at 200 jobs/s.

P4 uses plain POSTs to the leader, and P4S uses the SDK with all nodes' addresses, as users do. The
run also measures a bare aiohttp server at the same rate. That shows the cost of one of the four
network hops that a job takes (client, leader, a follower and back, worker).
"""

import time
from pathlib import Path

import aiohttp

from bench.harness import (
    QUIET,
    Result,
    Scale,
    bare_echo,
    job_json,
    replicas_equal,
    summary_ms,
)
from bench.start_latency import HEADERS, RATE, Submit, by_post, paced, submitted, to_start_ms
from bench.usage import usage_of
from chaos.live.processes import LocalCluster
from quorate import Client

WARM_UP_JOBS = 100
TARGET = "p50 <= 2 ms, p99 <= 6 ms"
PAYLOAD = "x" * 98


async def measure(scale: Scale, folder: Path) -> list[Result]:
    connector = aiohttp.TCPConnector(limit=0)
    async with (
        LocalCluster(folder, flags=QUIET) as cluster,
        bare_echo(cluster, folder) as echo,
        aiohttp.ClientSession(connector=connector) as session,
        Client(cluster.urls) as client,
    ):
        await cluster.worker("w1", "bench.tasks:app", slots=100)
        leader = await cluster.leader()

        async def by_sdk() -> str:
            return (await client.submit("stamp", PAYLOAD)).id

        count = int(scale.latency_seconds * RATE)
        await _echoes_ms(session, echo, WARM_UP_JOBS)
        echoes_ms = await _echoes_ms(session, echo, count // 2)
        plain = await _figures(cluster, by_post(session, leader.url), count)
        echoes_ms += await _echoes_ms(session, echo, count - count // 2)
        sdk = await _figures(cluster, by_sdk, count)
        done = (await cluster.jobs())["completed"]
        holds = done == 2 * (WARM_UP_JOBS + count) and await replicas_equal(cluster)
    bare = summary_ms(echoes_ms)
    plain["bare echo"] = f"p50 {bare['p50']}, p99 {bare['p99']}"
    return [
        Result("P4", f"submit to start at {RATE}/s", plain, TARGET, holds),
        Result("P4S", f"submit to start at {RATE}/s, by the SDK", sdk, "compare with P4", holds),
    ]


async def _figures(cluster: LocalCluster, submit: Submit, count: int) -> dict[str, str]:
    await submitted(submit, WARM_UP_JOBS)
    before = await _cpu_s(cluster)
    sent_at = await submitted(submit, count)
    after = await _cpu_s(cluster)
    cpu = ", ".join(f"{role} {(after[role] - before[role]) / count * 1e6:,.0f}" for role in after)
    return {
        **summary_ms(await to_start_ms(cluster, sent_at)),
        "cpu of nodes and worker": f"{cpu} us a job",
    }


async def _echoes_ms(session: aiohttp.ClientSession, url: str, count: int) -> list[float]:
    body, took_ms = job_json("stamp"), list[float]()

    async def ask() -> None:
        before = time.perf_counter()
        async with session.post(url, data=body, headers=HEADERS) as answer:
            await answer.read()
        took_ms.append((time.perf_counter() - before) * 1000)

    await paced(ask, count)
    return took_ms


async def _cpu_s(cluster: LocalCluster) -> dict[str, float]:
    leader = await cluster.leader()
    roles = {
        "leader": [leader],
        "followers": [node for node in cluster.nodes if node is not leader],
        "worker": cluster.workers,
    }
    return {role: sum(usage_of(each.pid).cpu_s for each in all_) for role, all_ in roles.items()}
