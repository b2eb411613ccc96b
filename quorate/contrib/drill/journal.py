"""What workers write down of the jobs that they run: when each attempt began, when it ended, how.

One line per event, each with a single write, so that processes may share the file. Times are of the
monotonic clock, which all processes of a machine share and nobody sets.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path

JOURNAL_VARIABLE = "QUORATE_DRILL_JOURNAL"


@dataclass
class Run:
    """One execution on a worker; `ended_s` stays empty when the worker died in it."""

    job_id: str
    attempt: int
    worker: str
    begun_s: float
    ended_s: float | None = None
    outcome: str = ""  # what the worker was going to report


def worker_of(pid: int) -> str:
    return f"pid {pid}"


def note(event: str, job_id: str, attempt: int, outcome: str = "") -> None:
    """`event` is `begin` or `end`."""
    line = f"{event} {time.monotonic():.6f} {os.getpid()} {job_id} {attempt} {outcome}\n"
    file = os.open(os.environ[JOURNAL_VARIABLE], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(file, line.encode())
    finally:
        os.close(file)


def read(file: Path) -> list[Run]:
    """In the order in which they began."""
    runs: list[Run] = []
    open_runs: dict[tuple[str, int, str], Run] = {}
    for line in file.read_text().splitlines() if file.exists() else ():
        event, at, pid, job_id, attempt, *outcome = line.split()
        key = (job_id, int(attempt), worker_of(int(pid)))
        if event == "begin":
            open_runs[key] = Run(*key, begun_s=float(at))
            runs.append(open_runs[key])
        elif key in open_runs:
            run = open_runs.pop(key)
            run.ended_s, run.outcome = float(at), " ".join(outcome)
    return runs
