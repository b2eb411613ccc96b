"""Reads the memory of a node together with its forks, counting shared pages once."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from pathlib import Path


def _children(pid: int) -> list[int]:
    with suppress(OSError):
        return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split())]
    return []


def _sizes(pid: int, file: str = "smaps_rollup") -> Counter[str]:
    with suppress(OSError):
        lines = map(str.split, Path(f"/proc/{pid}/{file}").read_text("ascii").splitlines())
        return Counter({line[0][:-1]: int(line[1]) << 10 for line in lines if line[-1] == "kB"})
    return Counter()


def memory_bytes(pid: int) -> int:
    """Return the node's resident memory, plus the pages that only its forks have."""
    children = _children(pid)
    if not children:
        return _sizes(pid, "status")["VmRSS"]
    node = _sizes(pid)
    shared = node["Anonymous"] - node["Private_Dirty"]
    return node["Rss"] + sum(
        max(_sizes(child)["Anonymous"] - shared, 0)
        + sum(_sizes(reader)["Private_Dirty"] for reader in _children(child))
        for child in children
    )
