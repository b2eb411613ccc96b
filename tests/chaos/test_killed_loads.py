"""Tests that a table load that is killed and restarted copies every row exactly once."""

import subprocess
import sys

import pytest

from chaos.live.processes import ROOT

pytestmark = [
    pytest.mark.counts_work,
    pytest.mark.real,
    pytest.mark.timeout(300),
    pytest.mark.usefixtures("forked"),
]


def test_a_killed_load_has_every_row_once() -> None:
    argv = [sys.executable, "-m", "chaos.live.tables", "--target", "sqlite"]
    argv += ["--rows", "10000", "--batch", "200", "--kills", "2"]
    ended = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.stdout.endswith("CLEAN\n"), ended.stdout + ended.stderr
