"""Tests that bulk actions on thousands of jobs let other requests go first."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from api_fakes import Api

from cluster.clock import ManualClock
from cluster.services.jobs import bulk_parts
from cluster.services.jobs.bulk_parts import BulkParts


@pytest.mark.parametrize(("options", "parts"), [({}, 2), ({"description": "by hand"}, 12)])
async def test_others_are_served_between_the_parts_of_a_bulk_action(
    api: Api, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], parts: int
) -> None:
    served = []

    async def rest(_: object) -> None:
        served.append(await api.submit())

    monkeypatch.setattr(BulkParts, "after_part", rest)
    many = [{"name": "t", "queue": "bulk"} | options] * 1_200
    await api("POST", "/v1/jobs/batch", {"jobs": many})
    purged = (await api("POST", "/v1/queues/bulk/purge", {})).json
    assert (purged["cancelled"], len(served)) == (1_200, parts)
    assert (await api("POST", f"/v1/undo/{purged['undo']}")).json["undone"] == 1_200
    assert len(served) >= 2 * parts


async def test_a_thousand_jobs_are_cancelled_in_one_entry(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(BulkParts, "after_part")
    await api("POST", "/v1/jobs/batch", {"jobs": [{"name": "t", "description": "a"}] * 1_000})
    assert (await api("POST", "/v1/queues/default/purge", {})).json["cancelled"] == 1_000


@pytest.mark.parametrize("by", ["queue", "status"])
async def test_a_bulk_cancel_of_pending_jobs_spares_those_that_start_meanwhile(
    api: Api, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    begun: list[str] = []

    async def rest(_: object) -> None:
        if not begun:
            worker = await api.worker(slots=3)
            begun.extend(str(each.job_id) for each in await worker.take())

    monkeypatch.setattr(BulkParts, "after_part", rest)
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


async def test_jobs_with_dependents_keep_whole_parts(api: Api) -> None:
    async def submit(jobs: list[dict[str, Any]]) -> list[str]:
        return (await api("POST", "/v1/jobs/batch", jobs)).json["ids"]

    ids = await submit([{"name": "t"}] * 200)
    ids += await submit([{"name": "t", "depends_on": [each]} for each in ids])
    ids += await submit([{"name": "t"}] * 700)
    answer = (await api("POST", "/v1/jobs/cancel", {"ids": ids})).json
    assert sum(item["ok"] for item in answer["items"]) == 1_100


def services_of(clock: ManualClock, *, is_busy: bool) -> Any:
    return SimpleNamespace(clock=clock, proposer=SimpleNamespace(is_busy=is_busy))


@pytest.mark.parametrize(("is_busy", "waited_ms"), [(False, 0), (True, 7)])
async def test_a_bulk_action_waits_for_other_writes_at_most_as_long_as_its_part_took(
    monkeypatch: pytest.MonkeyPatch, is_busy: bool, waited_ms: int
) -> None:
    clock = ManualClock()

    async def sleep(seconds: float) -> None:
        clock.advance(round(seconds * 1000))
        await asyncio.sleep(0)

    monkeypatch.setattr(bulk_parts, "asyncio", SimpleNamespace(sleep=sleep))
    parts = BulkParts(services_of(clock, is_busy=is_busy), 1_000)
    clock.advance(7)
    await parts.after_part()
    assert clock.monotonic_ms() == 7 + waited_ms


@pytest.mark.parametrize(("commit_ms", "jobs"), [(2, 100), (100, 550), (300, 1_000)])
async def test_parts_are_larger_only_where_commits_are_slow(commit_ms: int, jobs: int) -> None:
    clock = ManualClock()
    parts = BulkParts(services_of(clock, is_busy=False), 1_000)
    await parts.after_part()  # The first commit is fast.
    for _ in range(10):
        clock.advance(commit_ms + parts.jobs // 10)
        await parts.after_part()
    assert parts.jobs == jobs
