"""A pytest plugin that reruns a test once if it failed while the machine's clock jumped.

A virtual machine may be paused and then have its clock corrected by seconds. Nodes rightly refuse
such a jump and log an error, and timestamps from before and after it cannot be compared.
"""

from __future__ import annotations

import time

import pytest
from _pytest.runner import runtestprotocol

JUMP_S = 0.25  # more than NTP slewing corrects within one test


def offset_s() -> float:
    """Returns the offset of the wall clock from the monotonic clock."""
    return time.time() - time.monotonic()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool:
    """Runs a test as pytest does, but repeats it if it failed while the clock jumped."""
    hook = item.ihook
    hook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    before_s = offset_s()
    reports = runtestprotocol(item, log=False, nextitem=nextitem)
    jump_s = offset_s() - before_s
    if abs(jump_s) > JUMP_S and any(report.failed for report in reports):
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
        told = f"The machine's clock jumped by {jump_s:+.1f} s during this test: it was run again."
        reports[-1].sections.append(("clock", told))
    for report in reports:
        hook.pytest_runtest_logreport(report=report)
    hook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True
