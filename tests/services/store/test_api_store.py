"""Tests /v1/store, which tells a cleaner which files of an external store are still in use."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving
from msgspec.structs import replace
from tenants_rig import Tenants

from cluster.consensus.members.regions_and_generations import NO_LAYOUT, FailoverRecord
from cluster.history import History
from cluster.services.store import cleanup
from cluster.services.store.name_prefixes import KEPT_AFTER_FAILOVER_MS
from quorate.clients.large_outputs import new_id


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as served:
        yield served


def reference(file_id: str) -> dict[str, Any]:
    return {"$stored": f"s3://bucket/outputs/7-1-{file_id}.json", "bytes": 9}


async def store_warnings(api: Api) -> list[str]:
    return [each for each in (await api.get("/v1/cluster"))["warnings"] if "large outputs" in each]


@pytest.mark.real
async def test_files_that_unfinished_work_refers_to_are_in_use(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    mark = (await api.get("/v1/store"))["mark"]
    ids = [f"{mark}{n:016x}" for n in range(8)]
    dead, job, hidden, later, step, after, many, nobodys = ids
    await api.bury(payload=reference(dead))
    await api.submit(payload={"a": [reference(job)]}, delay_seconds=1e6)
    await api.submit(payload=reference(hidden), queue="red.mail")
    schedule = {"name": "t", "every_seconds": 1e6, "payload": reference(later)}
    assert (await api("PUT", "/v1/schedules/s", schedule)).status == 201
    steps = [
        {"id": "a", "name": "t"},
        {"id": "b", "name": "t", "after": ["a"], "payload": {"x": reference(step)}},
    ]
    assert (await api("POST", "/v1/workflows", {"name": "w", "steps": steps})).status == 201
    await api.submit(on_failure={"name": "t", "payload": {"x": reference(after)}})
    batch = [{"name": "t", "payload": reference(many)}] * 20  # the state stores these as one blob
    assert (await api("POST", "/v1/jobs/batch", batch)).status == 201
    answer = await api("POST", "/v1/store/files", {"files": ids})
    assert answer.json["used"] == [each for each in ids if each != nobodys]


async def test_jobs_are_forgotten_once_neither_state_nor_history_has_them(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = api.node.history
    dead, waiting, ended = await api.bury(), await api.submit(delay_seconds=9), await api.submit()
    assert (await api("POST", f"/v1/jobs/{ended}/cancel")).status == 200

    async def forgotten() -> Any:
        body = {"job_ids": [dead, waiting, ended, "1000"]}
        return (await api("POST", "/v1/store/jobs", body)).json

    assert await forgotten() == {"forgotten": [], "complete": True}
    await history.flushed(api.node.raft.applied_index)
    assert await forgotten() == {"forgotten": [], "complete": True}
    history._writer_store.prune(1 << 60, 1_000)
    assert await forgotten() == {"forgotten": [ended], "complete": True}
    monkeypatch.setattr(History, "is_complete", False)
    assert await forgotten() == {"forgotten": [], "complete": False}


@pytest.mark.real
async def test_files_of_another_tenant_or_incarnation_are_never_unused(api: Api) -> None:
    tenants = Tenants(api)
    await tenants.open()
    red, blue, whole = [await tenants.get(who, "/v1/store") for who in ("red", "blue", "cluster")]
    assert red["mark"] == red["cleans"] != blue["mark"] == blue["cleans"]
    assert all(each["mark"].startswith(whole["cleans"]) for each in (red, blue, whole))
    asked = {"files": [blue["mark"] + "0" * 16]}
    assert (await tenants("red", "POST", "/v1/store/files", asked)).json["used"] == asked["files"]
    assert (await tenants("cluster", "POST", "/v1/store/files", asked)).json == {"used": []}
    api.node.log.incarnation = "cd" * 8  # as after a restore or a new start
    other = await tenants.get("cluster", "/v1/store")
    assert not whole["mark"].startswith(other["cleans"])
    api.node.log.incarnation = "-"  # as an earlier release left it
    other = await tenants.get("cluster", "/v1/store")
    assert other["mark"] == other["cleans"] == ""
    told = await tenants("cluster", "POST", "/v1/store/files", asked)
    assert told.json["used"] == asked["files"]


async def test_files_from_before_a_failover_stay_while_lost_work_can_be_imported(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nothing_used(*_: object) -> set[str]:
        return set()

    monkeypatch.setattr(cleanup, "used_files", nothing_used)  # It would fork.
    await api.submit()
    members, now_ms = api.node.log.members(), api.node.raft.state.now_ms

    def fail_over(term: int, at_ms: int) -> None:
        layout = replace(NO_LAYOUT, foundings=(FailoverRecord(term, ("us",), 1, 1, at_ms=at_ms),))
        monkeypatch.setattr(api.node.log, "members", lambda: replace(members, layout=layout))

    async def write() -> str:
        return new_id((await api.get("/v1/store"))["mark"])

    async def kept(*files: str) -> list[str]:
        return list((await api("POST", "/v1/store/files", {"files": files})).json["used"])

    lost = await write()
    assert await kept(lost) == await store_warnings(api) == []
    fail_over(7, now_ms)
    later = await write()
    assert await kept(lost, later) == [lost]
    (warning,) = await store_warnings(api)
    assert "before the last failover" in warning and "quorate cluster lost" in warning
    fail_over(9, now_ms)
    assert await kept(lost, later, await write()) == [lost, later]
    fail_over(9, now_ms - KEPT_AFTER_FAILOVER_MS)
    assert await kept(lost, later) == []


@pytest.mark.parametrize("is_restored", [True, False])
async def test_files_from_before_a_restore_are_kept_and_reported(
    api: Api, monkeypatch: pytest.MonkeyPatch, is_restored: bool
) -> None:
    asked = {"files": [new_id((await api.get("/v1/store"))["mark"])]}
    api.node.log.incarnation = "cd" * 8
    api.node.raft.state.first_id_after_restore = int(is_restored)
    assert (await api("POST", "/v1/store/files", asked)).json["used"] == asked["files"]
    own_prefix, warnings = (await api.get("/v1/store"))["cleans"], await store_warnings(api)
    assert [own_prefix in each for each in warnings] == [True] * is_restored
    clock = api.node.parts.clock
    later_ms = clock.monotonic_ms() + cleanup.WARNING_MS
    monkeypatch.setattr(clock, "monotonic_ms", lambda: later_ms)
    assert await store_warnings(api) == []
