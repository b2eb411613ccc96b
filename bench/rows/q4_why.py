"""Q4: the accuracy and latency of `why` for twelve jobs that wait for different reasons, among very
many other pending jobs."""

import asyncio
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness import QUIET, Result, Scale, batch_body, post_batch, quantile
from bench.usage import usage_of
from chaos.live.processes import LocalCluster, shown_key

LONG_S = 3_600
ASKED = 100  # Requests per job.
WORKER = ("--queues", "*", "--resource", "gpu=2")
BEFORE: tuple[tuple[str, str, object], ...] = (
    ("POST", "/v1/queues/shut/pause", {"note": "why not"}),
    ("POST", "/v1/tasks/paused/pause", {}),
    ("PATCH", "/v1/queues/narrow", {"concurrency": 1}),
    ("PATCH", "/v1/tasks/limited", {"concurrency": 1}),
    ("PUT", "/v1/limits/customer", {"concurrency": 1}),
    ("POST", "/v1/tasks/broken/breaker", {"open": True}),
    ("POST", "/v1/locks/tape", {"owner": "ann", "ttl_seconds": LONG_S}),
)
HOLD: Mapping[str, Any] = {"name": "hold", "payload": LONG_S}
LIMITED = HOLD | {"name": "limited", "queue": "other"}
RUNNING = (  # These jobs hold the capacity that the others wait for.
    HOLD | {"queue": "narrow"},
    LIMITED,
    HOLD | {"keys": {"customer": "c1"}},
    HOLD | {"resources": {"gpu": 2}},
)
WAITING: tuple[tuple[str, Mapping[str, Any]], ...] = (  # With the gate that `why` must name.
    ("queue_paused", HOLD | {"queue": "shut"}),
    ("task_paused", {"name": "paused"}),
    ("no_worker", {"name": "nobody"}),
    ("queue_limit", HOLD | {"queue": "narrow"}),
    ("task_limit", LIMITED),
    ("key_limit", HOLD | {"keys": {"customer": "c1"}}),
    ("breaker_open", {"name": "broken"}),
    ("resources", HOLD | {"resources": {"gpu": 1}}),
    ("no_worker", HOLD | {"resources": {"gpu": 4}}),
    ("scheduled", HOLD | {"delay_seconds": LONG_S}),
    ("dependencies", HOLD),  # It depends on the first job of `RUNNING`.
    ("locks", HOLD | {"locks": ["tape"]}),
)


async def measure(scale: Scale, folder: Path) -> list[Result]:
    async with LocalCluster(folder, flags=QUIET) as cluster:
        await cluster.worker("w1", "bench.tasks:app", slots=50, flags=WORKER)
        leader = await cluster.leader()
        async with aiohttp.ClientSession(leader.url, headers=shown_key()) as session:
            for method, path, body in BEFORE:
                await _ask(session, method, path, body)
            running = [(await _ask(session, "POST", "/v1/jobs", each))["id"] for each in RUNNING]

            async def run() -> bool:
                jobs = [await cluster.get(f"/v1/jobs/{job_id}", leader) for job_id in running]
                return all(job["status"] == "running" for job in jobs)

            await cluster.until(run, "four jobs to run")
            body = batch_body(1_000, "idle")
            for _ in range(scale.submissions // 1_000):
                await post_batch(session, leader.url, body)
            waiting: list[tuple[str, str]] = []
            is_told = False
            for gate, each in WAITING:
                after = {"depends_on": running[:1]} if gate == "dependencies" else {}
                job = await _ask(session, "POST", "/v1/jobs", {**each, **after})
                waiting.append((gate, job["id"]))
                is_told = is_told or "4 gpu" in str((job.get("placement") or {}).get("unmet"))
            await asyncio.sleep(1)  # Let every job that can start do so.
            named, took_ms, before = 0, list[float](), usage_of(leader.pid)
            for _ in range(ASKED):
                for gate, job_id in waiting:
                    started = time.perf_counter()
                    told = await _ask(session, "GET", f"/v1/jobs/{job_id}/why")
                    took_ms.append((time.perf_counter() - started) * 1_000)
                    named += gate in {obstacle["gate"] for obstacle in told["obstacles"]}
            spent = usage_of(leader.pid) - before
    figures = {
        "p50": f"{quantile(took_ms, 0.5):.1f} ms",
        "p99": f"{quantile(took_ms, 0.99):.1f} ms",
        "CPU time of the loop": f"{spent.loop_cpu_s / len(took_ms) * 1_000:.2f} ms",
        "named": f"{named // ASKED} of {len(waiting)}",
        "told at submission": "yes" if is_told else "no",
    }
    what = f"why twelve jobs wait, among {scale.submissions:,}"
    return [Result("Q4", what, figures, "p99 <= 5 ms", named == len(took_ms) and is_told)]


async def _ask(session: aiohttp.ClientSession, method: str, path: str, body: object = None) -> Any:
    async with session.request(method, path, json=body) as response:
        answer = await response.json()
        if response.status >= 300:
            raise RuntimeError(f"{path}: {response.status} {answer}")
        return answer
