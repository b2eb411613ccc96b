"""An acknowledged `submit_or_send` gets a reader, even if its job is about to complete."""

import asyncio

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import BeginAgain, Context, NoReply, Scheduler, SyncContext
from quorate.testing import eager


@pytest.mark.parametrize("changes_leader", [False, True])
@simulation(nodes=3)
async def test_a_digest_handles_every_message_once_and_in_order(
    cluster: ObservedCluster, changes_leader: bool
) -> None:
    app = cluster.app
    handled = list[int]()

    async def send_digest(numbers: list[int]) -> None:
        await asyncio.sleep(0.5)
        handled.extend(numbers)

    @app.task()
    async def digest(ctx: Context) -> None:
        numbers = list[int]()
        while message := await ctx.receive(len(numbers), int, timeout=1):
            numbers.append(message.payload)
        await ctx.run("send", send_digest, numbers)

    await cluster.start_worker()
    for number in range(100):
        await app.messages.submit_or_send(digest.job(key="ann"), number)
        if changes_leader and number % 20 == 5:
            await cluster.move_leader((number // 20 + 1) % 3)
        await asyncio.sleep(1.2 if number % 5 == 4 else 0.1)
    await cluster.until(lambda: not cluster.leader.raft.state.tables.jobs)
    assert handled == [*range(100)]
    assert [each async for each in app.messages.undelivered()] == []


async def take_one(ctx: Context, label: str = "") -> str:
    message = await ctx.receive("only", str, timeout="1h")
    assert message is not None
    await ctx.reply(message, f"{label}:{message.payload}")
    return f"{label}:{message.payload}"


@simulation(nodes=3)
async def test_replies_and_handles_follow_their_messages(cluster: ObservedCluster) -> None:
    """Each job reads one message, and has the arguments of that message's sender."""
    messages = cluster.app.messages
    task = cluster.app.task()(take_one)
    handles = [await messages.submit_or_send(task.job(n, key="k"), n) for n in "abc"]
    first_id = handles[0].id
    assert {each.id for each in handles} == {first_id}
    sent = await messages.send(task.job("d", key="k"), "d", expects_reply=True)
    request = asyncio.create_task(messages.request(task.job("e", key="k"), "e"))
    by_id = asyncio.create_task(handles[0].request("second click"))
    await asyncio.sleep(1)
    await cluster.move_leader(1)
    await cluster.start_worker()
    assert await request == "e:e"
    assert await messages.reply(sent.job_id, sent.id) == "d:d"
    with pytest.raises(NoReply, match=f"Job {first_id} has ended without receiving"):
        await by_id
    assert await handles[2].reading(str.upper).result() == "C:C"
    assert [await each.result(5) for each in handles] == ["a:a", "b:b", "c:c"]
    assert len({each.id for each in handles}) == 3
    assert cluster.submitted == 5


@simulation()
async def test_a_function_that_has_begun_again_hands_over(cluster: ObservedCluster) -> None:
    app = cluster.app
    may_end = asyncio.Event()

    @app.task()
    async def session(ctx: Context, seen: str = "") -> str:
        if message := await ctx.receive("next", str, timeout=1):
            raise BeginAgain({"seen": seen + message.payload})
        await ctx.publish("ending", True)
        await ctx.run("linger", may_end.wait)
        return seen

    await cluster.start_worker()
    first = await app.messages.submit_or_send(session.job(key="k"), "a")
    await first.state("ending", wait=None)
    late = await app.messages.submit_or_send(session.job(key="k"), "b")
    may_end.set()
    assert [await first.result(), await late.result()] == ["a", "b"]


@simulation()
async def test_the_next_job_runs_on_the_release_that_was_deployed_meanwhile(
    cluster: ObservedCluster,
) -> None:
    old = cluster.app
    may_end = asyncio.Event()

    @old.task(name="note")
    async def before(ctx: Context) -> str:
        await ctx.receive("only", str, timeout="1h")
        await ctx.run("linger", may_end.wait)
        return "old"

    old_worker = await cluster.start_worker(release="1")
    first = await old.messages.submit_or_send(before.job(key="k"), "a")
    late = await old.messages.submit_or_send(before.job(key="k"), "b")
    await asyncio.sleep(1)
    old_worker.stop()
    cluster.app = new = Scheduler(cluster.urls, name="shop")
    new.task(name="note")(take_one)
    await cluster.start_worker(release="2")
    may_end.set()
    assert [await first.result(), await late.result()] == ["old", ":b"]
    await new.close()


def test_the_test_kit_hands_over_with_the_blocking_client() -> None:
    app = Scheduler(name="shop")

    @app.task()
    def pair(ctx: SyncContext) -> str:
        ctx.receive("go", topic="go", timeout="1h")
        message = ctx.receive("only", str, timeout="1h")
        assert message is not None
        return message.payload

    with eager(app):
        send = app.messages_sync.submit_or_send
        first = send(pair.job(key="k"), "a")
        late = send(pair.job(key="k"), "b")
        assert late.id == first.id
        for _ in range(2):
            send(pair.job(key="k"), topic="go")
        assert [first.result(), late.result()] == ["a", "b"]
        assert late.id != first.id


async def test_the_test_kit_gives_the_reply_of_the_next_job() -> None:
    app = Scheduler(name="shop")
    task = app.task()(take_one)
    with eager(app):
        job = task.job(key="k", delay="1h")
        await app.messages.send(job, "a")
        assert await app.messages.request(job, "b") == ":b"
