"""Tests that jobs pinned to a release wait for a worker of that release, but not forever."""

import asyncio
from typing import cast

from actor_rig import SPEC, Rig, virtual
from msgspec.structs import replace

from cluster.actors.dispatch.missing_release_timeout import MissingReleaseMonitor
from cluster.machine.base.command_results import Submitted
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import with_release
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

HOUR_S = 3600.0
LOOK_S = 61.0


def of(release: str) -> WorkerSpec:
    return replace(SPEC, queues=("*",), labels={RELEASE_LABEL: release})


async def submit(rig: Rig, count: int, release: str) -> list[int]:
    keyed = KeyJobs([KeySet((), with_release(None, release))], [1] * count)
    group = JobGroup(JobSpec("work", timeout_ms=90_000_000), [b"null"] * count)
    result = await rig.submissions.submit_command(SubmitJobs([group]), keyed)
    return [*range(cast(Submitted, result).first, cast(Submitted, result).first + count)]


async def lead(rig: Rig) -> None:
    watch = MissingReleaseMonitor(rig.raft, rig.proposer, rig.clock, rig.ready, HOUR_S)
    await rig.lead([rig.dispatcher, watch])


@virtual
async def test_jobs_wait_for_their_release_and_start_together() -> None:
    rig = Rig()
    await lead(rig)
    _, old = await rig.worker(500, of("old"))
    wanting = await submit(rig, 200, "new")  # a block
    plain = await rig.submit()
    await asyncio.sleep(HOUR_S / 2)
    assert old.ids() == [plain]
    _, new = await rig.worker(500, of("new"))
    await asyncio.sleep(0.1)
    assert new.ids() == wanting
    await rig.resign()


@virtual
async def test_a_job_expires_after_an_hour_without_a_worker_of_its_release() -> None:
    rig = Rig()
    await lead(rig)
    await rig.worker(500, of("old"))
    first = await submit(rig, 200, "new")
    await asyncio.sleep(HOUR_S / 2)
    later = await submit(rig, 1, "new")
    dead, jobs = rig.raft.state.tables.dead, rig.raft.state.tables.jobs
    await asyncio.sleep(HOUR_S / 2 - 1)
    assert not dead
    await asyncio.sleep(2 * LOOK_S)
    assert [*dead] == first
    assert dead[first[0]].error_type == "expired"
    assert "no worker of release new was connected for 60 min" in dead[first[0]].error_message
    assert jobs.get(later[0]) is not None
    await asyncio.sleep(HOUR_S / 2)
    assert [*dead] == first + later
    await rig.resign()


@virtual
async def test_jobs_do_not_expire_while_the_workers_of_their_release_are_busy() -> None:
    rig = Rig()
    await lead(rig)
    await rig.worker(1, of("new"))
    await submit(rig, 3, "new")
    await asyncio.sleep(5 * HOUR_S)
    assert not rig.raft.state.tables.dead
    await rig.resign()


@virtual
async def test_a_backlog_has_an_hour_from_when_its_last_worker_left() -> None:
    rig = Rig()
    await lead(rig)
    worker_id, _ = await rig.worker(1, of("old"))
    jobs = await submit(rig, 3, "old")
    await asyncio.sleep(3 * HOUR_S)
    await rig.registry.leave(worker_id)
    await asyncio.sleep(HOUR_S / 2)
    assert not rig.raft.state.tables.dead
    await asyncio.sleep(HOUR_S / 2 + 2 * LOOK_S)
    assert [*rig.raft.state.tables.dead] == jobs
    await rig.resign()
