"""The measurements of programs that a workload starts. Quorate and Celery share them."""

import fcntl
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from bench.breadth.workload import Run, expect

POLL_S = 0.01
REPLACING_PROCESSES = 2
# Submits one job of the named task for each argument. Returns a function that gets all results.
Submit = Callable[[str, Sequence[Any]], Callable[[], list[Any]]]


@contextmanager
def _worker(run: Run, arguments: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    env = os.environ | {"BREADTH_POOL": run.token}
    argv = [sys.executable, *arguments]
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=sys.stderr, env=env) as worker:
        try:
            yield worker
        finally:
            worker.terminate()


def time_pool_start(run: Run, worker_arguments: Sequence[str], submit: Submit) -> None:
    """Times a worker from its start until each of its `run.size` processes runs a job."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        lock = os.open(folder, os.O_RDONLY)
        stack.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        results = submit("meet", [folder] * run.size)
        with run.timed(1):
            worker = stack.enter_context(_worker(run, worker_arguments))
            while len(os.listdir(folder)) < run.size:  # noqa: PTH208  (Path is slower)
                expect(worker.poll(), None)
                time.sleep(POLL_S)
        fcntl.flock(lock, fcntl.LOCK_UN)
        expect(len(set(results())), run.size)


def time_pool_jobs(run: Run, worker_arguments: Sequence[str], submit: Submit) -> None:
    """Times a batch and its results on a worker that replaces a process after `run.size` jobs."""
    with _worker(run, worker_arguments):
        submit("process_id", range(REPLACING_PROCESSES * run.size // 2))()
        with run.timed(run.count):
            results = submit("process_id", range(run.count))()
    expect([number for number, _ in results], list(range(run.count)))
    jobs_by_process = Counter(process for _, process in results)
    expect(max(jobs_by_process.values()) <= run.size, True)


def time_declaration(run: Run, program: str) -> None:
    """Times a new process that declares one task, and prints the task's name."""
    argv = [sys.executable, "-m", f"bench.breadth.programs.{program}"]
    with run.timed(run.count):
        names = [subprocess.check_output(argv, text=True) for _ in range(run.count)]
    expect(names, ["add\n"] * run.count)
