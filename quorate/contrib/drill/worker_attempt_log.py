"""A file in which a drill's workers record the start, end and outcome of each attempt.

Each event is one line and one write, so processes can share the file. Times come from the monotonic
clock, which is common to all processes of a machine and is never set.
"""

import os
import time
from dataclasses import dataclass
from pathlib import Path

JOURNAL_VARIABLE = "QUORATE_DRILL_JOURNAL"


@dataclass
class Run:
    """One execution on a worker. `ended_s` stays None if the worker died during it."""

    job_id: str
    attempt: int
    worker: str
    begun_s: float
    ended_s: float | None = None
    outcome: str = ""  # what the worker was going to report


def worker_label(pid: int) -> str:
    return f"pid {pid}"


def log_attempt_event(event: str, job_id: str, attempt: int, outcome: str = "") -> None:
    """Appends an event, `begin` or `end`, to the attempt log."""
    line = f"{event} {time.monotonic():.6f} {os.getpid()} {job_id} {attempt} {outcome}\n"
    file = os.open(os.environ[JOURNAL_VARIABLE], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(file, line.encode())
    finally:
        os.close(file)


def read(file: Path) -> list[Run]:
    """Returns the executions in the attempt log, in start order."""
    runs: list[Run] = []
    open_runs: dict[tuple[str, int, str], Run] = {}
    for line in file.read_text().splitlines() if file.exists() else ():
        event, timestamp, pid, job_id, attempt, *outcome = line.split()
        key = (job_id, int(attempt), worker_label(int(pid)))
        if event == "begin":
            open_runs[key] = Run(*key, begun_s=float(timestamp))
            runs.append(open_runs[key])
        elif key in open_runs:
            run = open_runs.pop(key)
            run.ended_s, run.outcome = float(timestamp), " ".join(outcome)
    return runs
