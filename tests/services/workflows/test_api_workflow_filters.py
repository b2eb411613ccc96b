"""The list of workflows shows their arguments, and can be searched and filtered."""

from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from api_fakes import Api, serving

from quorate import Client
from quorate.testing import local_node

TRACE = f"00-{'ab' * 16}-{'cd' * 8}-01"


async def start(api: Api, name: str, payload: Any, queue: str = "default", **fields: Any) -> None:
    steps = [
        {"id": "prepare", "name": "t", "queue": queue},
        {"id": "read", "name": "t", "queue": queue, "after": ["prepare"]},
        {"id": "load", "name": "t", "queue": queue, "payload": payload},
    ]
    answer = await api("POST", "/v1/workflows", {"name": name, "steps": steps, **fields})
    assert answer.status == 201, answer


async def listed(api: Api, field: str = "name", **filters: Any) -> list[Any]:
    return [item[field] for item in (await api.get(f"/v1/workflows?{urlencode(filters)}"))["items"]]


async def test_a_search_finds_names_keys_and_arguments(api: Api) -> None:
    await start(api, "Import", {"customer": "Acme"}, traceparent=TRACE)
    await start(api, "export", "x" * 600 + "acme", key="night-7")
    await start(api, "huge", "acme" * 20_000)
    assert await listed(api, "payload") == [None, f'"{"x" * 499} ...', {"customer": "Acme"}]
    assert await listed(api, search="ACME") == ["export", "Import"]
    assert await listed(api, search="impo") == ["Import"]
    assert await listed(api, search="night") == ["export"]
    page = await api.get("/v1/workflows?search=acme&limit=1")
    assert await listed(api, search="acme", cursor=page["next_cursor"]) == ["Import"]


async def test_encrypted_arguments_are_searched_in_plain_text(tmp_path: Path) -> None:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
        await start(api, "secret", {"customer": "acme"}, queue="red.etl")
        assert await listed(api, "payload", search="acme") == [{"customer": "acme"}]
        assert await listed(api, search="qbox") == []


async def test_a_list_is_filtered_by_template(api: Api) -> None:
    steps = [{"id": "a", "name": "t", "payload": {"$param": "day"}}]
    template = {"parameters": {"day": {"type": "date"}}, "workflow": {"name": "f", "steps": steps}}
    assert (await api("PUT", "/v1/templates/etl", template)).status == 200
    await api("POST", "/v1/templates/etl/submit", {"parameters": {"day": "2026-03-01"}})
    await start(api, "other", 1)
    assert await listed(api, "template") == [None, "etl@1"]
    assert await listed(api, "payload", template="etl") == ["2026-03-01"]
    assert await listed(api, template="etl@1") == ["f"]
    assert await listed(api, template="etl@2") == []


async def test_the_client_filters_by_time_and_a_viewer_cannot_search_arguments() -> None:
    async with local_node() as url, Client(url) as anybody:
        await anybody.upgrade()
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            run = await admin.workflows.submit("f", [{"id": "a", "name": "t", "payload": "acme"}])
            started = datetime.fromisoformat(str(run.created_at))
            later = started + timedelta(milliseconds=1)
            (found,) = (await admin.workflows.list(search="acme", since=started, until=later)).items
            assert found.payload == "acme"
            assert not (await admin.workflows.list(since=later)).items
            assert not (await admin.workflows.list(until=started)).items
            viewer = await admin.access.create("ann", "viewer")
        async with Client(url, key=viewer.key) as ann:
            assert [item.payload for item in (await ann.workflows.list()).items] == [None]
            assert not (await ann.workflows.list(search="acme")).items
