"""Samples a process's memory, file descriptors and threads, and a node's disk usage and queues."""

import csv
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

import aiohttp
from msgspec import Struct, convert, structs

from chaos.live.processes import Child, LocalCluster, NodeChild

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# Maps columns to names in /metrics: queue lengths, and values that explain the other columns.
METRICS = {
    "proposals_queued": "quorate_proposals_queued",
    "proposals_waiting": "quorate_raft_proposals_waiting",
    "history_buffered": "quorate_history_rows_buffered",
    "pending": "jobs_pending_total",
    "running": "jobs_running_total",
    "sleeping": "quorate_jobs_sleeping",
    "log_bytes": "quorate_raft_log_bytes",
    "completed": "jobs_completed_total",
    "is_leader": "quorate_raft_is_leader",
}


class Sample(Struct):
    """`s` is the time since the soak began. `pid` distinguishes a node's incarnations. A worker's
    sample has only the columns up to `load`, which is the machine's load average."""

    s: float
    node: str
    pid: int
    rss_bytes: int
    fds: int
    threads: int
    load: float = 0.0
    journal_bytes: int = 0
    snapshot_bytes: int = 0
    history_bytes: int = 0
    past_bytes: int = 0
    proposals_queued: float = 0.0
    proposals_waiting: float = 0.0
    history_buffered: float = 0.0
    pending: float = 0.0
    running: float = 0.0
    sleeping: float = 0.0
    log_bytes: float = 0.0
    completed: float = 0.0
    is_leader: float = 0.0


def of_process(child: Child, s: float) -> Sample:
    """Raises OSError if the process is gone."""
    process = Path(f"/proc/{child.pid}")
    return Sample(
        s=round(s, 1),
        node=child.name,
        pid=child.pid,
        rss_bytes=int((process / "statm").read_text().split()[1]) * PAGE_BYTES,
        fds=len(os.listdir(process / "fd")),  # noqa: PTH208 (names, not paths)
        threads=len(os.listdir(process / "task")),  # noqa: PTH208
        load=round(os.getloadavg()[0], 1),
    )


async def take(cluster: LocalCluster, node: NodeChild, s: float) -> Sample | None:
    """None while the node does not answer, has not caught up since its start, or is gone."""
    try:
        status, text = await cluster.request("GET", "/metrics", node, timeout_s=5.0)
        own = of_process(node, s)
    except OSError, TimeoutError, aiohttp.ClientError:
        return None
    if status != 200 or f"\n{METRICS['completed']} " not in text:
        return None
    values: dict[str, Any] = {column: _metric(text, name) for column, name in METRICS.items()}
    data = node.data
    return structs.replace(
        own,
        journal_bytes=size_of(data.glob("journal/*")),
        snapshot_bytes=size_of(data.glob("snapshots/*")),
        history_bytes=size_of(data.glob("history.sqlite*")),
        past_bytes=size_of(data.glob("past/**")),
        **values,
    )


def size_of(paths: Iterable[Path]) -> int:
    """Sums the sizes of the files, ignoring those that vanish meanwhile."""
    total = 0
    for path in paths:
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def _metric(text: str, name: str) -> float:
    line = next(line for line in text.splitlines() if line.startswith(f"{name} "))
    return float(line.split()[1])


def write_head(file: TextIO, kind: type[Struct] = Sample) -> None:
    csv.writer(file).writerow(kind.__struct_fields__)


def write_row(file: TextIO, row: Struct) -> None:
    csv.writer(file).writerow(structs.astuple(row))
    file.flush()


def read[Row: Struct](file: TextIO, kind: type[Row]) -> list[Row]:
    return [convert(row, kind, strict=False) for row in csv.DictReader(file)]
