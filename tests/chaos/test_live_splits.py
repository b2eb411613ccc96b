"""The scenarios of splits with real processes. Each takes one to four minutes."""

import subprocess
import sys

import pytest

from chaos.live.processes import ROOT
from chaos.live.splits.__main__ import NAMES

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.nightly]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenario", NAMES)
def test_scenario(scenario: str) -> None:
    command = [sys.executable, "-m", "chaos.live.splits", scenario, "--any-time"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
