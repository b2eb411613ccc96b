"""Tests `app.lock` against a real node."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import nullcontext
from contextvars import Context

import pytest

from quorate import Conflict, LockLost, QuorateError, Scheduler, SyncClient
from quorate.clients import strict_mode
from quorate.clients.resources.locks import Lock
from quorate.testing import local_node


@pytest.mark.usefixtures("no_pauses")
async def test_one_block_at_a_time() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        inside, fences = 0, list[int]()

        async def work() -> None:
            nonlocal inside
            async with app.lock("db") as lock:
                inside += 1
                assert inside == 1
                fences.append(lock.fence)
                await asyncio.sleep(0)
                inside -= 1

        await asyncio.gather(*(work() for _ in range(5)))
        assert fences == sorted(set(fences))
        async with app.lock("db", ttl=0.3) as first:
            with pytest.raises(Conflict, match="has it until"):
                async with app.lock("db", wait=0.01):
                    raise AssertionError
            (listed,) = await app.client.locks.list()
            assert (listed.name, listed.fence) == ("db", first.fence)
            with pytest.raises(LockLost):  # an operator takes it away
                async with app.lock("tape", ttl=0.3):
                    owner = (await app.client.locks.get("tape")).owner
                    await app.client.locks.release("tape", owner)
                    await asyncio.sleep(60)
        assert await app.client.locks.list() == []
        await app.close()


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_plain_functions_have_locks_too() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)

        def work() -> int:
            with app.lock("db") as lock:
                with pytest.raises(Conflict, match="has it until"), app.lock("db", wait=0.01):
                    raise AssertionError
                with pytest.raises(LockLost), app.lock("tape", ttl=0.3) as tape:
                    client = SyncClient(url)
                    client.locks.release("tape", client.locks.get("tape").owner)
                    client.close()
                    while not tape.is_lost:
                        time.sleep(0.01)
                return lock.fence

        assert await asyncio.to_thread(work) > 0
        assert await app.client.locks.list() == []
        await app.close()


@pytest.mark.real
@pytest.mark.parametrize("first_to_end", [0, 1])
async def test_a_block_keeps_its_lease_across_contexts(first_to_end: int) -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        lock = app.lock("db")

        def dependency() -> Iterator[Lock]:
            with lock as held:
                yield held

        blocks = dependency(), dependency()
        stale = await asyncio.to_thread(blocks[0].__next__)
        first = await app.client.locks.get("db")
        await app.client.locks.release("db", first.owner)
        successor = await asyncio.to_thread(blocks[1].__next__)
        with pytest.raises(QuorateError, match="with lock as held"):
            _ = lock.fence
        await asyncio.to_thread(blocks[first_to_end].close)
        assert first.fence == stale.fence < successor.fence
        assert len(await app.client.locks.list()) == 1 - first_to_end
        await asyncio.to_thread(blocks[1 - first_to_end].close)
        assert await app.client.locks.list() == []
        await app.close()


@pytest.mark.real
async def test_an_exit_of_an_unknown_block_releases_nothing_until_all_have_ended() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        lock = app.lock("db", ttl=600, wait=0)
        await app.client.locks.resize("db", 2)
        for _ in range(2):
            await asyncio.to_thread(lock.__enter__)
        Context().run(lock.__exit__, None, None, None)
        with pytest.raises(Conflict):
            await app.client.locks.acquire("db", "third")
        Context().run(lock.__exit__, None, None, None)
        for owner in "ab":
            await app.client.locks.acquire("db", owner, wait=20)
        await app.close()


async def test_the_holder_can_reenter_under_a_timeout() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        lock = app.lock("db", wait=0)
        async with lock as outer, asyncio.timeout(30), lock as inner, outer:
            assert (first := outer.fence) == inner.fence
        async with outer:
            assert outer.fence > first
        await app.close()


@pytest.mark.parametrize("strict", [False, True])
async def test_a_task_that_the_holder_starts_shares_the_lock_unless_strict(
    strict: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(strict_mode, "_warned", set())
    async with local_node() as url:
        app = Scheduler(url, strict=strict)
        lock = app.lock("db", wait=0)

        async def enter() -> int:
            async with lock, lock:
                await asyncio.sleep(1)
                return Context().run(lambda: lock.fence)

        async with lock as held:
            with pytest.raises(Conflict) if strict else nullcontext():
                assert await asyncio.gather(enter(), enter()) == [held.fence] * 2
            with pytest.raises(Conflict):  # The holder has not started this task.
                await asyncio.create_task(enter(), context=Context())
        assert await app.client.locks.list() == []
        await app.close()
    assert caplog.text.count("shares that block's lock") == (not strict)


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_shared_lock_is_held_until_its_last_block_ends(is_lost: bool) -> None:
    async with local_node() as url:
        app = Scheduler(url, name=None)  # the old SHARED_LOCK_OBJECTS
        lock = app.lock("db", ttl=3, wait=0)

        async def outlive() -> None:
            async with lock:
                await asyncio.sleep(20)

        async with lock:
            child = asyncio.create_task(outlive())
            await asyncio.sleep(1)
        await asyncio.sleep(10)
        with pytest.raises(Conflict):
            await lock.__aenter__()
        if is_lost:
            await app.client.locks.release("db", (await app.client.locks.get("db")).owner)
        with pytest.raises(LockLost) if is_lost else nullcontext():
            await child
        assert await app.client.locks.list() == []
        await app.close()


async def test_a_holder_that_awaits_a_sharing_task_learns_of_the_loss() -> None:
    async with local_node() as url:
        app = Scheduler(url, name=None)  # the old SHARED_LOCK_OBJECTS
        lock = app.lock("db", ttl=3, wait=0)

        async def lose() -> None:
            async with lock:
                await app.client.locks.release("db", (await app.client.locks.get("db")).owner)
                await asyncio.sleep(60)

        with pytest.raises(LockLost):
            async with lock:
                await asyncio.gather(lose())
        await app.close()


@pytest.mark.real
async def test_a_thread_with_the_holders_context_can_be_the_last_to_leave() -> None:
    async with local_node() as url:
        app = Scheduler(url, name=None, retry_seconds=10)  # the old SHARED_LOCK_OBJECTS
        lock = app.lock("db", wait=0)
        async with lock as held:
            shared = await asyncio.to_thread(lock.__enter__)
        assert (await app.client.locks.get("db")).fence == shared.fence == held.fence
        await asyncio.to_thread(shared.__exit__, None, None, None)
        assert await app.client.locks.list() == []
        await app.close()
