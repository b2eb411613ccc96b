"""Tests that offline commands run at a low CPU priority and stop when their parent dies."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cli.processes.run_server_module import NICE

pytestmark = pytest.mark.real


LOWEST = 19


@pytest.mark.skipif(not hasattr(os, "nice"), reason="no priorities like these")
def test_offline_commands_have_a_low_priority(tmp_path: Path) -> None:
    tmp_path.joinpath("telling.py").write_text("import os\nprint(os.nice(0))\n")
    argv = [sys.executable, "-m", "quorate.cli.processes.run_server_module", "telling"]
    paths = os.pathsep.join([str(tmp_path), *sys.path])
    told = subprocess.check_output(argv, env={**os.environ, "PYTHONPATH": paths})
    assert int(told) == min(os.nice(0) + NICE, LOWEST)


WAITING = """
import tempfile, time
with tempfile.TemporaryDirectory() as folder:
    print(folder, flush=True)
    while True:  # `signal.pause` would miss a signal that comes just before the call.
        time.sleep(0.05)
"""
ASKING = "import subprocess, sys; subprocess.run([sys.executable, *sys.argv[1:]])"


@pytest.mark.skipif(not hasattr(signal, "pause"), reason="no signals like these")
def test_the_child_of_a_killed_command_exits_and_cleans_up(tmp_path: Path) -> None:
    tmp_path.joinpath("waiting.py").write_text(WAITING)
    argv = [
        sys.executable,
        "-c",
        ASKING,
        "-m",
        "quorate.cli.processes.run_server_module",
        "waiting",
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as asking:
        assert asking.stdout is not None
        folder = Path(asking.stdout.readline().strip())
        assert folder.is_dir()
        asking.kill()
        assert asking.stdout.read() == ""  # EOF means that the child has exited too.
    assert not folder.exists()
