"""Breaks down the CPU time per job under the load of P2: `python -m bench.spend`.

py-spy samples each process in a separate run. The kernel gives the total CPU time, and the samples
divide it up: each sample belongs to its innermost frame that matches GROUPS.
"""

import argparse
import asyncio
import re
import sys
import tempfile
from collections import Counter
from pathlib import Path

from bench.flame import ROLES, py_spy, recorded

# A sample belongs to one of these groups if any frame of its stack matches.
COMMANDS = (
    ("apply: submit", r"^submit_jobs "),
    ("apply: assign", r"^assign_jobs "),
    ("apply: complete", r"^complete_jobs "),
)
# Otherwise, the innermost matching frame decides, by the first pattern that it matches.
GROUPS = (
    ("decode entries", r"cluster/machine/commands"),
    ("apply: the rest", r"cluster/(machine/|timerwheel|raft_state)"),
    ("ready queues", r"cluster/actors/dispatch/queues/ready_queues"),
    ("metrics", r"cluster/projections/metrics"),
    ("history: rows", r"cluster/actors/history/"),
    ("history: file", r"cluster/history/"),
    ("journal", r"cluster/consensus/log/"),
    ("node to node", r"cluster/consensus/(network|replication)/"),
    ("consensus", r"cluster/consensus/|pysyncobj"),
    ("dispatch", r"cluster/actors/(dispatch/|workers/session|time_slicing)"),
    ("propose", r"cluster/actors/proposals/"),
    ("book results", r"cluster/actors/workers/"),
    ("worker socket", r"cluster/(api|services)/workers/"),
    ("other duties", r"cluster/actors/|cluster/clock\.py"),
    (
        "HTTP: decode and group",
        r"cluster/(api|services)/(jobs/|base/decoding)|/(fast_submission|validated_options_cache|new_job_answer)",
    ),
    ("HTTP", r"cluster/(api|services)/|aiohttp/web"),
    (
        "run jobs",
        r"quorate/worker/(runner|running)|quorate/(executors|application/context)"
        r"|quorate/utils/minimal_thread_pool|bench/tasks",
    ),
    ("say results", r"quorate/worker/report_queue"),
    ("stream", r"quorate/worker/|aiohttp/(client_ws|http_websocket|_websocket)"),
    ("aiohttp", r"aiohttp/"),
    ("event loop and sockets", r"asyncio/|uvloop|cluster/main|threading|selectors|queue"),
)
_PATTERNS = [(name, re.compile(pattern)) for name, pattern in GROUPS]
_OUTER = [(name, re.compile(pattern)) for name, pattern in COMMANDS]
# Frames that wait for the disk, for work or for the GIL. py-spy counts some of them as active.
WAITS = re.compile(r"sync(_data|_folder)? \(cluster|DiskThread\._take|^_worker |Condition\.wait ")
ELSEWHERE = "elsewhere"
LEAST_US = 0.05


def group_of(stack: list[str]) -> str:
    """Return a sample's group. `stack` has `function (file:line)` frames, outermost first."""
    for name, pattern in _OUTER:
        if any(pattern.search(frame) for frame in stack):
            return name
    for frame in reversed(stack):
        for name, pattern in _PATTERNS:
            if pattern.search(frame):
                return name
    return ELSEWHERE


def shares_of(samples: str) -> dict[str, float]:
    """Return each group's share of one process's samples, given as `frame;frame count` lines."""
    counts: Counter[str] = Counter()
    for line in samples.splitlines():
        text, _, count = line.rpartition(" ")
        stack = text.split(";")
        if not WAITS.search(stack[-1]):
            counts[group_of(stack)] += int(count)
    return {name: count / counts.total() for name, count in counts.items()}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.spend", description=__doc__)
    parser.add_argument("--seconds", type=int, default=10)
    seconds = parser.parse_args().seconds
    spy = py_spy()
    print("| process | us per job | what for |\n|---|---|---|")
    for role in ROLES:
        with tempfile.TemporaryDirectory(prefix="quorate-spend-") as folder:
            out = Path(folder) / "samples"
            cost_us = asyncio.run(recorded(spy, role, seconds, out, ("raw",), Path(folder)))
            shares = shares_of(out.read_text(encoding="utf-8"))
        parts = [
            f"{name} {share * cost_us:.1f}"
            for name, share in sorted(shares.items(), key=lambda item: -item[1])
            if share * cost_us >= LEAST_US
        ]
        print(f"| {role} | {cost_us:.1f} | {', '.join(parts)} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
