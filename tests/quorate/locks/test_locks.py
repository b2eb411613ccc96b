"""Tests `app.lock` against a real node."""

import asyncio
import time
from collections.abc import Iterator
from contextvars import Context

import pytest

from quorate import Conflict, LockLost, QuorateError, Scheduler, SyncClient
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


async def test_a_task_that_the_holder_starts_does_not_share_the_lock() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        lock = app.lock("db", wait=0)
        async with lock:
            with pytest.raises(Conflict):
                await asyncio.create_task(lock.__aenter__())
        assert await app.client.locks.list() == []
        await app.close()
