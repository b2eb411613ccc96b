"""A placement workload: each worker has its own label, and each job wants a different worker.

This happens when a command runs on every host, or when jobs state their memory needs. It also has
jobs for absent hosts, which must not slow down anything else while they wait.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.node import Node

HOSTS = 1_000
AWAY = 10_000
AT_ONCE = 100  # Workers that register or report concurrently.
SLOTS = 4
FAR_MS = 1 << 42  # Keeps the workers alive without heartbeats.
PATIENCE_SECONDS = 60.0

Post = Callable[[str, Any], Awaitable[Any]]


class Host:
    """A worker that does nothing but take jobs."""

    def __init__(self) -> None:
        self.id = 0
        self.held: list[tuple[int, int]] = []

    def send_jobs(self, jobs: AssignedJobs) -> None:
        self.held += [(job.job_id, job.attempt) for job in jobs.rows()]

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments: None


def wishes(n: int) -> dict[str, dict[str, Any]]:
    """Return each kind of placement option for the job that belongs to host `n`."""
    host = {"host": f"h{n}"}
    return {
        "requires": {"requires": host},
        "avoids": {"avoids": host},
        "prefers": {"prefers": host},
        "resources": {"resources": {"memory": 5_000 + n}},
    }


class Hosts:
    """Runs the workload. `post` sends a request to the node, which must be the leader."""

    def __init__(self, node: Node, post: Post) -> None:
        self._registry = node.parts.registry
        self._post = post
        self._hosts: list[Host] = []

    async def steps(self) -> AsyncIterator[str]:
        """Run the steps, and yield a description after each one."""
        await self._come(f"h{n}" for n in range(HOSTS))
        yield f"{HOSTS:,} hosts come"
        for way in wishes(0):
            await self._submit([wishes(n)[way] for n in range(HOSTS)])
            await self._taken(HOSTS)
            yield f"a job for each of them, which says `{way}`"
            await self._complete()
            yield "all of these end"
        await self._submit([{"requires": {"host": f"away{n}"}} for n in range(AWAY)])
        await self._submit([{"resources": {"memory": 9_000 + n}} for n in range(HOSTS)])
        yield f"{AWAY:,} jobs for hosts that are away, {HOSTS:,} for more than any has"
        await self._submit([{}])
        await self._taken(1)
        yield "one job that wants nothing, beside them"
        await self._come(f"away{n}" for n in range(HOSTS))
        await self._taken(1 + HOSTS)
        yield f"{HOSTS:,} of the hosts come back"
        await self._complete()
        yield "their jobs end"

    async def _come(self, names: Any) -> None:
        async def come(name: str) -> None:
            host = Host()
            labels = {"host": name, "zone": "eu", "resource.memory": "8000"}
            spec = WorkerSpec(name, SLOTS, ("hosts",), ("run",), labels)
            host.id, _ = await self._registry.register(spec, 0, [], host)
            self._registry.sessions[host.id].seen_ms += FAR_MS
            self._registry.grant(host.id, SLOTS)
            self._hosts.append(host)

        left = [*names]
        for start in range(0, len(left), AT_ONCE):
            await asyncio.gather(*map(come, left[start : start + AT_ONCE]))

    async def _submit(self, jobs: list[dict[str, Any]]) -> None:
        body = [{"name": "run", "queue": "hosts", **job} for job in jobs]
        await self._post("/v1/jobs/batch", body)

    async def _taken(self, count: int) -> None:
        async with asyncio.timeout(PATIENCE_SECONDS):
            while sum(len(host.held) for host in self._hosts) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def _complete(self) -> None:
        async def end(host: Host) -> None:
            (ids, attempts), host.held = map(list, zip(*host.held, strict=True)), []
            await self._registry.complete(host.id, ids, attempts, None, None)
            self._registry.grant(host.id, len(ids))

        busy = [host for host in self._hosts if host.held]
        for start in range(0, len(busy), AT_ONCE):
            await asyncio.gather(*map(end, busy[start : start + AT_ONCE]))
