"""Tests that concurrent durable functions share frames and log entries when they save steps."""

import asyncio
from pathlib import Path

import pytest
from budget_checks import cheapest, overruns
from budget_rig import FrameCounter, Rig, readings, three_nodes
from budget_table import SAVED
from msgspec import Raw

from quorate import Client
from quorate.clients.job_request_builder import JobRequest

FUNCTIONS, STEPS, ROUNDS = 100, 20, 5


def counters(rig: Rig, frames: FrameCounter) -> dict[str, float]:
    return {
        "entries": rig.leader.proposer.batches_total,
        "frames to the worker": frames.frames["leader"],
        "frames of the worker": frames.frames["worker"],
    }


async def measure(folder: Path, frames: FrameCounter) -> dict[str, float]:
    counted, request = [], JobRequest(name="save_steps", payload=Raw(b"%d" % STEPS))
    async with three_nodes(folder) as rig, Client(f"http://{rig.leader.settings.http}") as client:
        for _ in range(ROUNDS):
            with readings(lambda: counters(rig, frames)) as added:
                jobs = await client.submit_many([request] * FUNCTIONS)
                assert [await job.result() for job in jobs] == [STEPS] * FUNCTIONS
            counted.append(added)
    return cheapest(counted)


@pytest.mark.real
def test_functions_side_by_side_share_what_their_steps_cost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    measured = asyncio.run(measure(tmp_path, FrameCounter(monkeypatch)))
    print(measured)
    assert overruns(measured, SAVED) == {}, f"for {FUNCTIONS * STEPS} steps"
