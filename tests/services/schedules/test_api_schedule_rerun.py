"""Rerunning the workflows of a range of dates, and keeping them for that purpose."""

import pytest
from schedule_helpers import (
    MARCH,
    STEPS,
    X,
    complete,
    copy_of,
    day,
    finish,
    fire,
    statuses,
    store,
    take,
)

from cluster.machine.invariants import check_invariants
from cluster.machine.stored.workflows.tables import workflows

LOAD = {**MARCH, "steps": ["load"]}
DAYS = [f"2026-03-{number}" for number in (28, 29, 30, 31)]


@pytest.fixture
async def worker(api):
    """A worker that has completed the runs of DAYS."""
    await store(api)
    worker = await api.worker()
    await api("POST", f"{X}/backfill", MARCH)
    for job in await take(worker, 4):
        await finish(api, worker, job)
    yield worker
    check_invariants(api.node.raft.state)
    check_invariants(copy_of(api.node.raft.state))


async def test_the_dates_run_again_in_order_and_beside_the_next_run(api, worker):
    dry = (await api("POST", f"{X}/rerun", {**LOAD, "dry_run": True})).json
    assert [(run["date"], run["steps"]) for run in dry["runs"]] == [(d, ["load"]) for d in DAYS]
    assert set((await statuses(api)).values()) == {"completed"}
    runs = (await api("POST", f"{X}/rerun", {**LOAD, "max_parallel": 2})).json["runs"]
    first, second = await take(worker, 2)
    assert [day(first), day(second)] == DAYS[:2]
    queued = await api.get(f"/v1/workflows/{runs[2]['workflow_id']}")
    assert (queued["status"], queued["reason"][:18]) == ("paused", "waits for its turn")
    check_invariants(copy_of(api.node.raft.state))
    await fire(api)
    await finish(api, worker, *await take(worker))
    await api("POST", f"/v1/workflows/{queued['id']}/cancel")
    await complete(api, worker, second)
    (last,) = await take(worker)
    assert day(last) == DAYS[3]
    for job in (first, last):
        await complete(api, worker, job)
    found = await statuses(api)
    assert [found[each] for each in DAYS] == ["completed", "completed", "cancelled", "completed"]
    failed = (await api("POST", f"{X}/rerun", {**MARCH, "only_failed": True})).json
    assert [run["date"] for run in failed["runs"]] == [DAYS[2]]


async def test_a_bad_range_or_step_is_refused(api, worker):
    for change, pointer in (
        ({"to": "2026-03-01"}, "/to"),
        ({"from": ""}, "/from"),
        ({"from": "2026-02-30"}, "/from"),
        ({"from": "2020-01-01", "to": "2020-01-02"}, "/from"),
        ({"from": "2200-01-01", "to": "2200-01-02"}, "/from"),
        ({"steps": ["load", "lode"]}, "/steps/1"),
        ({"max_parallel": 0}, "/max_parallel"),
    ):
        assert (await api("POST", f"{X}/rerun", LOAD | change)).pointer == pointer, change
    assert set((await statuses(api)).values()) == {"completed"}
    await api("PUT", "/v1/schedules/job", {"name": "t", "every_seconds": 60})
    assert (await api("POST", "/v1/schedules/job/rerun", LOAD)).code == "conflict"
    wide = (await api("POST", f"{X}/rerun", LOAD | {"from": "2026-03-27", "dry_run": True})).json
    assert "No run is on record for 2026-03-27." in wide["warnings"][0]


async def test_runs_that_lack_the_step_are_left_out_only_on_request(api, worker):
    await store(api, workflow={"name": "etl", "steps": [{**STEPS[0], "id": "new"}]})
    await api("POST", f"{X}/backfill", {"from": DAYS[0], "to": DAYS[0]})
    await complete(api, worker, *await take(worker))
    assert f"runs of {DAYS[0]} do not" in (await api("POST", f"{X}/rerun", LOAD)).json["detail"]
    answer = (await api("POST", f"{X}/rerun", LOAD | {"ignore_missing": True})).json
    assert [run["date"] for run in answer["runs"]] == DAYS[1:]


async def test_other_workflows_do_not_displace_a_schedules_runs(api, worker, monkeypatch):
    monkeypatch.setattr(workflows, "KEPT_MAX", 6)
    for _ in range(10):
        await api("POST", "/v1/workflows", {"name": "other", "steps": STEPS[:1]})
        await complete(api, worker, *await take(worker))
    refused = await api("POST", f"{X}/rerun", LOAD)
    assert f"no longer keeps the runs of {DAYS[0]}." in refused.json["detail"]
    answer = (await api("POST", f"{X}/rerun", LOAD | {"ignore_missing": True})).json
    assert [run["date"] for run in answer["runs"]] == DAYS[1:]
