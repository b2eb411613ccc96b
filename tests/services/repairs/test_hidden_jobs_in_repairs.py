"""A bulk repair answers for another tenant's job as for a job that never existed."""

import json

import pytest

from quorate import Client, QuorateError
from quorate.testing import local_node

NEVER = "999999"


@pytest.mark.parametrize("path", ["/v1/jobs/retry", "/v1/dlq/replay"])
@pytest.mark.parametrize("dry_run", [True, False])
async def test_the_answers_are_equal(path: str, dry_run: bool) -> None:
    async with local_node() as url, Client(url) as anyone:
        async with Client(url, key=(await anyone.access.init()).key) as admin:
            keys = [(await admin.access.create(t, "admin", tenant=t)).key for t in ("red", "blue")]
        async with Client(url, key=keys[0]) as red, Client(url, key=keys[1]) as blue:
            pending, cancelled = await blue.submit("t"), await blue.submit("t")
            await cancelled.cancel()
            dead = await blue.submit("t", queue_timeout=0.01)
            with pytest.raises(QuorateError):
                await dead.result(30)

            async def answer(client: Client, job_id: str) -> str:
                body = {"ids": [job_id], "dry_run": dry_run}
                found = await client.transport.json("POST", path, body)
                assert found["preview"]["refused"] == 1
                items = json.dumps(found.pop("items")).replace(job_id, "ID")
                return f"{items} {found}"

            for job in (pending, cancelled, dead):
                assert await answer(red, job.id) == await answer(red, NEVER)
            if not dry_run:
                assert "not_retryable" in await answer(blue, cancelled.id)
