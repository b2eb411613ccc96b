"""Every list that the dashboard shows can be searched and paged on the server."""

from typing import Any

import pytest
from api_fakes import Api

from cluster.services.base import list_search

JOB = {"name": "t"}
YEARLY = {"schedule": "0 0 1 1 *"}
# For each list: the request that creates an item, and the field with the item's name.
LISTS: dict[str, tuple[str, str, Any, str]] = {
    "queues": ("POST", "queues/{}/pause", {}, "name"),
    "tasks": ("POST", "tasks/{}/pause", {}, "name"),
    "limits": ("POST", "limits/customer/{}/pause", {}, "value"),
    "schedules": ("PUT", "schedules/{}", JOB | YEARLY, "id"),
    "templates": ("PUT", "templates/{}", {"job": JOB}, "name"),
    "checkins": ("PUT", "checkins/{}", YEARLY, "name"),
    "alerts": ("PUT", "alerts/{}", {"watch": "failures", "limit": 1, "task": "t"}, "name"),
    "channels": ("PUT", "channels/{}", {"kind": "webhook", "url": "http://127.0.0.1:1/"}, "name"),
}
NAMES = ["a-mail", "b", "c", "d", "e-mail", "f", "g-Mail", "h"]
MAILS = ["a-mail", "e-mail", "g-Mail"]


@pytest.fixture(autouse=True)
def short_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(list_search, "ROWS_PER_SCAN", 2)


async def found(api: Api, path: str, field: str) -> list[str]:
    """Follows the pages, of which only the last may have room left."""
    page = await api.get(f"/v1/{path}&limit=2")
    items = page["items"]
    while cursor := page["next_cursor"]:
        assert len(page["items"]) == 2
        page = await api.get(f"/v1/{path}&limit=2&cursor={cursor}")
        items += page["items"]
    return [each[field] for each in items]


@pytest.mark.parametrize("name", LISTS)
async def test_a_search_covers_all_pages(api: Api, name: str) -> None:
    method, path, body, field = LISTS[name]
    for each in NAMES:
        assert (await api(method, f"/v1/{path.format(each)}", body)).status < 300
    assert await found(api, f"{name}?search=MAIL", field) == MAILS
    assert await found(api, f"{name}?search=mail+g-", field) == ["g-Mail"]
    assert await found(api, f"{name}?search=", field) == NAMES


async def test_paused_keys_are_found_by_their_state(api: Api) -> None:
    await api("PATCH", "/v1/limits/customer/ann", {"concurrency": 1})
    await api("POST", "/v1/limits/customer/bob/pause")
    assert await found(api, "limits?search=paused", "value") == ["bob"]


async def test_workers_are_found_by_name_queue_and_id(api: Api) -> None:
    for name in NAMES:
        offer = {"speaks": [], "name": name, "slots": 1, "tasks": ["t"], "queues": [f"q-{name}"]}
        last = (await api("POST", "/v1/workers", offer)).json["worker_id"]
    assert await found(api, "workers?search=mail", "name") == MAILS
    assert await found(api, "workers?search=q-f", "name") == ["f"]
    assert await found(api, f"workers?search={last}", "name") == ["h"]


async def test_groups_of_failures_have_pages(api: Api) -> None:
    for name in NAMES:
        await fail(api, name, "no good")
    assert await found(api, "dlq/groups?search=mail+good", "name") == MAILS
    assert await found(api, "dlq/groups?search=", "name") == NAMES


async def test_failures_with_different_http_statuses_are_different_groups(api: Api) -> None:
    for message in (
        "HTTP 402 for order 402",
        "HTTP 503 for order 403",
        "HTTP 503 for order 404",
        "Client error '404 Not Found' for url '/orders/500'",
        "429 Client Error: Too Many Requests",
        "status code 502 after 300 ms",
        "GET /orders/7 answered 402: no card",
    ):
        await fail(api, "t", message)
    groups = (await api.get("/v1/dlq/groups"))["items"]
    assert {each["message"]: each["count"] for each in groups} == {
        "HTTP 402 for order #": 1,
        "HTTP 503 for order #": 2,
        "Client error '404 Not Found' for url '/orders/#'": 1,
        "429 Client Error: Too Many Requests": 1,
        "status code 502 after # ms": 1,
        "GET /orders/# answered 402: no card": 1,
    }


async def fail(api: Api, task: str, message: str) -> None:
    job_id = await api.submit(name=task, max_retries=0)
    worker = await api.worker(tasks=(task,))
    await worker.take()
    report = {"attempt": 1, "error": message}
    assert (await api("PUT", f"/v1/jobs/{job_id}/fail", report)).status < 300
    await api.node.registry.leave(worker.id)
