"""Tests that the client logs a warning when no worker can take a submitted job."""

import json
from types import SimpleNamespace

import pytest

from quorate.clients.submission_batching import post_batch
from quorate.clients.transport import Response


async def test_a_warning_of_the_node_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def request(*_: object, **__: object) -> Response:
        job_id = next(ids)
        body = {"ids": [job_id], "errors": [], "warnings": [f"job {job_id}: it needs 7 ovens"]}
        return Response(201, {}, json.dumps(body).encode())

    ids, transport = iter("12"), SimpleNamespace(_omits_contracts_until=0.0, request=request)
    for expected in "12":
        assert (await post_batch(transport, [b"{}"]))[0] == [expected]  # type: ignore[arg-type]
    assert caplog.messages == [
        "job 1 was accepted, but waits because no worker can take it: it needs 7 ovens"
    ]
