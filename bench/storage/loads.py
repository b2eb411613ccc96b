"""The loads of the storage benchmark. Each runs on a fresh cluster and checks its jobs' outcome."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from bench.harness import replicas_equal
from chaos.live.processes import Child, LocalCluster
from cluster.vitals.memory import fork_bytes, rss_bytes

from . import sizing, tasks
from .failing_worker import fail_jobs
from .sizing import MIB

BATCH = 500
TIMEOUT_S = 3_600.0
TOLERANCE = 0.2
COMPRESSED_BYTES = tasks.PAYLOAD_BYTES * 3 / 4  # A payload is random bytes in Base64.
TRANSIENT = {"too_busy", "overloaded", "no_quorum", "no_leader", "outcome_unknown", "not_ready"}
ATTEMPTS_MAX = 60


class Refused(Exception):
    """The cluster has refused a request. The message starts with the error code."""


class Run:
    """One load on one cluster. `misses` collects the checks that have failed."""

    def __init__(self, cluster: LocalCluster, limit: int, *, is_full_size: bool) -> None:
        self.cluster, self.limit, self._is_full_size = cluster, limit, is_full_size
        self.peak = 0
        self.misses: list[str] = []

    def memory(self) -> int:
        nodes = [Path(f"/proc/{node.pid}") for node in self.cluster.nodes if node.is_running]
        return max([rss_bytes(int(node.name)) + fork_bytes(node) for node in nodes], default=0)

    async def watch_memory(self) -> None:
        while True:
            with suppress(AssertionError):  # A node has just ended.
                self.peak = max(await asyncio.to_thread(self.memory), self.peak)
            await asyncio.sleep(0.1)

    def check(self, holds: bool, text: str) -> None:
        print(f"  {'ok  ' if holds else 'MISS'} {text}", flush=True)
        if not holds:
            self.misses.append(text)

    def check_peak(self, phase: str) -> None:
        self.check(0 < self.peak <= self.limit, f"peak memory {phase}: {self.peak / MIB:.0f} MiB")

    def compare(self, what: str, measured: float, predicted: float) -> None:
        """Compare with the formula. A smaller load does not fill the node's buffers, so it may
        need less."""
        error = predicted / measured - 1
        holds = error >= -TOLERANCE and (error <= TOLERANCE or not self._is_full_size)
        self.check(holds, f"{what}: {measured / MIB:.1f} MiB, formula {error:+.0%}")

    async def send(self, method: str, path: str, body: object, key: str = "") -> Any:
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        data = None if body is None else msgspec.json.encode(body)
        for _ in range(ATTEMPTS_MAX):
            status, answer = await self.cluster.request(
                method, path, data=data, headers=headers, timeout_s=TIMEOUT_S
            )
            if status < 300 and not (answer and answer.get("errors")):
                return answer
            problem = answer["errors"][0] if status < 300 else answer
            if problem["code"] not in TRANSIENT:
                break
            await asyncio.sleep(1)
        raise Refused(f"{problem['code']}: {problem['detail']}")

    async def submit(self, numbers: range, queue: str = "default", *, waits: bool = False) -> None:
        for start in range(0, len(numbers), BATCH):
            jobs = [tasks.job(number, queue) for number in numbers[start : start + BATCH]]
            await self.send("POST", "/v1/jobs/batch", jobs)
            if waits and start % (4 * BATCH) == 0:
                await self.cluster.finished(TIMEOUT_S)

    async def worker(self, queues: str = "default,failing") -> Child:
        flags = ("--queues", queues, "--log-level", "error")
        return await self.cluster.worker("worker", "bench.storage.tasks:app", 200, flags)

    async def backup(self, query: str = "?history=false") -> int:
        """Download a backup, which takes a snapshot, and return its size."""
        url = f"{self.cluster.nodes[0].url}/v1/cluster/backup{query}"
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S)) as session:
            for _ in range(ATTEMPTS_MAX):
                async with session.post(url) as response:
                    if response.ok:
                        return sum([len(chunk) async for chunk in response.content.iter_any()])
                    problem = await response.json(content_type=None)
                if problem["code"] not in TRANSIENT:
                    break
                await asyncio.sleep(1)
        raise Refused(f"backup_failed: {problem['detail']}")

    async def restart(self) -> None:
        await self.cluster.kill_all_nodes()
        await asyncio.gather(*(node.start() for node in self.cluster.nodes))
        await self.cluster.ready(TIMEOUT_S)

    async def storage(self) -> dict[str, Any]:
        """Return the first node's own account, which it lacks for a moment after its start."""
        while (storage := (await self.cluster.get("/v1/cluster"))["storage"]) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        return dict(storage)

    async def account(self) -> dict[str, Any]:
        """Print and return the sizes in the first node's own account."""
        storage = await self.storage()
        for name, space in storage.items():
            kinds = {k: size for k, size in space["kinds"].items() if k != "other_files"}
            sizes = [f"{kind} {size / MIB:.0f}" for kind, size in kinds.items() if size >= MIB]
            print(f"       {name} in MiB: {', '.join(sizes)}", flush=True)
        return {name: space["kinds"] for name, space in storage.items()}

    async def expect_completed(self, count: int) -> None:
        counts = await self.cluster.finished(TIMEOUT_S)
        is_right = counts["completed"] == count and await replicas_equal(self.cluster)
        self.check(is_right, f"{counts['completed']:,} of {count:,} jobs completed intact")


async def backlog(run: Run, count: int) -> None:
    """Jobs wait through a snapshot, a backup and a restart. Then they run, and leave their keys."""
    await run.submit(range(count))
    run.check_peak(f"with {count:,} waiting jobs")
    run.compare("snapshot", await run.backup(), sizing.snapshot(count, COMPRESSED_BYTES))
    await run.account()
    run.check_peak("until after a backup")
    await run.restart()
    run.check_peak("until after a restart")
    run.compare("peak memory", run.peak, sizing.memory(run.limit, jobs=count))
    await run.worker()
    await run.expect_completed(count)
    run.check_peak("until all have run")
    history = (await run.account())["disk"]["history"]
    run.compare("history", history, sizing.history(count, COMPRESSED_BYTES))
    run.compare("snapshot of the keys", await run.backup(), sizing.snapshot(keys=count))
    await run.restart()
    key_bytes = (await run.account())["memory"]["keys"] / count
    run.check(key_bytes <= 64, f"memory per key of a finished job: {key_bytes:.0f} bytes")
    await run.submit(range(0, count, max(count // BATCH, 1)))  # Their keys must prevent these jobs.
    await run.expect_completed(count)


async def dead_letters(run: Run, count: int) -> None:
    """Jobs fail four times each and are replayed, while another queue works."""
    leader = await run.cluster.leader()
    await asyncio.gather(
        fail_jobs(leader.url, 4 * count), run.submit(range(count), "failing", waits=True)
    )
    await run.worker()
    await run.submit(range(count, count + BATCH))
    await run.expect_completed(BATCH)
    failed = (await run.cluster.jobs())["failed"]
    run.check(
        failed == count, f"{failed:,} dead letters, snapshot {await run.backup() / MIB:.0f} MiB"
    )
    await run.account()
    run.check_peak("until after a backup")
    run.compare("peak memory", run.peak, sizing.memory(run.limit, dead_letters=count, keys=count))
    await asyncio.gather(_replay_all(run), run.submit(range(count + BATCH, count + 2 * BATCH)))
    await run.submit(range(count + 2 * BATCH, count + 3 * BATCH))
    await run.expect_completed(count + 3 * BATCH)
    run.check_peak("until all are replayed")


async def _replay_all(run: Run) -> None:
    """Repeat `dlq replay --all` for as long as it says that there are more."""
    command = (sys.executable, "-m", "quorate", "dlq", "replay", "--all", "--json")
    has_more = True
    while has_more:
        replay = await asyncio.create_subprocess_exec(
            *(*command, "--nodes", run.cluster.urls),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await replay.communicate()
        has_more = replay.returncode == 0 and msgspec.json.decode(output)["more"]
    run.check(replay.returncode == 0, "dlq replay --all")


async def events(run: Run, count: int) -> None:
    """A rule handles events of 2 KB with default options. None may be refused."""
    await run.worker()
    await run.send("PUT", "/v1/rules/payment", {"event": "payment:*", "job": {"name": "payment"}})
    numbers, begun = iter(range(count)), time.monotonic()

    async def send() -> None:
        for number in numbers:
            body = {"payload": tasks.text(number, 2 * tasks.PAYLOAD_BYTES)}
            await run.send("POST", f"/v1/events/payment:{number}", body, tasks.text(number, 32))

    await asyncio.gather(*(send() for _ in range(32)))
    rate = count / (time.monotonic() - begun)
    await run.expect_completed(count)
    await run.account()
    run.check_peak(f"with {count:,} events at {rate:.0f} a second")


async def overflow(run: Run, count: int) -> None:
    """Jobs arrive until the node refuses them. A backup must still fit into the limit."""
    try:
        await run.submit(range(count))
    except Refused as refusal:
        run.check(str(refusal).startswith(("memory_full", "disk_full")), str(refusal))
    await run.backup()
    await run.account()
    run.check_peak(f"with {(await run.cluster.jobs())['pending']:,} waiting jobs and a backup")


# Each load with its full size and its memory limit in MiB.
LOADS: dict[str, tuple[Callable[[Run, int], Awaitable[None]], int, int]] = {
    "backlog": (backlog, 1_000_000, 1920),
    "dead_letters": (dead_letters, 100_000, 420),
    "events": (events, 100_000, 512),
    "overflow": (overflow, 600_000, 300),
}
