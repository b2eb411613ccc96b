"""Tests that counting the jobs that wait for workers does not block the event loop."""

import asyncio

from bench.micro.leader import Leader
from cluster.insight.scaling.slot_demand import count_waiting
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyColumns
from cluster.machine.stored.jobs.rows import JobSpec


async def test_counting_yields_after_the_keys_of_each_lane() -> None:
    leader, tasks = Leader(), 5
    await leader.lead()
    keyed = KeyColumns(("customer",), [[f"c{number}" for number in range(100)]])
    for task in range(tasks):
        group = JobGroup(JobSpec(f"call{task}", "calls"), [b"1"] * 100)
        leader.proposer.propose_together([(SubmitJobs([group]), None), (keyed, None)])
    await leader.proposer.propose(SubmitJobs([]))
    assert len([*count_waiting(leader.ready, leader.raft.state)]) >= tasks
    await asyncio.gather(*leader.duties.stop(), return_exceptions=True)
