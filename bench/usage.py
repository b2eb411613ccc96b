"""Reads the resource usage of processes from /proc: CPU time by thread, memory, bytes written.

CPU time comes from the kernel's scheduler in nanoseconds, because the hundredths of a second in
`stat` are too coarse for a short run. `stat` is used only for exited children, such as the process
that writes a snapshot, for which there is nothing finer.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

NS_PER_S = 1_000_000_000
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class Usage:
    """The usage of one process since its start. Its first thread runs the event loop."""

    loop_cpu_s: float
    threads_cpu_s: float
    children_cpu_s: float  # Of children that have exited.
    written_bytes: int  # Bytes sent to the disk below the page cache. It is 0 on a tmpfs.
    loop_waited_s: float  # The time that the loop was runnable but waiting for a core.

    @property
    def cpu_s(self) -> float:
        return self.loop_cpu_s + self.threads_cpu_s + self.children_cpu_s

    def __sub__(self, before: Usage) -> Usage:
        return Usage(
            self.loop_cpu_s - before.loop_cpu_s,
            self.threads_cpu_s - before.threads_cpu_s,
            self.children_cpu_s - before.children_cpu_s,
            self.written_bytes - before.written_bytes,
            self.loop_waited_s - before.loop_waited_s,
        )

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.loop_cpu_s + other.loop_cpu_s,
            self.threads_cpu_s + other.threads_cpu_s,
            self.children_cpu_s + other.children_cpu_s,
            self.written_bytes + other.written_bytes,
            self.loop_waited_s + other.loop_waited_s,
        )


NOTHING = Usage(0.0, 0.0, 0.0, 0, 0.0)


def usage_of(pid: int) -> Usage:
    """Return a process's usage so far. Threads that have exited are not included."""
    process = Path(f"/proc/{pid}")
    by_thread: dict[int, list[float]] = {}
    for task in (process / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has just exited.
            times_ns = (task / "schedstat").read_text().split()[:2]
            by_thread[int(task.name)] = [int(ns) / NS_PER_S for ns in times_ns]
    loop_cpu_s, loop_waited_s = by_thread.pop(pid, (0.0, 0.0))
    threads_cpu_s = sum(cpu_s for cpu_s, _ in by_thread.values())
    written_bytes = _written_bytes(process)
    return Usage(loop_cpu_s, threads_cpu_s, _children_cpu_s(process), written_bytes, loop_waited_s)


def _children_cpu_s(process: Path) -> float:
    fields = (process / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[13]) + int(fields[14])) / TICKS_PER_S  # cutime and cstime of proc(5)


def _written_bytes(process: Path) -> int:
    for line in (process / "io").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == "write_bytes":
            return int(value)
    return 0


def rss_bytes(pid: int) -> int:
    """Resident memory."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES
