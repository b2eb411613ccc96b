"""Tests that a debounce does not change which of a tenant's queues a unique key covers."""

from __future__ import annotations

import pytest
from tenants_rig import Tenants


@pytest.mark.parametrize(("first", "second"), [("cluster", "red"), ("red", "cluster")])
async def test_the_first_submitter_sets_the_scope(
    tenants: Tenants, first: str, second: str
) -> None:
    async def submit(who: str, queue: str) -> str:
        prefix = "red." if who == "cluster" else ""
        job = {"name": "t", "queue": prefix + queue, "unique_key": "k", "on_conflict": "after"}
        return str((await tenants(who, "POST", "/v1/jobs", job)).json["id"])

    job_id = await submit(first, "a")
    assert await submit(second, "a") == job_id
    assert (await submit("cluster", "b") == job_id) == (first == "cluster")


async def test_the_scope_outlasts_the_api_key_of_a_later_sender(tenants: Tenants) -> None:
    job = {"name": "t", "queue": "red.a", "unique_key": "k", "on_conflict": "after"}
    key = (await tenants("cluster", "POST", "/v1/keys", {"name": "ci", "role": "admin"})).json
    tenants.keys["ci"] = {"Authorization": f"Bearer {key['key']}"}
    job_id = (await tenants("cluster", "POST", "/v1/jobs", job)).json["id"]
    assert (await tenants("ci", "POST", "/v1/jobs", job)).json["id"] == job_id
    assert (await tenants("cluster", "DELETE", f"/v1/keys/{key['id']}")).status < 300
    elsewhere = await tenants("cluster", "POST", "/v1/jobs", job | {"queue": "red.b"})
    assert elsewhere.json["id"] == job_id
