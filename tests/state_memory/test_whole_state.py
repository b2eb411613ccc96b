"""Tests that code that scans the whole state never sees a partly applied log entry."""

import asyncio
from pathlib import Path
from typing import Any, cast

from cluster.clock import SystemClock
from cluster.consensus import ConsensusConfig
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import Batch, JobGroup, SubmitJobs, encode_batch
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.raft_state import RaftState

UNLIKE = SubmitJobs([JobGroup(JobSpec("ab"[n % 2]), [b"{}"]) for n in range(2_000)])
LONG = encode_batch(Batch(1, 1_000, [UNLIKE]))


async def test_a_waiter_keeps_waiting_if_the_next_entry_begins_before_it_resumes() -> None:
    """A wrong scan loses data: a stored payload is deleted if no job is found that uses it."""
    config = ConsensusConfig("a:1", "a:1", (), Path("/nowhere"))
    raft = RaftState(config, SystemClock(), "a", cast(Any, lambda *_: None))
    first, second = raft.apply_in_steps(LONG, 2), raft.apply_in_steps(LONG, 3)
    next(first)
    waiter = asyncio.create_task(raft.between_entries())
    await asyncio.sleep(0)
    run_to_end(first)
    next(second)
    await asyncio.sleep(0)
    assert not waiter.done()
    run_to_end(second)
    await waiter
