"""Measures the disk's fsync latency, which bounds every durable queue, and makes a disk slower."""

import os
import subprocess
import tempfile
import time
from pathlib import Path

from bench.harness import quantile

BLOCK = b"x" * 4096
SYNCS = 100


def sync_ms(folder: Path) -> float:
    """Return the median time of sequential 4 KiB writes with fdatasync."""
    times = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for _ in range(SYNCS):
            began = time.perf_counter()
            os.write(file.fileno(), BLOCK)
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - began) * 1000)
    return quantile(times, 0.5)


def slowed(folder: Path, delay_ms: int) -> dict[str, str]:
    """The environment variables that delay each sync of a program that syncs through the C library.
    The library that they name is compiled into `folder`."""
    if not delay_ms:
        return {}
    source, library = Path(__file__).with_name("slow_sync.c"), folder.resolve() / "slow_sync.so"
    flags = ["-shared", "-fPIC", f"-DDELAY_MS={delay_ms}"]
    subprocess.run(["cc", *flags, "-o", library, source], check=True)
    return {"LD_PRELOAD": str(library)}


def kind(folder: Path, mounts: Path = Path("/proc/mounts")) -> str:
    """The type of the file system that holds the folder, as Linux names it."""
    place, best, found = folder.resolve(), -1, "unknown"
    for line in mounts.read_text().splitlines():
        _, point, name, *_ = line.split()
        if place.is_relative_to(point) and len(point) > best:
            best, found = len(point), name
    return found
