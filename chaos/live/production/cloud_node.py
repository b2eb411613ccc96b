"""Runs the installed node with the disk of a cloud machine, and with a clock that can be advanced.

The file `clock` in SHOP_FOLDER holds the nanoseconds that have been skipped. To the node, a skip
looks like a suspension of its machine. SQLite syncs from C, and is not slowed down.
"""

import mmap
import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path

SYNC_S = (0.002, 0.005)
STALL_S = (0.1, 2.0)
SYNCS_PER_STALL = 2_000


def slowed(sync: Callable[[int], None]) -> Callable[[int], None]:
    def slow_sync(descriptor: int) -> None:
        time.sleep(random.uniform(*(SYNC_S if random.randrange(SYNCS_PER_STALL) else STALL_S)))
        sync(descriptor)

    return slow_sync


def follow_clock(path: Path) -> None:
    with path.open("r+b") as file:
        skipped = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    wall_ns, clock_ns = time.time_ns, time.clock_gettime_ns
    time.time_ns = lambda: wall_ns() + skipped[0]
    time.time = lambda: time.time_ns() / 1e9
    time.clock_gettime_ns = lambda clock: (
        clock_ns(clock) + (skipped[0] if clock == time.CLOCK_BOOTTIME else 0)
    )


if __name__ == "__main__":
    os.fsync, os.fdatasync = slowed(os.fsync), slowed(os.fdatasync)
    follow_clock(Path(os.environ["SHOP_FOLDER"], "clock"))

    import cluster.main

    assert cluster.main.__file__.startswith(sys.prefix), "the node must come from the wheel"
    sys.exit(cluster.main.main())
