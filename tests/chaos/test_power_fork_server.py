"""Tests that the fork server leaves no process behind."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from chaos.live.power.fork_server import News, Order
from chaos.live.processes import ROOT

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(sys.platform != "linux", reason="orphans are adopted on Linux only"),
]


def test_programs_are_killed_when_the_client_dies(tmp_path: Path) -> None:
    """Closing stdout simulates the client's death. EOF on the FIFO shows the program's exit."""
    program, pipe = tmp_path / "program.py", tmp_path / "pipe"
    os.mkfifo(pipe)
    program.write_text(f"import time\nend = open({str(pipe)!r}, 'w')\ntime.sleep(3600)\n")
    order = Order(0, ["python", str(program)], dict(os.environ), str(tmp_path / "log"))
    line = msgspec.json.encode(order) + b"\n"
    with subprocess.Popen(
        [sys.executable, "-m", "chaos.live.power.fork_server"],
        cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    ) as fork_server:  # fmt: skip
        assert fork_server.stdin is not None
        assert fork_server.stdout is not None
        fork_server.stdin.write(line)
        fork_server.stdin.flush()
        assert msgspec.json.decode(fork_server.stdout.readline(), type=News).code is None
        with pipe.open() as other_end:
            fork_server.stdout.close()
            fork_server.stdin.write(line)
            fork_server.stdin.flush()
            assert fork_server.wait(60) == 0
            assert other_end.read() == ""
