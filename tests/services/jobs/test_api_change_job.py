"""Tests changing a pending job with PATCH /v1/jobs/{id}."""

import pytest
from api_fakes import Api


async def test_a_pending_job_is_changed(api: Api) -> None:
    worker = await api.worker(slots=1, queues=("default", "fast"))
    running = await api.submit()
    await worker.take()
    last, job = await api.submit(), await api.submit(payload={"n": 1}, keys={"customer": "a"})
    changes = {"payload": {"n": 2}, "queue": "fast", "priority": 1, "keys": None}
    changed = await api("PATCH", f"/v1/jobs/{job}", changes)
    assert changed.status == 200
    got = {name: changed.json[name] for name in changes}
    assert got == changes
    api.node.wall.advance(300)  # a changed job becomes ready after a short delay
    await api.node.registry.complete(worker.id, [int(running)], [1], None, None)
    api.node.registry.grant(worker.id, 1)
    (next_,) = await worker.take()
    assert (str(next_.job_id), next_.payload) == (job, b'{"n":2}')
    refused = await api("PATCH", f"/v1/jobs/{job}", {"priority": 2})
    assert (refused.status, refused.code) == (409, "conflict")
    assert (await api.get(f"/v1/jobs/{last}"))["status"] == "pending"


async def test_a_change_with_a_stale_etag_is_refused(api: Api) -> None:
    job = await api.submit(delay_seconds=60)
    read = await api("GET", f"/v1/jobs/{job}")
    tag = read.headers["ETag"]
    changed = await api("PATCH", f"/v1/jobs/{job}", {"priority": 2}, If_Match=tag)
    assert (changed.status, changed.json["priority"]) == (200, 2)
    again = await api("PATCH", f"/v1/jobs/{job}", {"priority": 3}, If_Match=tag)
    assert (again.status, again.code) == (412, "version_mismatch")
    tag = changed.headers["ETag"]
    soon = await api("PATCH", f"/v1/jobs/{job}", {"delay_seconds": 0}, If_Match=tag)
    assert soon.status == 200
    assert (await api.get(f"/v1/jobs/{job}"))["priority"] == 2


@pytest.mark.parametrize(
    "body",
    [
        {"priority": 11},
        {"delay_seconds": 1, "run_at": "2999-01-01T00:00:00Z"},
        {"run_at": "1970-01-01T01:00:00Z"},
        {"costs": {"a": 1}},
        {"name": "other"},
    ],
)
async def test_what_makes_no_sense_is_refused(api: Api, body: object) -> None:
    job = await api.submit(delay_seconds=60)
    refused = await api("PATCH", f"/v1/jobs/{job}", body)
    assert (refused.status, refused.code) == (422, "validation")


async def test_omitted_keys_and_placement_fields_are_kept(api: Api) -> None:
    said = {
        "keys": {"a": "1", "b": "2"},
        "costs": {"a": 5},
        "resources": {"gpu": 1},
        "requires": {"zone": "x"},
    }
    job = await api.submit(delay_seconds=60, **said)
    gpu, x, y = (("gpu", 1000),), (("zone", "x"),), (("zone", "y"),)
    table = api.node.raft.state.tables.job_keys
    for changes, keys, resources, requires in [
        ({"keys": {"a": "3"}}, [("a", "3", 5)], gpu, x),
        ({"costs": {"a": 2}}, [("a", "3", 2)], gpu, x),
        ({"requires": {"zone": "y"}}, [("a", "3", 2)], gpu, y),
        ({"resources": {}}, [("a", "3", 2)], (), y),
        ({"keys": None}, [], (), y),
    ]:
        changed = await api("PATCH", f"/v1/jobs/{job}", changes)
        assert changed.status == 200, changed.json
        assert [(key.name, key.value, key.cost) for key in table.of(int(job))] == keys
        wants = table.wants(int(job))
        assert wants is not None and (wants.resources, wants.requires) == (resources, requires)
    refused = await api("PATCH", f"/v1/jobs/{job}", {"avoids": {"zone": "y"}})
    assert (refused.status, refused.code) == (422, "validation")
