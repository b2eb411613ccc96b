"""Finding jobs by the value of an argument."""

import json
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

import pytest
from api_fakes import Api, serving

from cluster.services.bulk import argument_search
from quorate import Client, QuorateError, Scheduler, Worker
from quorate.application.arguments.contracts import FrameworkCall
from quorate.testing import local_node

CELERY = {"envelope": {"headers": {"retries": 3}}, "body": [[7], {"order": 42}, {"chord": None}]}


async def search(api: Api, *arguments: str, **more: Any) -> Any:
    return await api.get("/v1/jobs/search?" + urlencode({"argument": arguments, **more}, True))


async def test_what_an_argument_matches(api: Api) -> None:
    payloads = [
        {"order": 42, "paid": True},
        {"order": "42", "who": 'Zoë "Z"'},
        {"order": 420, "count": 42, "token": "a=b"},
        {"cart": {"order": [41, 42]}},
        {"order": {"$quorate_input": "Decimal", "$quorate_value": "12.50"}},
        CELERY,
    ]
    ids = [await api.submit(payload=each) for each in payloads]
    expected = {
        ("order=42",): [5, 3, 1, 0],
        ("42",): [5, 3, 2, 1, 0],
        ("cart.order=42",): [3],
        ("der=42",): [],
        ("order=42", "paid=true"): [0],
        ('who=Zoë "Z"',): [1],
        ("=a=b",): [2],
        ("order=12.50",): [4],
        (): [5, 4, 3, 2, 1, 0],
        ("7",): [5],
        ("3",): [],
    }
    for arguments, positions in expected.items():
        items = (await search(api, *arguments))["items"]
        assert [ids.index(job["id"]) for job in items] == positions, arguments


async def test_values_that_kombu_has_wrapped_are_found(api: Api) -> None:
    dumps = pytest.importorskip("kombu.utils.json").dumps
    order = UUID(int=78)
    arguments = {"order": order, "total": Decimal("6.20"), "day": date(2026, 2, 3), "raw": b"x"}
    await api.submit(payload={**CELERY, "body": json.loads(dumps([[], arguments, {}]))})
    for term in (f"order={order}", str(order), order.hex, "total=6.20", "day=2026-02-03", "raw=x"):
        assert (await search(api, term))["items"], term
    assert not (await search(api, "decimal"))["items"]


async def test_numbers_are_compared_by_value_and_strings_by_text(api: Api) -> None:
    await api.submit(payload={"a": 55.0, "b": 7, "id": 2**63 - 1, "version": "1.10", "on": True})
    for term in ("a=55", "a=55.00", "b=7.0", f"id={2**63 - 1}", "version=1.10"):
        assert (await search(api, term))["items"], term
    for term in (f"id={2**63 - 2}", "version=1.1", "on=1", "b=007", "sNaN", "1e" + "9" * 30):
        assert not (await search(api, term))["items"], term


@pytest.mark.parametrize("limit", [1, 50])
async def test_a_bounded_scan_continues_through_live_and_finished_jobs(
    api: Api, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(argument_search, "SCANNED_MAX", 4)
    ids = [await api.bury(payload={"order": 0})]
    ids += [await api.submit(payload={"order": n % 3}, queue="idle") for n in range(1, 14)]
    await api("POST", "/v1/jobs/cancel", {"ids": ids[2:8]})
    await api.node.history.flushed(api.node.raft.applied_index)
    pages = [await search(api, "order=0", limit=limit)]
    while cursor := pages[-1]["next_cursor"]:
        pages.append(await search(api, "order=0", limit=limit, cursor=cursor))
    found = [job for page in pages for job in page["items"]]
    assert [job["id"] for job in found] == ids[::3][::-1]
    assert max(page["scanned"] for page in pages) <= 4
    assert sum(page["scanned"] for page in pages) == len(ids)
    assert pages[-1]["scanned_to"] == found[-1]["created_at"]
    assert len((await search(api, "order=0", status="failed"))["items"]) == 1


async def test_payloads_that_the_node_cannot_read_are_counted(api: Api) -> None:
    await api.submit(payload={**CELERY, "body": "gASVBQ=="})
    await api.submit(payload={"$stored": f"file:///outputs/1-1-{'a' * 32}.json", "bytes": 9})
    page = await search(api, "42")
    assert (page["items"], page["scanned"], page["unreadable"]) == ([], 2, 2)


async def test_encrypted_payloads_are_searched(tmp_path: Path) -> None:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
        for order in (41, 42):
            await api.submit(queue="red.mail", payload={"order": order})
        (job,) = (await search(api, "order=42"))["items"]
        assert job["payload"] == {"order": 42}


async def found_by(client: Client, argument: str) -> list[str]:
    answer = await client.transport.request("GET", "/v1/jobs/search", params={"argument": argument})
    return [job["id"] for job in answer.json()["items"]]


async def test_positional_arguments_are_found_by_their_names() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        def ship(order: int) -> None: ...

        @app.task()
        def bill(order: int, cents: int) -> None: ...

        wanted = [await ship.submit(42), await bill.submit(42, 1)]
        await bill.submit(1, 42)
        assert await found_by(app.client, "order=42") == [job.id for job in reversed(wanted)]
        await app.close()


async def test_positional_payloads_from_http_are_found_by_their_names() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        def bill(order: Any, note: Any = None) -> Any:
            return order

        async with Worker(app):
            await (await bill.submit(0)).result(30)
            for order, payload in ((71, [71, "x"]), (72, {"order": 72, "note": 9}), (73, 73)):
                job = await app.client.submit("bill", payload)
                assert str(order) in str(await app.handle(job.id).result(30))
                assert await found_by(app.client, f"order={order}") == [job.id]
            assert await found_by(app.client, "order=9") == []
        await app.close()


async def test_a_key_searches_only_the_payloads_that_it_may_read() -> None:
    async with local_node() as url, Client(url) as anybody:
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            await admin.submit("ship", {"order": 42})
            red = await admin.access.create("red", "submitter", tenant="red")
            mail = await admin.access.create("mail", "submitter", queues=["mail"])
            viewer = await admin.access.create("ann", "viewer")
        for limited in (red, mail):
            async with Client(url, key=limited.key) as client:
                job = await client.submit("ship", {"order": 42}, queue="mail")
                assert await found_by(client, "order=42") == [job.id]
        async with Client(url, key=viewer.key) as client:
            with pytest.raises(QuorateError, match="payloads"):
                await found_by(client, "order=42")


async def test_positional_arguments_of_django_and_celery_tasks_are_found(api: Api) -> None:
    def ship(order: int) -> None: ...

    def bill(order: int, cents: int, *notes: int) -> None: ...

    async def enqueue(function: Any, *args: int, **kwargs: int) -> str:
        contract = FrameworkCall(function).contract_for(args, kwargs)
        return await api.submit(payload={"args": args, "kwargs": kwargs}, contract=contract)

    wanted = [
        await enqueue(ship, 42),
        await enqueue(ship, order=42),
        await enqueue(bill, 42, cents=1),
        await enqueue(bill, 42, 1, 7),
    ]
    await enqueue(bill, 1, 42, 42)
    assert [job["id"] for job in (await search(api, "order=42"))["items"]] == wanted[::-1]
    assert len((await search(api, "order=42", "cents=1"))["items"]) == 2
    assert len((await search(api, "args=7"))["items"]) == 1


async def test_a_search_whose_time_is_up_stops_after_the_current_job(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(argument_search, "SCAN_MS_MAX", 0)
    ids = [await api.submit(payload={"order": n % 2, "x": "x" * 150_000}) for n in range(5)]
    pages = [await search(api, "order=0")]
    while cursor := pages[-1]["next_cursor"]:
        pages.append(await search(api, "order=0", cursor=cursor))
    assert [page["scanned"] for page in pages] == [1] * 5
    assert [job["id"] for page in pages for job in page["items"]] == ids[::-2]
