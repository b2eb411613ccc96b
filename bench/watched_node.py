"""Starts a node as `node.py` does, and records how long and where its event loop is blocked.

A timer fires every few ms, and its delay is how long requests had to wait. A stall with little CPU
time means that the loop waited for the disk, the GIL or a core.
`DATA.held` gets one line per stall: the monotonic time, the CPU time in ms, the timer's wall-clock
delay in ms, and the code location.
"""

import asyncio
import json
import os
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import cluster.main
from cluster.vitals.event_loop_watchdog import stack_line

TICK_S = 0.002
TOLD_MS = 6  # Shorter stalls are not recorded.
SAMPLE_S = 0.002
FRAMES = 5


class Pulse:
    """Records the stalls of the running loop. Create it on that loop."""

    def __init__(self, file: Path) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._file = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._seen = Counter[str]()  # Stack samples since the last tick, by location.
        self._at_s, self._cpu_s = time.monotonic(), time.thread_time()
        threading.Thread(target=self._sample, daemon=True).start()
        self._loop.call_later(TICK_S, self._look)

    def _look(self) -> None:
        now_s, cpu_s = time.monotonic(), time.thread_time()
        held_ms, late_ms = (cpu_s - self._cpu_s) * 1000, (now_s - self._at_s - TICK_S) * 1000
        if late_ms > TOLD_MS:
            place = max(self._seen, key=self._seen.__getitem__, default="")
            line = json.dumps([now_s, round(held_ms, 1), round(late_ms, 1), place])
            os.write(self._file, f"{line}\n".encode())
        self._seen.clear()
        self._at_s, self._cpu_s = time.monotonic(), time.thread_time()
        self._loop.call_later(TICK_S, self._look)

    def _sample(self) -> None:
        while True:
            time.sleep(SAMPLE_S)
            if time.monotonic() - self._at_s > 2 * SAMPLE_S:
                self._seen[stack_line(sys._current_frames().get(self._thread), FRAMES)] += 1


def main() -> int:
    settle, data = cluster.main._collect_and_freeze, sys.argv[sys.argv.index("--data") + 1]

    def once_serving() -> None:
        settle()
        Pulse(Path(f"{data}.held"))

    cluster.main._collect_and_freeze = once_serving
    return cluster.main.main()


if __name__ == "__main__":
    sys.exit(main())
