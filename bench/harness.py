"""Shared code of all rows: requests to a cluster, memory readings, quantiles and results."""

import asyncio
import contextlib
import os
import random
import sys
import tomllib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from chaos.live.judge.health import Broken, last_states
from chaos.live.processes import ROOT, Child, LocalCluster, free_ports

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
QUIET = ("--log-level", "warning")


@dataclass
class Result:
    """One measured row of the table. `holds` is False when the outcome check failed."""

    row: str
    what: str
    figures: dict[str, str]
    target: str
    holds: bool = True
    notes: list[str] = field(default_factory=list)

    def line(self) -> str:
        figures = ", ".join(f"{name} {value}" for name, value in self.figures.items())
        checked = "ok" if self.holds else "OUTCOME WRONG"
        return f"| {self.row} | {self.what} | {figures} | {self.target} | {checked} |"


@dataclass(frozen=True)
class Scale:
    """The size of a run. `quick` is for trying things out, and `full` for published figures."""

    name: str
    submissions: int
    end_to_end: int
    singles: int
    latency_seconds: float
    timers: int
    kills: int
    restart_jobs: int
    faults: int  # Kills in the failover rows F. Other kinds of fault use a fraction of it.
    partition_s: float
    schedules: int  # that are idle while others fire
    fires_per_s: int
    burst: int  # schedules that are due at the same moment
    variant_jobs: int  # Jobs of the rows V, for batches of 1,000.
    pending: int = 1_000_000  # Jobs that wait while something else is measured.
    many_jobs: int = 0  # Rows P6 and P9 are repeated with this many jobs, unless it is 0.
    rounds: int = 1  # Rounds of the rows whose variants alternate.
    finished: int = 100_000  # jobs in a history


QUICK = Scale(
    "quick", 100_000, 60_000, 5_000, 5.0, 100_000, 3, 100_000, 6, 5.0, 5_000, 200, 1_000, 30_000
)
FULL = Scale(
    "full",
    1_000_000,
    1_000_000,
    20_000,
    15.0,
    1_000_000,
    10,
    1_000_000,
    100,
    60.0,
    200_000,
    1_000,
    10_000,
    120_000,
    10_000_000,
    5_000_000,
    3,
    50_000_000,
)


def production_flags() -> list[str]:
    """Return the timeouts and the snapshot interval of production.toml as a node's flags. An
    environment variable overrides a value, as it overrides that file."""
    settings = tomllib.loads((ROOT / "config" / "production.toml").read_text())
    return [
        f"--{name.replace('_', '-')}={settings[name]}"
        for name in ("heartbeat_ms", "election_min_ms", "election_max_ms", "snapshot_journal_mb")
        if f"QUORATE_{name.upper()}" not in os.environ
    ]


def quantile(values: Sequence[float], share: float) -> float:
    """The value below which `share` of all lie (nearest rank)."""
    ordered = sorted(values)
    return ordered[min(int(share * len(ordered)), len(ordered) - 1)]


def summary_ms(values: Sequence[float]) -> dict[str, str]:
    """Percentiles of an HdrHistogram."""
    from bench.histogram import Latencies  # Needs the dependency group `bench`, which tests lack.

    return Latencies(values).summary()


def rss_mb(cluster: LocalCluster) -> list[int]:
    """Resident memory of each node in MiB."""
    sizes = []
    for node in cluster.nodes:
        pages = int(Path(f"/proc/{node.pid}/statm").read_text().split()[1])
        sizes.append(pages * os.sysconf("SC_PAGE_SIZE") >> 20)
    return sizes


async def replicas_equal(cluster: LocalCluster) -> bool:
    """Whether all running nodes reach the same digest at the same log index."""
    running = [node for node in cluster.nodes if node.is_running]
    try:
        states = await last_states(cluster, running, 30)
    except Broken:
        return False
    return len(set(states.values())) == 1


@contextlib.asynccontextmanager
async def bare_echo(cluster: LocalCluster, folder: Path) -> AsyncIterator[str]:
    """Start an aiohttp echo server, and yield its URL."""
    (port,) = free_ports(1)
    echo = Child("echo", [sys.executable, "-m", "bench.echo", str(port)], folder, {})

    async def answers() -> bool:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            return False
        writer.close()
        return True

    await echo.start()
    try:
        await cluster.until(answers, "the echo server")
        yield f"http://127.0.0.1:{port}/"
    finally:
        await echo.kill()


def job_json(name: str, payload_bytes: int = 100, extra: str = "") -> bytes:
    """One job as JSON whose payload is a string of about `payload_bytes`."""
    padding = "x" * max(payload_bytes - 2, 0)
    return f'{{"name":"{name}","payload":"{padding}"{extra}}}'.encode()


def batch_body(count: int, name: str, payload_bytes: int = 100, extra: str = "") -> bytes:
    return b"[" + b",".join([job_json(name, payload_bytes, extra)] * count) + b"]"


def varied_body(count: int, name: str, payload_bytes: int = 100) -> bytes:
    """Return a batch of random hexadecimal payloads, which barely compress."""
    rng = random.Random(1)
    texts = [rng.randbytes((payload_bytes - 2) // 2).hex() for _ in range(count)]
    jobs = [f'{{"name":"{name}","payload":"{text}"}}' for text in texts]
    return f"[{','.join(jobs)}]".encode()


async def post_batch(session: aiohttp.ClientSession, url: str, body: bytes) -> dict[str, Any]:
    """Submit; raises RuntimeError for anything but 201."""
    headers = {"Content-Type": "application/json", "Prefer": "return=minimal"}
    async with session.post(f"{url}/v1/jobs/batch", data=body, headers=headers) as response:
        if response.status != 201:
            raise RuntimeError(f"batch: {response.status} {await response.text()}")
        answer: dict[str, Any] = await response.json()
        return answer
