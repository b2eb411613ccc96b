"""Tests that steps are saved over the worker's WebSocket if possible, and otherwise over HTTP."""

import asyncio
import json

import msgspec
import pytest
from step_link_cluster import Stream

from quorate.wire.frames.from_node import Begun, Saved
from quorate.wire.moves import AnyMove, CompletedMove, SleepMove, SleptMove
from quorate.worker import durable_step_frames


def said(
    name: str, kind: type[CompletedMove | SleepMove | SleptMove] = CompletedMove, size: int = 1
) -> AnyMove:
    return kind(json.dumps(name).encode(), msgspec.Raw(b"1" * size))


async def test_steps_share_a_frame_and_a_function_has_one_frame_in_flight() -> None:
    cluster = Stream()
    one, other = (cluster.link.store_of((number, 1)) for number in (1, 2))
    answers = [one.send_move(said("a")), one.send_move(said("b")), other.send_move(said("c"))]
    assert cluster.frames() == [[(1, 1, "a"), (1, 2, "b"), (2, 1, "c")]]
    answers += [
        one.send_move(said("d")),
        other.send_move(said("e", SleepMove)),
        other.send_move(said("f")),
    ]
    assert cluster.frames() == []
    assert cluster.outbox.has_unacknowledged
    cluster.outbox.take(Saved(1, [1, 2, 1]))
    assert cluster.frames() == [[(1, 3, "d")]]  # a sleep and later moves use a request
    cluster.outbox.take(Saved(2, [3]))
    assert [answer.number for answer in await asyncio.gather(*answers)] == [1, 2, 1, 3, 0, 0]
    assert cluster.heard == [[("2", 2, "e"), ("2", 3, "f")]]
    assert not cluster.outbox.has_unacknowledged


async def test_unsaved_steps_are_resent_by_request_with_the_same_number() -> None:
    cluster = Stream()
    one, other = (cluster.link.store_of((number, 1)) for number in (1, 2))
    answers = [one.send_move(said("a")), other.send_move(said("b")), other.send_move(said("c"))]
    cluster.frames()
    cluster.outbox.take(Saved(1, [1, 1, 0]))
    answers.append(other.send_move(said("d")))
    assert cluster.frames() == []  # "d" waits until "c" is saved
    await answers[2]
    assert cluster.heard == [[("2", 2, "c")]]
    assert cluster.frames() == [[(2, 3, "d")]]
    cluster.outbox.close()  # it is unknown whether the frame has arrived
    answers.append(one.send_move(said("e")))
    await asyncio.gather(*answers)
    assert sorted(cluster.heard[1:]) == [[("1", 2, "e")], [("2", 3, "d")]]


async def test_frames_have_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(durable_step_frames, "FRAME_BYTES_MAX", 100)
    monkeypatch.setattr(durable_step_frames, "RESULT_BYTES_MAX", 90)
    cluster = Stream()
    sizes = (60, 60, 60, 91)
    stores = [cluster.link.store_of((number, 1)) for number in range(4)]
    answers = [
        store.send_move(said("a", size=size)) for store, size in zip(stores, sizes, strict=True)
    ]
    assert cluster.frames() == [[(0, 1, "a"), (1, 1, "a")], [(2, 1, "a")]]
    await answers[3]
    assert cluster.heard == [[("3", 1, "a")]]


async def test_the_first_read_uses_a_frame_and_falls_back_to_a_request() -> None:
    cluster = Stream()
    stores = [cluster.link.store_of((number, 1)) for number in range(3)]

    async def begin(*, answers: Begun | None) -> list[bool]:
        """Returns for each store whether the node reported its job's creation time."""
        begins = asyncio.gather(*(store.read(0) for store in stores))
        await asyncio.sleep(0)
        (frame,) = cluster.outbox.frames(lambda: 1)
        assert msgspec.msgpack.decode(frame) == ["begin", 1, [[0, 1], [1, 1], [2, 1]]]
        assert cluster.outbox.has_unacknowledged
        if answers is None:
            cluster.outbox.close()
        else:
            cluster.outbox.take(answers)
        return [answer.created_at is not None for answer in await begins]

    assert await begin(answers=Begun(1, [5, 0, 7], [False] * 3)) == [True, False, True]
    assert await begin(answers=None) == [False] * 3
    assert (await stores[0].read(0)).created_at is None
    assert not cluster.outbox.has_unacknowledged


async def test_a_frame_does_not_overtake_a_request_of_the_same_function() -> None:
    """The node would take the request's moves for repetitions, and confirm them unsaved."""
    cluster = Stream()
    store = cluster.link.store_of((1, 1))
    answers = [store.send_move(said("a", SleptMove))]
    assert cluster.frames() == []
    answers.append(store.send_move(said("b")))
    await asyncio.sleep(0)  # A request takes both.
    assert store.is_busy
    store.send_move(said("c"))
    assert cluster.frames() == []
    await asyncio.gather(*answers)
    assert cluster.frames() == [[(1, 3, "c")]]
