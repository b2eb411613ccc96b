"""Tests the budgets of a single job: Raft runs, fsyncs and frames."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any, cast

import pytest
from budget_checks import cheapest, overruns
from budget_rig import FrameCounter, Rig, readings, three_nodes
from budget_table import LONE

from cluster.consensus.log import disk_writer_thread

pytestmark = pytest.mark.real


ROUNDS = 30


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
