"""Runs deposits and orders with long waits on real processes, during deploys and crashes."""

import subprocess
import sys

import pytest

from chaos.live.processes import ROOT

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.nightly]


@pytest.mark.timeout(1_500)
def test_thirty_faults_lose_no_update_and_no_refund() -> None:
    command = [sys.executable, "-m", "chaos.long_waits", "--real-faults", "30"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "0 violations after 30 faults" in ended.stdout
