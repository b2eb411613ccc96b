"""Tests `app.lock` against a real node."""

from __future__ import annotations

import asyncio
import time

import pytest

from quorate import Conflict, LockLost, Scheduler, SyncClient
from quorate.testing import local_node


@pytest.mark.usefixtures("no_pauses")
async def test_one_block_at_a_time() -> None:
    async with local_node() as url:
        app = Scheduler(url, retry_seconds=10)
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


@pytest.mark.usefixtures("no_pauses")
async def test_plain_functions_have_locks_too() -> None:
    async with local_node() as url:
        app = Scheduler(url, retry_seconds=10)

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
