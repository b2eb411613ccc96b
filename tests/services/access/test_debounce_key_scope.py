"""Tests that a debounced key covers one queue of a tenant, whoever has sent it."""

import pytest
from tenants_rig import Tenants


@pytest.mark.parametrize(("first", "second"), [("cluster", "red"), ("red", "cluster")])
async def test_the_key_covers_one_queue(tenants: Tenants, first: str, second: str) -> None:
    async def submit(who: str, queue: str) -> str:
        prefix = "red." if who == "cluster" else ""
        job = {"name": "t", "queue": prefix + queue, "unique_key": "k", "on_conflict": "after"}
        return str((await tenants(who, "POST", "/v1/jobs", job)).json["id"])

    job_id = await submit(first, "a")
    assert await submit(second, "a") == job_id
    assert await submit("cluster", "b") != job_id
