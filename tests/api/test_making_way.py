"""Tests that bulk actions on thousands of jobs are throttled, so that other requests get served."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from api_fakes import Api

from cluster.api.jobs import write_route_helpers
from cluster.api.undo import undo_routes
from cluster.machine.commands import SubmitJobs


async def test_others_are_served_between_the_parts_of_a_bulk_action(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    rests: list[int] = []

    async def rest(_: object, seconds: float, began_ms: int) -> None:
        rests.append(round(seconds * write_route_helpers.COST_PER_S))
        await api.submit()

    for module in (write_route_helpers, undo_routes):
        monkeypatch.setattr(module, "throttle_bulk", rest)
    many = [{"name": "t", "queue": "bulk"}] * 2_500
    await api("POST", "/v1/jobs/batch", {"jobs": many})
    purged = (await api("POST", "/v1/queues/bulk/purge", {})).json
    assert (purged["cancelled"], rests) == (2_500, [1_000, 1_000, 500])
    rests.clear()
    assert (await api("POST", f"/v1/undo/{purged['undo']}")).json["undone"] == 2_500
    assert sum(rests) == 2_500


@pytest.mark.parametrize("by", ["queue", "status"])
async def test_a_bulk_cancel_of_pending_jobs_spares_those_that_start_meanwhile(
    api: Api, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    begun: list[str] = []

    async def rest(_: object, seconds: float, began_ms: int) -> None:
        if not begun:
            worker = await api.worker(slots=3)
            begun.extend(str(each.job_id) for each in await worker.take())

    monkeypatch.setattr(write_route_helpers, "throttle_bulk", rest)
    await api("POST", "/v1/jobs/batch", {"jobs": [{"name": "t"}] * 1_500})
    if by == "queue":
        told = (await api("POST", "/v1/queues/default/purge", {})).json
        count = told["cancelled"]
    else:
        told = (await api("POST", "/v1/jobs/cancel", {"filter": {"status": "pending"}})).json
        count = sum(item["ok"] for item in told["items"])
    assert (len(begun), count) == (3, 1_497)
    assert {(await api.get(f"/v1/jobs/{i}"))["status"] for i in begun} == {"running"}
    assert (await api("POST", f"/v1/undo/{told['undo']}")).json["undone"] == 1_497


async def test_bulk_actions_pause_only_while_there_is_other_work(api: Api) -> None:
    proposer = api.node.services.proposer
    never: Any = None  # sleeping for None seconds raises TypeError
    await write_route_helpers.throttle_bulk(api.node.services, never, 0)
    waiting = asyncio.ensure_future(proposer.propose(SubmitJobs([])))
    await asyncio.sleep(0)
    with pytest.raises(TypeError):
        await write_route_helpers.throttle_bulk(api.node.services, never, 0)
    await waiting


@pytest.mark.matrix(2)
@pytest.mark.parametrize(
    ("more", "per_s"),
    [
        ({}, write_route_helpers.COST_PER_S),
        ({"keys": {"customer": "c"}}, write_route_helpers.COST_PER_S / 2),
        ({"description": "by hand"}, write_route_helpers.COST_PER_S / 2),
    ],
)
async def test_bulk_actions_pause_longer_after_expensive_jobs(
    api: Api, monkeypatch: pytest.MonkeyPatch, more: dict[str, Any], per_s: float
) -> None:
    rests_s: list[float] = []

    async def rest(_: object, seconds: float, began_ms: int) -> None:
        rests_s.append(seconds)

    monkeypatch.setattr(write_route_helpers, "throttle_bulk", rest)
    monkeypatch.setattr(undo_routes, "throttle_bulk", rest)
    job = {"name": "t"} | more
    await api("POST", "/v1/jobs/batch", {"jobs": [job] * 2_000})
    told = (await api("POST", "/v1/queues/default/purge", {})).json
    assert (await api("POST", f"/v1/undo/{told['undo']}")).json["undone"] == 2_000
    assert sum(rests_s) == pytest.approx(2 * 2_000 / per_s)
