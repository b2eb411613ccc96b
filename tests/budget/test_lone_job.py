"""Tests the budgets of a single job: Raft runs, fsyncs, frames and executed instructions."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from pathlib import Path
from typing import Any, cast

import pytest
from budget_checks import cheapest, overruns
from budget_rig import FrameCounter, Rig, readings, three_nodes
from budget_table import LONE, LONE_STEPS, SUBMISSION_STEPS
from steps import Steps

from cluster.consensus.log import disk_writer_thread
from quorate import Client
from quorate.testing import local_node
from tests.own_process import in_own_process
from tests.stopped_clock import stopped_clock

pytestmark = pytest.mark.real


ROUNDS = 30
ROUNDS_IN_STEPS = 6
SUBMITTED = 20
CLIENT = (
    *(
        "quorate/clients/client",
        "quorate/clients/submission_batching",
        "quorate/clients/transport",
        "quorate/clients/connection",
    ),
    "aiohttp/client",
)


def counters(rig: Rig, frames: FrameCounter, told: Counter[str]) -> dict[str, float]:
    leader = cast(dict[str, Any], rig.leader.raft.consensus.status())
    others = [cast(dict[str, Any], node.raft.consensus.status()) for node in rig.followers]
    return {
        "fsyncs": leader["fsyncs"],
        "turns for what disks have written": told["turns"],
        "runs of the leader": leader["runs"],
        "runs of a follower": sum(each["runs"] for each in others) / 2,
        "frames to a follower": leader["frames_out"] / 2 - frames.heartbeats,
        "frames to the worker": frames.frames["leader"],
        "frames of the worker": frames.frames["worker"],
    }


async def measure(folder: Path, frames: FrameCounter, told: Counter[str]) -> dict[str, float]:
    counted = []
    async with three_nodes(folder) as rig:
        for _ in range(ROUNDS):
            with readings(lambda: counters(rig, frames, told)) as added:
                await rig.run(1)
            counted.append(added)
    return cheapest(counted)


def test_a_lone_job_takes_no_more_turns_than_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: Counter[str] = Counter()
    say = disk_writer_thread.DiskThread._call_on_loop

    def counted(thread: disk_writer_thread.DiskThread, function: Any, *arguments: object) -> None:
        told["turns"] += 1
        say(thread, function, *arguments)

    monkeypatch.setattr(disk_writer_thread.DiskThread, "_call_on_loop", counted)
    monkeypatch.setattr(
        disk_writer_thread, "BLOCKING_WAIT_S", 3_600
    )  # the disk of a busy machine is slow
    measured = asyncio.run(measure(tmp_path, FrameCounter(monkeypatch), told))
    print(measured)
    assert overruns(measured, LONE) == {}


async def measure_steps(folder: Path) -> tuple[dict[str, float], dict[str, Any]]:
    """Returns the counts of the cheapest round, and the most expensive functions in it."""
    measured: dict[str, float] = {}
    where: dict[str, Any] = {}
    async with three_nodes(folder) as rig:
        for name, node in (("leader", rig.leader), ("follower", rig.followers[0])):
            rounds = [await rig.run_one(node) for _ in range(ROUNDS_IN_STEPS)]
            steps = min(rounds, key=lambda each: each.total)
            measured[name] = steps.total
            measured[f"{name}: consensus"] = steps.within("cluster/consensus", "pysyncobj")
            measured[f"{name}: functions"] = steps.functions
            where |= {part: steps.dearest(20) for part in measured if part.startswith(name)}
    return measured, where


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="counts are those of Python 3.11")
@in_own_process
def test_a_lone_job_takes_no_more_instructions_than_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_writer_thread, "BLOCKING_WAIT_S", 3_600)
    measured, where = asyncio.run(measure_steps(tmp_path))
    print(measured)
    grown = overruns(measured, LONE_STEPS)
    assert grown == {}, {name: where[name] for name in grown}


async def submitted_alone() -> Steps:
    """Counts the instructions of single submissions by a client that is already connected."""
    with stopped_clock() as clock:
        async with (
            clock.stopped_inside(local_node(loop_stall_warn_ms=0)) as url,
            Client(url, follow_members=False) as client,
        ):
            for _ in range(3):
                await client.submit("t")
            with (steps := Steps()).counting():
                for _ in range(SUBMITTED):
                    await client.submit("t")
    return steps


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="counts are those of Python 3.11")
@in_own_process
def test_a_client_submits_a_lone_job_within_its_budget() -> None:
    steps = asyncio.run(submitted_alone())
    taken = {"client": steps.within(*CLIENT) / SUBMITTED}
    print(taken)
    assert overruns(taken, SUBMISSION_STEPS) == {}, steps.dearest(20)
