"""Tests locks and semaphores over HTTP: ownership, the wait queue and deadlock detection."""

import asyncio

from api_fakes import Api, until


async def test_a_lock_goes_from_owner_to_owner(api: Api) -> None:
    ann = await api("POST", "/v1/locks/db:42", {"owner": "ann", "ttl_seconds": 9})
    assert (ann.status, ann.json["owner"], ann.json["ttl_seconds"]) == (200, "ann", 9.0)
    taken = await api("POST", "/v1/locks/db:42", {"owner": "bob"})
    assert (taken.status, taken.code) == (409, "locked")
    assert "'ann' has it until 2026-11-18T11:06:49" in taken.json["detail"]
    body = {"owner": "bob", "wait_seconds": 60}
    waiting = asyncio.create_task(api("POST", "/v1/locks/db:42", body))
    locks = api.node.raft.state.tables.locks.by_name
    await until(lambda: locks["db:42"].queue)
    assert (await api.get("/v1/locks/db:42"))["waiting"] == ["bob"]
    assert (await api("PUT", "/v1/locks/db:42", {"owner": "ann"})).status == 200
    assert (await api("DELETE", "/v1/locks/db:42?owner=ann")).status == 204
    bob = await waiting
    assert (bob.status, bob.json["owner"]) == (200, "bob")
    assert bob.json["fence"] > ann.json["fence"]
    for lost in (
        await api("PUT", "/v1/locks/db:42", {"owner": "ann"}),
        await api("DELETE", "/v1/locks/db:42?owner=ann"),
    ):
        assert (lost.status, lost.code) == (409, "lock_lost")
    assert [row["name"] for row in (await api.get("/v1/locks"))["items"]] == ["db:42"]
    assert (await api("GET", "/v1/locks/tape")).code == "unknown_lock"


async def test_a_waiter_that_times_out_leaves_the_queue(api: Api) -> None:
    await api("POST", "/v1/locks/db", {"owner": "ann"})
    late = await api("POST", "/v1/locks/db", {"owner": "bob", "wait_seconds": 0.01})
    assert (late.status, late.code) == (409, "locked")
    assert (await api.get("/v1/locks/db"))["waiting"] == []


async def test_a_semaphore_has_at_most_size_owners(api: Api) -> None:
    sized = await api("PATCH", "/v1/locks/licence", {"size": 2})
    assert (sized.status, sized.json["size"], sized.json["free"]) == (200, 2, 2)
    for owner in ("ann", "bob"):
        taken = await api("POST", "/v1/locks/licence", {"owner": owner})
        assert (taken.status, taken.json["owner"]) == (200, owner)
    full = await api("POST", "/v1/locks/licence", {"owner": "cid"})
    assert (full.status, full.json["detail"]) == (
        409,
        "this semaphore allows 2 owners at a time, and all places are taken",
    )
    job_id = await api.submit(locks=["licence", "licence"])
    assert (await api.get(f"/v1/jobs/{job_id}"))["reason"] == "locks"
    assert "held by ann, bob" in (await api.get(f"/v1/jobs/{job_id}/why"))["explanation"]
    assert (await api("DELETE", "/v1/locks/licence?owner=ann")).status == 204
    assert (await api.get(f"/v1/jobs/{job_id}"))["reason"] == "locks"
    await api("DELETE", "/v1/locks/licence?owner=bob")
    assert (await api.get(f"/v1/jobs/{job_id}"))["reason"] != "locks"
    assert (await api("PATCH", "/v1/locks/licence", {"size": 0})).code == "validation"


async def test_a_wait_that_would_deadlock_is_refused(api: Api) -> None:
    for owner, name in (("ann", "a"), ("bob", "b")):
        assert (await api("POST", f"/v1/locks/{name}", {"owner": owner})).status == 200
    waiting = asyncio.create_task(api("POST", "/v1/locks/b", {"owner": "ann", "wait_seconds": 60}))
    await until(lambda: api.node.raft.state.tables.locks.by_name["b"].queue)
    circle = await api("POST", "/v1/locks/a", {"owner": "bob", "wait_seconds": 60})
    assert (circle.status, circle.code) == (409, "lock_circle")
    assert "a -> b" in circle.json["detail"]
    await api("DELETE", "/v1/locks/b?owner=bob")
    assert (await waiting).json["owner"] == "ann"


async def test_a_shrunk_semaphore_admits_nobody_until_enough_owners_leave(api: Api) -> None:
    await api("PATCH", "/v1/locks/licence", {"size": 2})
    for owner in ("ann", "bob"):
        await api("POST", "/v1/locks/licence", {"owner": owner})
    await api("PATCH", "/v1/locks/licence", {"size": 1})
    full = await api("POST", "/v1/locks/licence", {"owner": "cid"})
    assert (full.status, full.json["detail"]) == (
        409,
        "the lock is taken: 2 owners have it, and all must release it",
    )
    await api("DELETE", "/v1/locks/licence?owner=ann")
    assert (await api("POST", "/v1/locks/licence", {"owner": "cid"})).code == "locked"
