"""The result cache over HTTP: tenants, encryption, and results that the history has lost."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from api_fakes import Api, serving
from tenants_rig import Tenants

from cluster.machine import snapshot

JOB = {"name": "t", "unique_key": "guessable", "on_conflict": "cache"}


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as served:
        yield served


async def test_each_tenant_has_its_own_cache_and_encryption_hides_the_key(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    first, second = [await tenants("red", "POST", "/v1/jobs", JOB) for _ in range(2)]
    assert (first.status, second.status) == (201, 200)
    assert b"guessable" not in b"".join(snapshot.dump(tenants.api.node.raft.state))
    assert (await tenants("blue", "POST", "/v1/jobs", JOB)).status == 201


async def test_a_result_that_the_history_has_lost_is_computed_again(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lost(job_id: int) -> None: ...

    worker, first = await api.worker(), await api.submit(**JOB)
    await worker.take()
    await api("PUT", f"/v1/jobs/{first}/complete", {"output": 7})
    assert (await api("POST", "/v1/jobs", JOB)).json["output"] == 7
    monkeypatch.setattr(type(api.node.history), "lookup", staticmethod(lost))
    assert await api.submit(**JOB) != first
