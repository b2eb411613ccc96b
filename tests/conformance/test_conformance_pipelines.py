"""The runs of a scheduled workflow stay in their tenant, however they were started or repaired."""

import pytest
from conformance_examples import routes, taken
from conformance_site import ENCRYPTED, WAYS, Caller, Site
from disk_markers import MARKER, markers_on_disk

DATES = {"from": "2020-01-01T00:00:00Z", "to": "2021-01-01T00:00:00Z"}


async def finish(caller: Caller, task: str, how: str, **report: object) -> str:
    names = await taken(caller, task)
    body = {"attempt": names["attempt"], **report}
    await caller.must("PUT", f"/v1/jobs/{names['job_id']}/{how}", body)
    await caller.must("DELETE", f"/v1/workers/{names['worker_id']}")
    return names["job_id"]


async def run_pipeline(caller: Caller, marker: str) -> dict[str, str]:
    """Backfills, fails, marks, reruns and triggers `nightly`. Returns the ids of its first run."""
    name, step = caller.named("nightly"), {"queue": caller.queue, "payload": {"text": marker}}
    steps = [{"id": "a", "name": "a", **step}, {"id": "b", "name": "b", "after": ["a"], **step}]
    path = f"/v1/schedules/{name}"
    definition = {"workflow": {"name": "w", "steps": steps}, "schedule": "0 0 29 2 *"}
    await caller.must("PUT", path, definition)

    async def once(path: str, body: object) -> None:
        for is_repeat in (False, True):
            answer = await caller.request("POST", path, body, {"Idempotency-Key": "same"})
            assert answer.status < 300, answer.raw
            assert ("Idempotency-Replayed" in answer.headers) == is_repeat, path

    await once(f"{path}/backfill", DATES)
    job_id = await finish(caller, "a", "fail", error=marker, retryable=False)
    (run,) = (await caller.must("GET", f"/v1/workflows?schedule={name}"))["items"]
    await once(f"/v1/workflows/{run['id']}/mark", {"step": "a", "output": marker})
    await finish(caller, "b", "complete", output=marker)
    await once(f"{path}/rerun", DATES)
    await finish(caller, "a", "complete", output=marker)
    await once(f"{path}/trigger", {"overlap": "allow_all"})
    return {"schedule_id": "nightly", "workflow_id": run["id"], "job_id": job_id}


async def markers_read(caller: Caller, runs: list[dict[str, str]]) -> set[bytes]:
    found = set()
    for path in (route.split()[1] for route in routes("GET")):
        if path.startswith(("/v1/schedules", "/v1/workflows", "/v1/jobs", "/v1/dlq")):
            for names in runs:
                filled = path
                for name, value in names.items():
                    filled = filled.replace(f"{{{name}}}", value)
                if "{" not in filled:
                    answer = await caller.request("GET", filled)
                    assert answer.status < 500, answer.raw
                    found.update(MARKER.findall(answer.raw))
    return found


@pytest.mark.real
@pytest.mark.parametrize("way", WAYS)
async def test_pipelines_with_one_name_stay_apart_and_encrypted(site: Site, way: str) -> None:
    markers = {ENCRYPTED: b"mark0001x", "plain": b"mark0002x"}
    runs = [await run_pipeline(site.admin, "mark0003x")]
    for tenant, marker in markers.items():
        runs.append(await run_pipeline(await site.tenant(tenant, way), marker.decode()))
    for tenant, marker in markers.items():
        reader = await site.tenant(tenant, "one key" if way == "no tenant" else way)
        assert await markers_read(reader, runs) == {marker}
    assert not await markers_read(await site.caller("viewer"), runs)
    on_disk = set().union(*(await markers_on_disk(site)).values())
    assert on_disk == {b"mark0002x", b"mark0003x"}
