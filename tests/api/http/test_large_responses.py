"""Tests that a node with a memory limit holds only a few large responses at a time."""

import asyncio

import pytest
from aiohttp.http_writer import StreamWriter
from api_fakes import Api

from cluster.api.http.large_responses import HOLD_SECONDS_MAX, MEMORY_DIVISOR, LargeResponses
from cluster.machine.stored.durable.commands import AdvanceFunctions, Save
from cluster.machine.stored.durable.rows import COMPLETED, Record

SIZE, CLIENTS = 100_000, 5
TEXT = "x" * SIZE


@pytest.fixture
def sending(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Slows down large responses. For each, the list has how many were then being sent."""
    counts, writers, write_eof = list[int](), set[StreamWriter](), StreamWriter.write_eof

    async def slowly(writer: StreamWriter, chunk: bytes = b"") -> None:
        if len(chunk) >= SIZE:
            writers.add(writer)
            counts.append(len(writers))
            await asyncio.sleep(0.1)
            writers.remove(writer)
        await write_eof(writer, chunk)

    monkeypatch.setattr(StreamWriter, "write_eof", slowly)
    return counts


def allow_two_responses(api: Api) -> None:
    api.node.parts.vitals.memory.limit = round(2.5 * SIZE) * MEMORY_DIVISOR


@pytest.mark.parametrize("has_limit", [False, True])
async def test_functions_that_resume_together_read_their_steps_in_turn(
    api: Api, sending: list[int], has_limit: bool
) -> None:
    job_id = int(await api.submit())
    await (await api.worker()).take()
    save = Save(job_id, 1, 1, Record(b'"load"', COMPLETED, f'"{TEXT}"'.encode()))
    await api.node.parts.proposer.propose(AdvanceFunctions(0, [save]))
    if has_limit:
        allow_two_responses(api)
    pages = await asyncio.gather(*(api.get(f"/v1/jobs/{job_id}/steps") for _ in range(CLIENTS)))
    assert all(TEXT in page["items"][0].values() for page in pages)
    assert max(sending) == (2 if has_limit else CLIENTS)


async def test_workers_that_poll_together_get_large_jobs_in_turn(
    api: Api, sending: list[int]
) -> None:
    await api("POST", "/v1/jobs/batch", [{"name": "t", "payload": TEXT}] * CLIENTS)
    spec = {"slots": 1, "queues": ["default"], "tasks": ["t"], "speaks": []}
    ids = [(await api("POST", "/v1/workers", spec)).json["worker_id"] for _ in range(CLIENTS)]
    allow_two_responses(api)
    await asyncio.gather(
        *(api("POST", f"/v1/workers/{each}/poll", {"max": 1, "wait": 1}) for each in ids)
    )
    assert (len(sending), max(sending)) == (CLIENTS, 2)


async def test_a_client_that_does_not_read_delays_the_others_only_for_a_while() -> None:
    responses, is_closed = LargeResponses(), asyncio.Event()

    async def stall() -> None:
        await responses.admit(SIZE, SIZE)
        await is_closed.wait()

    stalled = asyncio.create_task(stall())
    await asyncio.sleep(0)
    second = asyncio.create_task(stall())
    third = asyncio.create_task(responses.admit(SIZE, SIZE))
    await asyncio.sleep(1.5 * HOLD_SECONDS_MAX)
    assert not third.done()
    await asyncio.sleep(HOLD_SECONDS_MAX)
    assert third.done()
    is_closed.set()
    await asyncio.gather(stalled, second)
