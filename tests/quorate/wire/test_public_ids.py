"""A job's public id cannot be guessed, differs between clusters, and stands for the job's id."""

import asyncio
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st
from observed_nodes import ObservedNode, StartWorker
from stored_folders import stored_node

import quorate
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.stored.cells.tables import ID_RANGE_BITS
from cluster.machine.stored.nodes.commands import SetPublicIdSecret
from quorate import Context, NotFound, Scheduler, Worker
from quorate.testing import ContextStub, eager, local_node
from quorate.wire.public_ids import cell_number_of, cipher_of


def with_task(app: Scheduler) -> Any:
    @app.task(max_retries=0)
    async def identify() -> str:
        return quorate.current().public_id

    return identify


@given(st.integers(1, 10**18), st.integers(0, 127))
def test_only_the_cluster_that_issued_a_public_id_reads_it(number: int, bit: int) -> None:
    own, other = cipher_of("own"), cipher_of("other")
    text = own.get(number)
    assert (str(UUID(text)), UUID(text).version) == (text, 8)
    assert own.number_of(text) == own.number_of(text.upper()) == number
    assert cell_number_of(text) == number >> ID_RANGE_BITS
    assert other.get(number) != text
    assert other.number_of(text) is None
    assert own.number_of(str(UUID(int=UUID(text).int ^ 1 << bit))) is None


def test_public_ids_are_the_same_in_every_release() -> None:
    assert cipher_of("secret").get(17) == "e4e83c33-a762-8d52-ae4e-8c6bbb02be24"


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_job_and_its_handle_have_the_same_public_id(
    app: Scheduler, start_worker: StartWorker, protocol: str
) -> None:
    jobs = await with_task(app).submit_many([None] * 8)
    await start_worker(app, protocol=protocol, slots=6)
    public_ids = [await job.public_id() for job in jobs]
    assert [await job.result(30) for job in jobs] == public_ids
    assert len({*public_ids}) == len(jobs)


def test_a_job_and_its_handle_have_the_same_public_id_under_eager() -> None:
    app = Scheduler(name="shop")
    identify = with_task(app)

    @app.task(kind="process")
    def plain(ctx: Context) -> str:
        return ctx.public_id

    @app.task()
    async def parent(ctx: Context) -> str:
        return await ctx.call("child", identify)

    with eager(app):
        jobs = [identify.submit_sync(), plain.submit_sync()]
        assert [job.result() for job in jobs] == [job.public_id() for job in jobs]
        assert app.handle_sync(public_id=parent.submit_sync().result()).job().name == identify.name


async def test_a_public_id_is_accepted_wherever_an_id_is(app: Scheduler) -> None:
    job = await app.submit("t")
    public_id = await job.public_id()
    handle = app.handle(public_id=UUID(public_id))
    assert (await handle.job()).id == (await handle.why()).job_id == job.id
    dependent = await app.submit("t", depends_on=[handle])
    assert (await dependent.job()).reason == "dependencies"
    assert (await handle.send("hello")).job_id == job.id
    (status,) = await app.client.jobs.status_many([public_id])
    assert (status.id, status.status) == (public_id, "pending")
    await app.client.jobs.cancel_many([public_id])
    assert (await handle.wait(5)).status == "cancelled"
    clone = await app.client.jobs.clone(public_id)
    assert await app.client.jobs.public_id(clone.id) != public_id


async def test_a_visitor_cannot_reach_a_job_by_guessing(app: Scheduler) -> None:
    job = await app.submit("t")
    for guess in (job.id, "", str(uuid4()), cipher_of("other").get(int(job.id))):
        with pytest.raises(NotFound):
            await app.handle(public_id=guess).job()
    with pytest.raises(TypeError, match="either"):
        app.handle(job.id, public_id=await job.public_id())


async def test_the_secret_survives_a_snapshot_a_failover_and_a_second_proposal(
    observed: ObservedNode,
) -> None:
    secret = observed.leader.raft.state.public_id_secret
    state = snapshot.load(snapshot.dump(observed.leader.raft.state))
    commands = [failover_command(state, 0), SetPublicIdSecret("other")]
    apply(state, c.Batch(state.epoch, state.now_ms, commands, state.setbacks))
    assert state.public_id_secret == secret != ""


async def test_a_worker_that_is_limited_to_queues_does_not_get_the_secret() -> None:
    async with local_node() as url, quorate.Client(url) as client:
        admin_key = (await client.access.init()).key
        app = Scheduler(url, name="shop", key=admin_key)
        limited = await app.client.access.create("mail", role="worker", queues=["default"])
        jobs = await with_task(app).submit_many([None] * 8)
        async with Worker(app, key=limited.key, slots=6) as worker:
            assert [await job.result(30) for job in jobs] == [await job.public_id() for job in jobs]
            assert isinstance(worker._runner.public_ids, dict)
        await app.close()


async def test_a_job_from_before_public_ids_gets_one(tmp_path: Path) -> None:
    """Release 0.7.0 stored the pending job at a level without public ids."""
    async with stored_node("job_without_public_id", tmp_path) as url:
        with_task(app := Scheduler(url, name="shop"))
        (stored,) = (await app.client.jobs.list()).items
        job = app.handle(stored.job_id)
        async with Worker(app):
            assert await job.result(30) == await job.public_id()
        await app.close()


def test_without_a_cluster_each_call_has_its_own_public_id() -> None:
    @Scheduler(name="shop").task()
    async def charge(ctx: Context) -> tuple[str, str]:
        return ctx.public_id, ctx.public_id

    first, second = asyncio.run(charge()), asyncio.run(charge())  # type: ignore[call-arg]
    assert first[0] == first[1] != second[0]
    attempt = ContextStub("7")
    assert ContextStub("7", after=attempt).public_id == attempt.public_id != ContextStub().public_id
