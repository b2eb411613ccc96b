"""The scenarios of a standby region with real processes. Each takes about a minute."""

import subprocess
import sys

import pytest

from chaos.live.processes import ROOT

SCENARIOS = ("cut_link", "switchover", "failover", "lease", "twice", "stretched", "drills")

pytestmark = [
    pytest.mark.counts_work,
    pytest.mark.real,
    pytest.mark.nightly,
    pytest.mark.skipif(sys.platform != "linux", reason="the proxies read /proc"),
]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("scenario", [*SCENARIOS, "campaign"])
def test_scenario(scenario: str) -> None:
    options = ("--rate", "50", "--minutes", "2", "--slow", "3", "--any-time")
    command = [sys.executable, "-m", "chaos.live.regions", scenario, *options]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
