"""The mailbox of a job, against a real node and in the test kit."""

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from quorate import (
    BeginAgain,
    ByKey,
    Context,
    Handle,
    JobFailed,
    MailboxClosed,
    MessageRejected,
    NonRetryable,
    NoReply,
    NotFound,
    QuorateError,
    ResultTimeout,
    Scheduler,
    SyncContext,
    Worker,
)
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.cli.command_line import run
from quorate.testing import ContextStub, eager, local_node, run_task, survives_interruptions

pytestmark = pytest.mark.usefixtures("forked")

app = Scheduler(name="shop")


@dataclass
class Deposit:
    cents: int


def as_stored(cents: int) -> dict[str, Any]:
    """Returns the JSON of a deposit, with its type marker."""
    return {"cents": cents, "$quorate_type": "Deposit"}


@app.task()
async def account(ctx: Context, balance: int = 0, turns: int = 100) -> int:
    """Ends with the first deposit of 0."""
    for turn in range(turns):
        message = await ctx.receive(("deposit", turn), Deposit, timeout="1h")
        if message is None or not message.payload.cents:
            return balance
        if message.payload.cents < 0:
            await ctx.reject(message, "The amount is negative.")
            continue
        balance += message.payload.cents
        await ctx.publish("balance", balance)
        await ctx.reply(message, Deposit(balance))
    raise BeginAgain({"balance": balance, "turns": turns})


def _collect(ctx: SyncContext) -> list[int]:
    got = list[int]()
    while (message := ctx.receive(len(got), int, timeout="1h")) and message.payload:
        got.append(message.payload)
        ctx.publish("count", len(got))
        ctx.reply(message, -message.payload)
    return got


@app.task()
def in_thread(ctx: SyncContext) -> list[int]:
    return _collect(ctx)


@app.task(kind="process")
def in_process(ctx: SyncContext) -> list[int]:
    return _collect(ctx)


@pytest.fixture
async def live() -> AsyncIterator[Scheduler]:
    """An application with a node, and with the tasks above."""
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        await scheduler.client.upgrade()
        for task in (account, in_thread):
            scheduler.task(name=task.name)(task.function)
        yield scheduler
        await scheduler.close()


async def statuses(handle: Handle[Any]) -> list[str]:
    return [view.status async for view in handle.client.messages.iterate(handle)]


async def until_receiving(handle: Handle[Any], topic: str = "default") -> None:
    async with asyncio.timeout(20):
        while topic not in (await handle.client.messages.mailbox(handle)).receiving:
            pass  # No sleep is needed, because each request takes some time.


async def test_requests_state_and_rejections(live: Scheduler) -> None:
    handle = await live.submit(account.name, key="ann")
    await handle.send(Deposit(5))
    assert await handle.state("balance") is None
    async with Worker(live):
        assert await handle.state("balance", int, wait=20) == 5
        assert await handle.request(Deposit(2), returns=Deposit) == Deposit(7)
        with pytest.raises(MessageRejected, match="negative"):
            await handle.request(Deposit(-1))
        with pytest.raises(MessageRejected, match="Expected `int`"):
            await handle.request({"cents": "many"})
        reply = await live.messages.request(ByKey(account, "ann"), Deposit(1), returns=Deposit)
        assert reply == Deposit(8)
        assert await live.messages.state(ByKey(account, "ann"), "balance") == 8
        await until_receiving(handle)
        assert "a message with topic default" in (await handle.why()).explanation
        with pytest.raises(NoReply) as unanswered:
            await handle.request(Deposit(0))
    assert unanswered.value.was_received
    assert await handle.result() == await handle.state("balance") == 8
    assert await handle.state("never", wait=None) is None
    with pytest.raises(MailboxClosed, match="has ended"):
        await handle.send(Deposit(1))
    with pytest.raises(NotFound, match="No live job"):
        await live.messages.send(ByKey(account, "ann"), Deposit(1))


async def test_concurrent_senders_start_one_job_that_begins_again(live: Scheduler) -> None:
    job = account.job(turns=3, key="ann")
    async with Worker(live):
        replies = await asyncio.gather(
            *(live.messages.request(job, Deposit(1), returns=Deposit) for _ in range(20))
        )
        assert sorted(reply.cents for reply in replies) == [*range(1, 21)]
        handle = await live.messages.submit_or_send(job, Deposit(0))
        assert (handle.is_new, await handle.result()) == (False, 20)
        second = await live.messages.submit_or_send(job, Deposit(0))
        assert (second.is_new, await second.result()) == (True, 0)
        with pytest.raises(MailboxClosed, match="has ended"):
            await live.messages.send(account.job(key="ann", key_ttl="1h"))


@pytest.mark.counts_work
@pytest.mark.real
async def test_plain_and_process_tasks_receive_in_order(live: Scheduler) -> None:
    async with Worker(app, nodes=live.client.transport.nodes):
        for task in (in_thread, in_process):
            handle = await live.submit(task.name)
            for number in (1, 2):
                await handle.send(number)
            assert await handle.request(3, timeout=60) == -3
            assert await handle.state("count") == 3
            await handle.send(0)
            assert await handle.result(60) == [1, 2, 3]


async def test_a_waiting_sender_is_told_of_the_end_and_undo_keeps_messages(live: Scheduler) -> None:
    handle = await live.submit(account.name)
    with pytest.raises(ResultTimeout, match="stays in the mailbox"):
        await handle.request(Deposit(4), timeout=0.01)
    (first,) = [view async for view in live.messages.iterate(handle)]
    waiting = asyncio.create_task(live.messages.reply(handle.id, first.id))
    cancelled = await live.client.transport.json("POST", "/v1/jobs/cancel", {"ids": [handle.id]})
    with pytest.raises(NoReply, match="without receiving"):
        await waiting
    assert [view.payload async for view in live.messages.undelivered()] == [as_stored(4)]
    await live.client.transport.json("POST", f"/v1/undo/{cancelled['undo']}", {})
    assert [view async for view in live.messages.undelivered()] == []
    async with Worker(live):
        assert await handle.request(Deposit(1), returns=Deposit) == Deposit(5)


async def test_a_retry_keeps_messages_and_one_from_a_step_gets_them_again(live: Scheduler) -> None:
    seen = list[list[str]]()

    @live.task(max_retries=0)
    async def fragile(ctx: Context) -> None:
        got = [await ctx.receive(name, str, timeout="1h") for name in ("a", "b")]
        seen.append([each.payload for each in got if each])
        raise NonRetryable("broken")

    handle = await fragile.submit()
    for text in "xyz":
        await handle.send(text)
    async with Worker(live):
        for step in (None, "b", "a"):
            with pytest.raises(JobFailed):
                await handle.result()
            assert await statuses(handle) == ["received", "received", "undelivered"]
            with pytest.raises(MailboxClosed, match="dead letter"):
                await handle.send("late")
            await live.client.jobs.retry(handle.id, from_step=step)
        await handle.wait()
    assert seen == [["x", "y"]] * 4


@pytest.mark.parametrize("then", ["receives", "begins again", "returns"])
async def test_a_cancelled_receive_consumes_nothing(live: Scheduler, then: str) -> None:
    """The node has given the message to the receive, which is cancelled before it returns."""

    @live.task()
    async def racing(ctx: Context, is_second: bool = False) -> list[Any]:
        if not is_second:
            store = ctx.step_store()
            say, said = store.send_move, asyncio.Event()

            async def say_and_stall(move: Any) -> Any:
                answer = await say(move)
                if move.kind == "receive" and not said.is_set():
                    said.set()
                    await asyncio.Future()
                return answer

            store.send_move = say_and_stall  # type: ignore[method-assign, assignment]
            loser = asyncio.create_task(ctx.receive("loser", timeout="1h"))
            await said.wait()
            loser.cancel()
            await asyncio.wait((loser,))
            if then == "begins again":
                raise BeginAgain({"is_second": True})
            if then == "returns":
                return []
        got = [await ctx.receive(number, timeout=0) for number in range(3)]
        return [each and each.payload for each in got]

    handle = await racing.submit()
    await handle.send("first")
    await handle.send("second")
    async with Worker(live):
        result = await handle.result(30)
    if then == "returns":
        assert await statuses(handle) == ["undelivered"] * 2
    else:
        assert result == ["first", "second", None]


async def test_a_closed_mailbox_passes_senders_on_to_the_next_job(live: Scheduler) -> None:
    may_end = asyncio.Event()

    @live.task()
    async def session(ctx: Context) -> list[str]:
        await ctx.close_mailbox()
        await ctx.publish("closed", True)
        await ctx.run("linger", may_end.wait)
        got = list[str]()
        while message := await ctx.receive(len(got), str, topic=["a", "b"], timeout=0):
            got.append(f"{message.topic}:{message.payload}")
        return got

    job = session.job(key="s")
    first = await live.messages.submit_or_send(job, "one", topic="b")
    await first.send("two", topic="a", idempotency_key="k")
    await first.send("two", topic="a", idempotency_key="k")
    async with Worker(live):
        await first.state("closed", wait=20)
        with pytest.raises(MailboxClosed, match="closed its mailbox"):
            await first.send("late")
        sending = asyncio.create_task(live.messages.submit_or_send(job, "three", topic="a"))
        await first.job()
        may_end.set()
        assert await first.result() == ["b:one", "a:two"]
        assert await (await sending).result() == ["a:three"]


async def test_a_release_with_another_type_does_not_skip_an_old_message(live: Scheduler) -> None:
    kinds: list[Any] = [str, int]

    @live.task(max_retries=0)
    async def changed(ctx: Context) -> None:
        await ctx.receive("first", kinds.pop(0), timeout="1h")
        await ctx.run("work", int)
        raise NonRetryable("deploy")

    handle = await changed.submit()
    await handle.send("text")
    async with Worker(live):
        await handle.wait()
        await live.client.jobs.retry(handle.id)
        await asyncio.sleep(1)
        assert (
            "does not match its current type" in (await live.client.jobs.why(handle.id)).explanation
        )


def stall_once(ctx: Context, kind: str) -> asyncio.Event:
    """Withholds the answer to the first move of this kind, and then sets the returned event."""
    store: Store = ctx.recorder.store if isinstance(ctx, ContextStub) else ctx.step_store()
    say, said = store.send_move, asyncio.Event()

    async def say_and_stall(move: Any) -> Any:
        answer = await say(move)
        if move.kind == kind and not said.is_set():
            said.set()
            await asyncio.Future()
        return answer

    store.send_move = say_and_stall  # type: ignore[method-assign, assignment]
    return said


async def cancel_receive(ctx: Context, name: str, at: str, topic: str = "default") -> None:
    """Cancels a receive during its first move of the kind `at`. A replay cancels it again."""
    said = stall_once(ctx, at) if ctx.attempt == 1 else None
    loser = asyncio.create_task(ctx.receive(name, int, topic=topic, timeout="1h"))
    await ctx.run((name, "pause"), said.wait if said else int)
    loser.cancel()
    await asyncio.wait((loser,))
    assert loser.cancelled()


@pytest.mark.parametrize("name", ["loser", "other"])
@pytest.mark.parametrize("at", ["receive", "reject"])
async def test_a_wrong_message_for_a_cancelled_receive_does_not_fail_the_job(
    live: Scheduler, at: str, name: str
) -> None:
    @live.task(max_retries=0)
    async def racing(ctx: Context) -> Any:
        await cancel_receive(ctx, "loser", at)
        await ctx.run("work", int)
        if ctx.attempt == 1:
            raise NonRetryable("deploy")
        message = await ctx.receive(name, int, timeout="1h")
        return message and message.payload

    handle = await racing.submit()
    await handle.send("wrong")
    async with Worker(live):
        await handle.wait()
        await live.client.jobs.retry(handle.id)
        await handle.send(7)
        assert await handle.result(30) == 7
    assert await statuses(handle) == ["rejected", "received"]


async def test_a_wrong_message_beside_a_step_does_not_fail_the_job(live: Scheduler) -> None:
    """The worker saves the step of another branch, but not the rejection."""
    stalled, worked = list[asyncio.Event](), asyncio.Event()

    @live.task()
    async def branches(ctx: Context) -> Any:
        async def work() -> None:
            await ctx.run("work", stalled[0].wait)
            worked.set()

        if not stalled:
            stalled.append(stall_once(ctx, "reject"))
        message, _ = await asyncio.gather(ctx.receive("in", int, timeout="1h"), work())
        return message and message.payload

    handle = await branches.submit()
    await handle.send("wrong")
    await handle.send(7)
    async with Worker(live, grace=0):
        await worked.wait()
    async with Worker(live):
        assert await handle.result(30) == 7


@pytest.mark.parametrize("stays", [True, False])
@pytest.mark.parametrize("receives", [None, "loser", "other"])
async def test_a_cancelled_job_reports_the_message_of_a_cancelled_receive(
    live: Scheduler, monkeypatch: pytest.MonkeyPatch, receives: str | None, stays: bool
) -> None:
    if not stays:
        monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(0.01, 0.01, 0.0))

    @live.task()
    async def racing(ctx: Context) -> None:
        await cancel_receive(ctx, "loser", "receive")
        await ctx.run("work", int)
        if receives:
            await ctx.receive(receives, int, timeout="1h")
        await ctx.receive("end", topic="end", timeout="1h")

    handle = await racing.submit()
    await handle.send(1)
    await handle.send(2)
    async with Worker(live):
        await until_receiving(handle, "end")
        async with asyncio.timeout(20):
            while not stays and (await handle.job()).status == "running":
                pass
        await live.client.jobs.cancel(handle.id)
        await handle.wait()
    assert await statuses(handle) == ["received" if receives else "undelivered", "undelivered"]


@pytest.mark.parametrize("fails_after", [None, 0, 1, 2])
@pytest.mark.parametrize("topics", ["aba", "baa", "aab"])
async def test_a_cancelled_receive_does_not_change_the_order_of_topics(
    live: Scheduler, topics: str, fails_after: int | None
) -> None:
    @live.task(max_retries=0)
    async def racing(ctx: Context) -> list[Any]:
        await cancel_receive(ctx, "loser", "receive", "b")
        got = list[Any]()
        for number in range(4):
            message = await ctx.receive(number, int, topic=["a", "b"], timeout=0)
            got.append(message and message.payload)
            if number == fails_after and ctx.attempt == 1:
                raise NonRetryable("deploy")
        return got

    handle = await racing.submit()
    for number, topic in enumerate(topics):
        await handle.send(number, topic=topic)
    async with Worker(live):
        if fails_after is not None:
            await handle.wait()
            await live.client.jobs.retry(handle.id)
        assert await handle.result(30) == [0, 1, 2, None]
    assert await statuses(handle) == ["received"] * 3


async def test_text_in_a_message_is_never_a_secret(live: Scheduler) -> None:
    @live.task()
    async def echo(text: str) -> str:
        return text

    @live.task()
    async def relay(ctx: Context) -> str:
        message = await ctx.receive("in", str, timeout="1h")
        return await ctx.call("out", echo, message and message.payload)

    async with Worker(live):
        handle = await live.messages.submit_or_send(relay.job(key="r"), "secret://stripe")
        assert await handle.result(30) == "secret://stripe"


def family(scheduler: Scheduler) -> Any:
    @scheduler.task()
    async def child(ctx: Context) -> list[Any]:
        view = await scheduler.client.jobs.get(ctx.job_id)
        return [view.metadata or None, view.keys or None]

    @scheduler.task()
    async def parent(ctx: Context) -> list[Any]:
        usual = await ctx.call("usual", child, metadata={"order": "own"})
        with ctx.inheriting(keys=True, metadata=False):
            return [usual, await ctx.call("keyed", child)]

    return parent.with_options(metadata={"order": "7", "user": "ann"}, keys={"customer": "c"})


INHERITED = [[{"order": "own", "user": "ann"}, None], [None, {"customer": "c"}]]


async def test_children_inherit_metadata_and_on_request_keys(live: Scheduler) -> None:
    parent = family(live)
    async with Worker(live):
        assert await (await parent.submit()).result(30) == INHERITED


async def test_the_command_line(live: Scheduler, capsys: pytest.CaptureFixture[str]) -> None:
    async def quorate(*words: str, code: int = 0) -> str:
        nodes = ("--nodes", live.client.transport.nodes[0])
        assert await asyncio.to_thread(run, ["messages", *words, *nodes]) == code
        printed = capsys.readouterr()
        return printed.out + printed.err

    by_key = (account.name, "--unique-key", "ann")
    assert "No live job" in await quorate("send", *by_key, code=1)
    assert "--unique-key" in await quorate("send", account.name, code=2)
    first = ("--submit", '{"balance": 10}', "--payload", '{"cents": 1}', "--json")
    sent = json.loads(await quorate("send", *by_key, *first))
    assert "unread" in await quorate("list", sent["job_id"], "--unread")
    async with Worker(live):
        reply = await quorate("request", *by_key, "--payload", '{"cents": 2}')
        assert reply == '{"cents":13,"$quorate_type":"Deposit"}\n'
        assert await quorate("state", *by_key, "--name", "balance", "--json") == "13\n"
        assert "balance" in await quorate("state", sent["job_id"])
        assert "has not published" in await quorate("state", *by_key, "--name", "x", code=1)
    await quorate("send", sent["job_id"], "--topic", "other")
    await live.client.jobs.cancel(sent["job_id"], clean_up=False)
    assert "other" in await quorate("undelivered")


# -- the test kit ----------------------------------------------------------------------------------


@pytest.mark.parametrize("runner", [run_task, survives_interruptions])
async def test_a_stub_has_a_mailbox(runner: Callable[..., Any]) -> None:
    stub = ContextStub()
    ids = [stub.mailbox.send(each) for each in (Deposit(2), "nonsense", Deposit(-1), Deposit(3))]
    stub.mailbox.send("other", topic="other")
    assert await runner(account, context=stub) == 5
    assert stub.mailbox.replies == {ids[0]: as_stored(2), ids[3]: as_stored(5)}
    assert [*stub.mailbox.rejections] == ids[1:3]
    assert (stub.mailbox.state, stub.mailbox.unread) == ({"balance": 5}, ["other"])


async def test_a_stub_keeps_the_order_of_topics_after_a_cancelled_receive() -> None:
    @Scheduler(name="shop").task()
    async def racing(ctx: Context) -> list[Any]:
        await cancel_receive(ctx, "loser", "receive", "b")
        got = [await ctx.receive(number, topic=["a", "b"], timeout=0) for number in range(4)]
        return [each and each.payload for each in got]

    stub = ContextStub()
    for number, topic in enumerate("aba"):
        stub.mailbox.send(number, topic=topic)
    assert await run_task(racing, context=stub) == [0, 1, 2, None]


async def test_eager_delivers_messages() -> None:
    scheduler = Scheduler(name="shop")
    parent, own = family(scheduler), scheduler.task(name="account")(account.function)
    with eager(scheduler):
        job = own.job(turns=2, key="ann")
        for total in range(1, 6):
            reply = await scheduler.messages.request(job, Deposit(1), returns=Deposit)
            assert reply == Deposit(total)
        handle = await scheduler.messages.submit_or_send(job, Deposit(2))
        assert await handle.state("balance") == 7
        with pytest.raises(QuorateError, match="has not replied"):
            await handle.request("lost", topic="other")
        await handle.send(Deposit(0))
        assert await handle.result() == 7
        assert await (await parent.submit()).result() == INHERITED


def test_the_blocking_client_under_eager() -> None:
    with eager(app):
        handle = app.messages_sync.submit_or_send(in_thread.job(key="k"), 1)
        assert (handle.request(2), handle.state("count")) == (-2, 2)
        handle.send(0)
        assert handle.result() == [1, 2]


async def test_the_examples_of_the_manual() -> None:
    page = (Path(__file__).parents[3] / "docs/use/mailboxes.md").read_text(encoding="utf-8")
    files = dict(re.findall(r"```python\n# (\w+)\.py\n(.*?)```", page, re.DOTALL))
    module = sys.modules["accounts"] = ModuleType("accounts")
    try:
        for name in ("accounts", "test_accounts"):
            exec(compile(files[name], name, "exec", dont_inherit=True), vars(module))
        await module.test_a_deposit_is_answered()
        with eager(module.app):
            assert [await module.deposit(user, 5) for user in ("ann", "bob", "ann")] == [5, 5, 10]
    finally:
        del sys.modules["accounts"]
