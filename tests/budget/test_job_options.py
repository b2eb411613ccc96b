"""What a unique key, a limit key, metadata and a log line add to the cost of a job on the nodes."""

from __future__ import annotations

import asyncio
import sys
from itertools import count, islice
from pathlib import Path

import msgspec
import pytest
from budget_checks import overruns
from budget_rig import three_nodes
from budget_table import OPTIONS_STEPS
from steps import Steps

from cluster.consensus.log import disk_writer_thread
from cluster.machine.commands import SetLimit
from tests.own_process import in_own_process

PRODUCERS = 8
ROUNDS = 5


def plain(number: int) -> bytes:
    return msgspec.json.encode([{"name": "noop", "payload": str(number)}])


def with_options(number: int) -> bytes:
    text = str(number)
    options = {"unique_key": text, "keys": {"customer": text}, "metadata": {"order": text}}
    return msgspec.json.encode([{"name": "say", "payload": text, **options}])


async def measure(folder: Path) -> dict[str, Steps]:
    found, numbers = dict[str, Steps](), count()
    async with three_nodes(folder) as rig:
        for body in (plain, with_options):
            for name, node in (("leader", rig.leader), ("follower", rig.followers[0])):
                rounds = [
                    await rig.run_together(node, [*map(body, islice(numbers, PRODUCERS))])
                    for _ in range(ROUNDS)
                ]
                found[f"{name}: {body.__name__}"] = min(rounds, key=lambda each: each.total)
            await rig.leader.proposer.propose(SetLimit("key", "customer", "", 5))
    return found


@pytest.mark.real
@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="counts are those of Python 3.11")
@in_own_process
def test_a_job_with_options_stays_within_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_writer_thread, "BLOCKING_WAIT_S", 3_600)  # A disk may be slow.
    found = asyncio.run(measure(tmp_path))
    measured = {name: steps.total / PRODUCERS for name, steps in found.items()}
    print(measured)
    grown = overruns(measured, OPTIONS_STEPS)
    assert grown == {}, {name: found[name].dearest(20) for name in grown}
