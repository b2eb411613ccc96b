"""Tests the supervisor for a worker that is process 1 of a container, as under `docker run`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PROGRAM = """
import os, signal, subprocess, sys, time
from quorate.cli.processes.worker_supervisor import fork_under_supervisor

fork_under_supervisor()
assert os.getpid() != 1
subprocess.run(["sh", "-c", "sleep 0 & sleep 0 &"])  # two orphans: process 1 has to reap them
while any(line.split()[2] == "Z" for line in map(str.strip, os.popen("ps -eo pid,ppid,stat"))):
    time.sleep(0.01)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
os.kill(1, signal.SIGTERM)  # as `docker stop` does
signal.pause()
"""


def _may_unshare() -> bool:
    if shutil.which("unshare") is None or os.geteuid() != 0:
        return False
    return subprocess.run(["unshare", "--pid", "--fork", "true"], check=False).returncode == 0


@pytest.mark.real
@pytest.mark.skipif(not _may_unshare(), reason="needs root and unshare, for a process 1 of its own")
def test_process_1_reaps_orphans_and_passes_signals_and_exit_codes_on() -> None:
    ended = subprocess.run(
        ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", PROGRAM],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        timeout=60,
        check=False,
    )
    assert ended.returncode == 7
