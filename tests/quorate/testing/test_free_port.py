"""Tests that parallel test processes get different ports from `quorate.testing.free_port`."""

import os
import subprocess
import sys

import pytest

from quorate.testing import free_port

PROGRAM = """
import os
from quorate.testing import free_port
os.getpid = lambda: {pid}
print(*(free_port() for _ in range(300)))
"""


@pytest.mark.real
def test_processes_that_prefer_the_same_range_share_no_port() -> None:
    ours = {free_port() for _ in range(300)}
    output = subprocess.check_output([sys.executable, "-c", PROGRAM.format(pid=os.getpid())])
    theirs = {*map(int, output.split())}
    assert theirs
    assert ours.isdisjoint(theirs)
