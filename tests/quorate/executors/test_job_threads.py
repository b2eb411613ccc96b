"""Tests that `ThreadPool` uses one thread per concurrent function and reuses its threads."""

import asyncio
import threading

import pytest

from quorate.utils.minimal_thread_pool import JobThread, ThreadPool

pytestmark = pytest.mark.real


async def test_there_are_as_many_threads_as_functions_at_a_time() -> None:
    threads, seen = ThreadPool(), set[int]()

    async def one_after_the_other() -> None:
        for _ in range(2_000):
            seen.add(await threads.run(threading.get_ident))

    await asyncio.gather(*(one_after_the_other() for _ in range(3)))
    assert 1 <= len(seen) <= 3
    threads.close()


async def test_no_function_waits_for_another_one() -> None:
    threads, all_run = ThreadPool(), threading.Barrier(50)
    for _ in range(20):  # First the threads are new, later they are idle or about to become idle.
        await asyncio.gather(*(threads.run(lambda: all_run.wait(60)) for _ in range(50)))
    threads.close()


async def test_whatever_a_function_raises_is_its_outcome_and_costs_no_thread() -> None:
    threads = ThreadPool()

    def leaves() -> None:
        raise OSError(threading.get_ident())

    with pytest.raises(OSError) as told:
        await threads.run(leaves)
    assert await threads.run(threading.get_ident) == told.value.args[0]
    threads.close()


async def test_a_function_whose_end_nobody_awaits_does_no_harm() -> None:
    others = {*threading.enumerate()}  # Earlier tests may have left threads that never end.
    threads, may_end = ThreadPool(), threading.Event()
    given_up = threads.run(may_end.wait)
    given_up.cancel()
    threads.close()
    (thread,) = [each for each in {*threading.enumerate()} - others if isinstance(each, JobThread)]
    may_end.set()
    thread.join(60)
    assert not thread.is_alive()
