"""Tests that a worker that lost contact confirms that it holds a job before it starts a step."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from attempts import Attempts
from step_link_cluster import Stream

from quorate import Context
from quorate.application.durable.step_store_interface import confirm_ownership
from quorate.executors.durable_step_relay import PipeStepStore, ProcessStepRelay
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.durable import MoveAnswer
from quorate.wire.moves import AnyMove


def now() -> float:
    return asyncio.get_running_loop().time()


async def test_a_frame_after_a_long_silence_does_not_confirm_the_hold() -> None:
    cluster = Stream()
    hold = cluster.outbox.hold
    assert cluster.link.store_of((1, 1)).is_held()  # no time to live is known yet
    hold.confirmed(now(), ttl_seconds=100)
    store = cluster.link.store_of((1, 1))
    hold.note_frame(now() + 49)
    assert store.is_held()
    hold.note_frame(now() + 110)
    later = cluster.link.store_of((2, 1))  # its job may have been sent before the silence
    assert not store.is_held() and not later.is_held()
    hold.confirmed(now(), ttl_seconds=100)
    assert store.is_held() and later.is_held()


async def test_the_cluster_is_asked_for_each_job_while_there_is_no_link() -> None:
    cluster = Stream()
    cluster.outbox.hold.confirmed(now(), ttl_seconds=100)
    store = cluster.link.store_of((1, 1))
    cluster.outbox.close()
    assert not store.is_held()
    assert not store.is_held(now() - 51)  # that answer took too long to arrive
    assert store.is_held(now())
    assert not store.is_held()


@pytest.mark.parametrize("code", ["", "stale_attempt"])
async def test_no_step_begins_that_another_attempt_may_have_done(code: str) -> None:
    asked: list[AnyMove] = []

    class Doubtful(MemoryStepStore):
        """A store that is unsure whether its worker still holds the job."""

        def is_held(self, asked_at: float | None = None) -> bool:
            return asked_at is not None

        async def send_move(self, said: AnyMove) -> MoveAnswer:
            if said.kind != "close":
                return await super().send_move(said)
            asked.append(said)
            if code:
                job.runner.drop([(1, 1)])
            return MoveAnswer(code)

    done: list[str] = []

    async def function(ctx: Context) -> None:
        await ctx.run("paid", done.append, "paid")

    job = Attempts(function, Doubtful())
    assert await job.attempt() == (None if code else ("done", None))
    assert done == ([] if code else ["paid"])
    assert len(asked) == 1


async def test_a_process_asks_its_worker_which_asks_the_cluster_only_in_doubt() -> None:
    cluster = Stream()
    cluster.outbox.hold.confirmed(now(), ttl_seconds=100)
    store = cluster.link.store_of((1, 1))
    context: Any = SimpleNamespace(key=(1, 1), step_store=lambda: store, sending=None)
    context._while_paused = lambda work: work
    process: Any = SimpleNamespace()
    pipe = PipeStepStore(context, ProcessStepRelay(context, process).ask)
    process.send = pipe.handle
    assert not pipe.is_held()
    assert await confirm_ownership(pipe, pipe.send_move) == MoveAnswer()
    assert pipe.is_held() and not cluster.heard
    cluster.outbox.close()
    assert not pipe.is_held(now() - 1)
    assert await confirm_ownership(pipe, pipe.send_move) == MoveAnswer()
    assert cluster.heard == [[("1", 1, None)]]
