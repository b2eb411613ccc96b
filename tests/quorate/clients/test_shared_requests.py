"""Tests that when jobs share a request, an error in one job does not fail the others."""

import asyncio
from typing import Any

import msgspec
import pytest

from quorate import BatchRefused, Client, Handle, PayloadTooLarge, Unavailable, ValidationError
from quorate.clients import submission_batching
from quorate.clients.job_request_builder import job_request
from quorate.clients.transport import Response
from quorate.testing import local_node

TEXT = "y" * 1000


async def test_jobs_that_fit_alone_are_taken_however_many_come_at_once() -> None:
    limits = {"request_max_bytes": 300_000, "payload_max_bytes": 200_000}
    async with local_node(None, **limits) as url, Client(url, retry_seconds=5) as client:
        handles = await asyncio.gather(*(client.submit("x", TEXT) for _ in range(400)))
        assert len({handle.id for handle in handles}) == 400
        assert 100_000 < client.transport.part_bytes_max < 300_000
        jobs = [job_request("x", TEXT, {})] * 400
        large = job_request("x", "y" * 400_000, {})
        many = await client.submit_many(jobs)
        assert len({handle.id for handle in many}) == 400
        with pytest.raises(PayloadTooLarge):
            await client.submit("x", "y" * 400_000)
        with pytest.raises(BatchRefused) as refused:
            await client.submit_many([*jobs[:3], large, *jobs[:3]])
        assert [*refused.value.errors] == [3]
        assert (await client.queues.get("default")).ready == 806


@pytest.mark.parametrize("text", [b'{"a":', b"", b"\xff", b"[" * 950 + b"]" * 950])
async def test_invalid_json_fails_only_its_own_job(text: bytes) -> None:
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        payloads = [*range(6), msgspec.Raw(text), *range(6, 9)]
        submitted = (client.submit("x", payload) for payload in payloads)
        results = await asyncio.gather(*submitted, return_exceptions=True)
        assert isinstance(results.pop(6), ValidationError)
        handles = [each for each in results if isinstance(each, Handle)]
        assert [(await each.job()).payload for each in handles] == [*range(9)]
        assert (await client.queues.get("default")).ready == 9


async def test_an_unknown_dependency_fails_only_its_own_job() -> None:
    """The node refuses such a request as a whole, so the client must single out the bad jobs."""
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        options = ({}, {"depends_on": "98"}, {}, {"depends_on": ["99"]}, {})
        submitted = (client.submit("x", n, **each) for n, each in enumerate(options))  # type: ignore[arg-type]
        results = await asyncio.gather(*submitted, return_exceptions=True)
        assert [isinstance(each, Handle) for each in results] == [True, False] * 2 + [True]
        assert str(results[3]) == "/depends_on/0: no job has the id 99"
        with pytest.raises(BatchRefused, match="job 1: /depends_on/0: no job") as refused:
            await client.submit_many([job_request("x", 1, each) for each in options])
        assert [*refused.value.errors] == [1, 3]
        assert (await client.queues.get("default")).ready == 6


async def test_a_partly_accepted_submit_many_reports_the_accepted_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(submission_batching, "BATCH_JOBS_MAX", 2)
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        ask, asked = client.transport.request, list[bytes]()

        async def request(method: str, path: str, body: bytes, **more: Any) -> Response:
            asked.append(body)
            if len(asked) != 2:
                return await ask(method, path, body, **more)
            raise Unavailable("gone")

        monkeypatch.setattr(client.transport, "request", request)
        jobs = [job_request("x", n, {}) for n in range(7)]
        with pytest.raises(BatchRefused) as refused:
            await client.submit_many(jobs)
        assert [job_id is None for job_id in refused.value.ids] == [False] * 2 + [True] * 5
        assert [*refused.value.errors] == [*range(2, 7)]
        assert (await client.queues.get("default")).ready == 2


@pytest.mark.parametrize(
    "text", [b'{"a":', b"", b"\xff", b'"\\ud800"', b"[" * 950 + b"]" * 950, b"[" * 3_000]
)
async def test_invalid_json_in_a_batch_is_reported_by_its_index(text: bytes) -> None:
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        jobs = [job_request("x", n, {}) for n in range(5)]
        bad = job_request("x", msgspec.Raw(text), {})
        with pytest.raises(BatchRefused, match="2 of 7 jobs were refused; job 3: ") as refused:
            await client.submit_many([*jobs[:3], bad, *jobs[3:], bad])
        ids = refused.value.ids
        assert [place for place, job_id in enumerate(ids) if job_id is None] == [3, 6]
        assert [*refused.value.errors] == [3, 6]
        found = [await client.jobs.get(job_id) for job_id in ids if job_id is not None]
        assert [job.payload for job in found] == [*range(5)]


@pytest.mark.parametrize(
    "text",
    [b'1},{"name":"other"', b'1,"queue":"other"', b"1,2", b'{"n":1}},{"name":"other","tags":["a"]'],
)
async def test_a_raw_payload_cannot_inject_fields_or_jobs(text: bytes) -> None:
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        for payload in (msgspec.Raw(text), {"order": msgspec.Raw(b'1},"queue":"o","tags":["a"]')}):
            with pytest.raises(ValidationError, match="job 0: the payload is more than one JSON"):
                await client.submit("x", payload)
            with pytest.raises(ValidationError, match="job 1: the payload is more than one JSON"):
                await client.submit_many([job_request("x", n, {}) for n in (1, payload, 3)])
        assert (await client.jobs.list()).items == []


async def test_an_error_pointer_is_relative_to_the_job() -> None:
    async with local_node() as url, Client(url, retry_seconds=5) as client:
        tags = [["a"], [1], ["b"]]
        submitted = (client.submit("x", tags=each) for each in tags)  # type: ignore[arg-type]
        _, error, _ = await asyncio.gather(*submitted, return_exceptions=True)
        assert isinstance(error, ValidationError)
        assert error.pointer == "/tags/0"


async def test_what_may_have_been_accepted_is_not_submitted_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    error, bodies = ValidationError("unreadable"), list[bytes]()
    error.is_repeated = True

    async def request(method: str, path: str, body: bytes, **said: object) -> None:
        bodies.append(body)
        raise error

    async with Client("http://127.0.0.1:1", follow_members=False) as client:
        monkeypatch.setattr(client.transport, "request", request)
        submitted = (client.submit("x", n) for n in range(4))
        assert await asyncio.gather(*submitted, return_exceptions=True) == [error] * 4
    assert len(bodies) == 1
