"""Reads this process's memory limit and memory use, as the kernel counts them.

In a container, the kernel kills a process when the whole container, including forked snapshot
writers, reaches its limit. The cgroup's usage is therefore used there.
"""

import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

CGROUPS = Path("/sys/fs/cgroup")
PROC = Path("/proc/self")
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
MACHINE = "machine"  # the source of the default limit
MACHINE_SHARE = 0.8  # The rest is for the kernel and other programs.


@dataclass(frozen=True)
class MemoryLimit:
    """A memory limit in bytes and its source. Only a simulated node has the limit 0, which means
    none. `usage` names the file and the key that report the use; if it is None, this process's
    resident memory counts. `container` is the cgroup's limit, if the setting is lower."""

    limit: int = 0
    source: str = "none"
    usage: tuple[Path, str] | None = None
    container: MemoryLimit | None = None


def effective_limit(setting_mb: int, proc: Path = PROC, cgroups: Path = CGROUPS) -> MemoryLimit:
    """Return the lowest of the configured limit and the limits of this process's cgroups, or else a
    share of the machine's memory. A cgroup that allows more than the machine has is no limit."""
    machine = machine_bytes()
    limits = [bound for bound in _cgroup_limits(proc, cgroups) if 0 < bound.limit < machine]
    container = min(limits, key=lambda bound: bound.limit, default=None)
    if not setting_mb:
        return container or MemoryLimit(int(machine * MACHINE_SHARE), MACHINE)
    configured = configured_limit(setting_mb)
    if container is not None and container.limit <= configured.limit:
        return container
    return replace(configured, container=container)


def configured_limit(setting_mb: int) -> MemoryLimit:
    """Return the limit of the setting alone, which is the same on every machine."""
    return MemoryLimit(setting_mb << 20, "memory_limit_mb")


def machine_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES


def _cgroup_limits(proc: Path, cgroups: Path) -> Iterator[MemoryLimit]:
    for line in _read_text(proc / "cgroup").splitlines():
        hierarchy_id, controllers, path = [*line.split(":", 2), "", ""][:3]
        if hierarchy_id == "0" and not controllers:
            for folder in _folder_and_ancestors(cgroups, path):
                usage = _anonymous_memory_stat(folder, "anon")
                # Above `memory.high`, the kernel throttles a process until it stands still.
                for name in ("memory.max", "memory.high"):
                    yield MemoryLimit(_read_int(folder / name), str(folder), usage)
        elif "memory" in controllers.split(","):
            for folder in _folder_and_ancestors(cgroups / "memory", path):
                limit = _read_int(folder / "memory.limit_in_bytes")
                yield MemoryLimit(limit, str(folder), _anonymous_memory_stat(folder, "total_rss"))


def _folder_and_ancestors(root: Path, path: str) -> Iterator[Path]:
    """Yield a cgroup's folder and its ancestors. In a container, the cgroup may be the root."""
    folder = root / path.strip("/")
    while folder != root and root in folder.parents:
        yield folder
        folder = folder.parent
    yield root


def _anonymous_memory_stat(folder: Path, name: str) -> tuple[Path, str]:
    """Return where to read anonymous memory. Page cache is excluded because the kernel reclaims
    it."""
    return folder / "memory.stat", name


def used_bytes(bound: MemoryLimit) -> int:
    """Return the bytes that currently count against the limit."""
    if bound.usage is not None:
        path, name = bound.usage
        for line in _read_text(path).splitlines():
            key, _, value = line.partition(" ")
            if key == name:
                return int(value)
    return rss_bytes()


def rss_bytes(pid: int | None = None) -> int:
    """Return the resident memory of a process, by default this one, or 0 if it cannot be read."""
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.Error, OSError:
        return 0


def fork_bytes(proc: Path = PROC) -> int:
    """Return the memory that a process's forks, and their forks, take in addition to its own. This
    takes some milliseconds while there is a fork."""
    if not (children := _children(proc)):
        return 0
    own = _page_sizes(proc)
    shared = own["Anonymous:"] - own["Private_Dirty:"]
    return sum(
        max(_page_sizes(child)["Anonymous:"] - shared, 0)
        + sum(_page_sizes(reader)["Private_Dirty:"] for reader in _children(child))
        for child in children
    )


def _children(proc: Path) -> list[Path]:
    """Return the children of the main thread that run the same program."""
    pids = _read_text(proc / "task" / proc.resolve().name / "children").split()
    children = [proc.parent / pid for pid in pids]
    return [c for c in children if _read_text(c / "cmdline") == _read_text(proc / "cmdline")]


def _page_sizes(proc: Path) -> Counter[str]:
    lines = map(str.split, _read_text(proc / "smaps_rollup").splitlines())
    return Counter({line[0]: int(line[1]) << 10 for line in lines if line[-1] == "kB"})


def _read_int(path: Path) -> int:
    text = _read_text(path).strip()
    return int(text) if text.isdigit() else 0


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii")
    except OSError, UnicodeDecodeError:
        return ""
