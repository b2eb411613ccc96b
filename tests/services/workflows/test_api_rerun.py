"""Reruns and marks over HTTP: fan-outs, old results, tenants, encryption and the audit trail."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from api_fakes import Api, continuing, serving
from tenants_rig import Tenants
from workflow_helpers import anybody, begin, end

from cluster.machine import snapshot

FAN_OUT = ({"id": "find"}, {"id": "shrink", "each": "find"}, {"id": "report", "after": ["shrink"]})


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as served:
        yield served


async def fanned_out(api: Api) -> str:
    await anybody(api)
    flow = await begin(api, *FAN_OUT)
    await end(api, "find", output=["a"])
    await end(api, "shrink", output="old")
    await end(api, "report")
    return flow


async def test_a_later_step_finds_only_the_items_of_the_latest_fan_out(api: Api) -> None:
    flow = await fanned_out(api)
    assert (await api("POST", f"/v1/workflows/{flow}/rerun", {"steps": ["shrink"]})).status == 200
    assert await end(api, "shrink", output="new") == "a"
    summary = await end(api, "report")
    jobs = await api.get(f"/v1/jobs?tag={summary['tag']}")
    assert [job["output"] for job in jobs["items"]] == ["new"]
    assert len((await api.get(f"/v1/jobs?tag=workflow:{flow}/shrink"))["items"]) == 2


async def test_a_rerun_is_refused_when_the_history_has_lost_the_items_results(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    flow = await fanned_out(api)
    path, dry = f"/v1/workflows/{flow}/rerun", {"steps": ["report"], "dry_run": True}
    assert (await api("POST", path, dry)).json["warnings"] == []
    monkeypatch.setattr(api.node.parts.history, "list", AsyncMock(return_value=[]))
    refused = await api("POST", path, {"steps": ["report"]})
    assert refused.code == "conflict"
    assert "item results of step shrink" in refused.json["detail"]
    assert len((await api("POST", path, dry | {"ignore_missing": True})).json["warnings"]) == 1
    assert (await api("POST", path, {"steps": ["shrink"], "confirm": "yes"})).status == 200


async def test_marking_an_incomplete_fan_out_needs_consent(api: Api) -> None:
    await anybody(api)
    flow = await begin(api, *FAN_OUT)
    await end(api, "find", output=["a", "b"])
    await end(api, "shrink", output=1)
    await end(api, "shrink", error="no")
    path, mark = f"/v1/workflows/{flow}/mark", {"step": "shrink"}
    refused = await api("POST", path, mark)
    assert (refused.code, "allow_partial" in refused.json["detail"]) == ("conflict", True)
    assert (await api("POST", path, mark | {"allow_partial": True})).status == 200


async def test_a_marked_fan_out_counts_as_complete_for_a_threshold(api: Api) -> None:
    await anybody(api)
    after = [{"step": "shrink", "at_least": 2}]
    flow = await begin(api, {"id": "shrink", "each": [1, 2]}, {"id": "report", "after": after})
    await end(api, "shrink")
    path = f"/v1/workflows/{flow}/mark"
    assert (await api("POST", path, {"step": "shrink", "output": 1})).pointer == "/output"
    marked = (await api("POST", path, {"step": "shrink"})).json
    assert marked["steps"][0]["output"]["completed"] == 1
    assert marked["steps"][0]["counts"]["running"] == 0


async def test_a_tenant_marks_its_own_step_encrypted_and_audited(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    steps = [{"name": "t", **step} for step in FAN_OUT]
    flow = (await tenants("red", "POST", "/v1/workflows", {"name": "f", "steps": steps})).json["id"]
    path, mark = f"/v1/workflows/{flow}", {"step": "find", "output": ["top secret"]}
    tenants.keys["ann"] = await tenants.key("red", name="ann", role="admin")
    assert (await tenants("blue", "POST", f"{path}/mark", mark)).status == 404
    assert (await tenants("blue", "POST", f"{path}/rerun", {})).status == 404
    assert (await tenants("ann", "POST", f"{path}/mark", mark | {"output": 1})).status == 422
    marked = (await tenants("ann", "POST", f"{path}/mark", mark)).json
    assert marked["steps"][0]["reason"].startswith("marked as completed by ann (")
    (item,) = (await tenants.get("red", "/v1/jobs?status=pending"))["items"]
    assert item["payload"] == "top secret"
    assert b"top secret" not in b"".join(snapshot.dump(tenants.api.node.raft.state))
    await tenants("ann", "POST", f"{path}/rerun", {"steps": ["shrink"]})
    rerun, entry = (await tenants.get("red", "/v1/audit"))["items"][:2]
    assert (entry["action"], entry["target"]) == ("mark step", f"workflow {flow}")
    assert (entry["before"]["step_status"], entry["after"]["step_status"]) == (
        "running",
        "completed",
    )
    assert (rerun["action"], rerun["after"]["steps"]) == ("rerun", ["shrink"])
    assert entry["by"].startswith("ann ") and rerun["by"] == entry["by"]


async def require_complete_or_refused(api: Api, flow: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path = f"/v1/jobs?tag=workflow:{flow}/shrink"
    assert len((await api.get(f"{path}&status=completed"))["items"]) == 1
    monkeypatch.setattr(api.node.parts.history, "list", AsyncMock(return_value=[]))
    for filters in ("&status=completed", "&status=completed&name=shrink"):
        assert "--from shrink" in (await api("GET", path + filters)).json["detail"]
    assert (await api.get(path))["items"] == []


async def test_the_jobs_with_a_summarys_tag_are_complete_or_refused(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await require_complete_or_refused(api, await fanned_out(api), monkeypatch)


async def test_so_are_those_of_an_earlier_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Release 0.7.0 wrote the log at feature level 12, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "fan_out") as (api, flow):
        await require_complete_or_refused(api, flow, monkeypatch)


async def test_item_results_are_encrypted_and_need_no_history(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    inputs = {form: {"$output": "b", "as": form} for form in ("list", "stream")}
    steps = [
        {"id": "a", "name": "t", "each": [1]},
        {"id": "b", "name": "t", "each": "a"},
        {"id": "c", "name": "t", "after": ["b"], "payload": inputs},
    ]
    flow = (await tenants("red", "POST", "/v1/workflows", {"name": "f", "steps": steps})).json["id"]
    worker = (await tenants("red", "POST", "/v1/workers", {"speaks": [], "tasks": ["t"]})).json[
        "worker_id"
    ]

    async def work() -> Any:
        (job,) = (await tenants("red", "POST", f"/v1/workers/{worker}/poll", {"wait": 5})).json[
            "jobs"
        ]
        await tenants(
            "red", "PUT", f"/v1/jobs/{job['job_id']}/complete", {"output": ["top secret"]}
        )
        return job["payload"]

    _, item, fan_in = [await work() for _ in steps]
    assert (item, fan_in["list"], fan_in["stream"]["count"]) == (["top secret"], [item], 1)
    assert b"top secret" not in b"".join(snapshot.dump(tenants.api.node.raft.state))
    monkeypatch.setattr(tenants.api.node.parts.history, "list", AsyncMock(return_value=[]))
    path = f"/v1/workflows/{flow}"
    assert (await tenants("red", "POST", f"{path}/rerun", {"steps": ["c"], "graph": steps})).json[
        "runs"
    ]
    assert await work() == fan_in
    assert (await tenants.get("red", f"{path}/results?step=b"))["items"][0]["output"] == item
    assert (await tenants("blue", "GET", f"{path}/results?step=b")).status == 404
    assert (await tenants("red", "GET", f"{path}/results?step=b&reruns=1")).status == 409
    steps[0] = {"id": "a", "name": "t", "each": [2]}
    await tenants(
        "red", "POST", f"{path}/rerun", {"steps": ["c"], "graph": steps, "confirm": "yes"}
    )
    assert await work() == 2
