"""Tests what the API says about workflows, templates, schedules and applications."""

from typing import Any
from urllib.parse import quote

import pytest
from api_fakes import Api

from cluster.actors.alerts.notification_worker import WORKER
from quorate import Scheduler
from quorate.application.manifest import manifest_of
from quorate.wire.contracts import Contract


async def test_workflows_are_found_with_the_filters_of_jobs(api: Api) -> None:
    async def start(name: str, payload: Any, day: str = "", **step: Any) -> str:
        body = {"name": name, "steps": [{"id": "a", "name": "t", "payload": payload, **step}]}
        if day:
            body["logical_time"] = {"nominal_at": f"{day}T00:00:00Z"}
        answer = await api("POST", "/v1/workflows", body)
        assert answer.status == 201, answer.json
        return str(answer.json["id"])

    async def found(search: str) -> list[str]:
        page = await api.get(f"/v1/workflows?search={quote(search)}")
        return [each["name"] for each in page["items"]]

    await start("lone", 4777, contract=Contract("digest", ("customer",)).text)
    await start("pair", {"shop": "New York", "size": 77}, queue="mail", tags=["nightly"])
    await start("dated", None, "2030-03-04")
    by_id = await start("other", {"shop": "Rome", "size": 77})
    assert await found("customer=4777") == await found("args:customer=4777") == ["lone"]
    assert await found("order=4777") == []
    assert await found('size=77 shop="New York"') == await found("new york") == ["pair"]
    assert await found("args:size=77 args:shop=Rome") == ["other"]
    assert await found("2030-03-04") == await found("name:dated") == ["dated"]
    assert await found(f"#{by_id}") == ["other"]
    assert "other" in await found(by_id)
    assert await found("queue:mail tag:nightly") == ["pair"]
    assert await found("queue:mail tag:weekly") == []


def shop() -> Scheduler:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(name="ship")
    def ship(order: int, carrier: str, at_once: bool = False) -> None: ...

    flow = app.workflow("shipping")
    flow.add(ship)
    app.template()(flow)
    return app


async def announce(api: Api, release: str) -> str:
    body = {"manifest": manifest_of(shop(), release), "queues": ["default"], "starts_worker": True}
    assert (await api("POST", "/v1/apps/shop/versions", body)).status == 200
    versions = (await api.get("/v1/apps/shop"))["versions"]
    return next(each["id"] for each in versions if each["release"] == release)


async def test_a_workflows_template_has_no_borrowed_description(api: Api) -> None:
    await announce(api, "1")
    assert not (await api.get("/v1/templates/shipping"))["description"]


async def test_the_parameters_of_a_template_keep_their_order(api: Api) -> None:
    await announce(api, "1")
    assert [*(await api.get("/v1/templates/shipping"))["parameters"]] == [
        "order",
        "carrier",
        "at_once",
    ]
    job = {"name": "t", "payload": [{"$param": "z"}, {"$param": "a"}]}
    await api("PUT", "/v1/templates/by-hand", {"job": job, "parameters": {"z": {}, "a": {}}})
    assert [*(await api.get("/v1/templates/by-hand"))["parameters"]] == ["z", "a"]


async def test_a_return_to_an_earlier_version_is_a_rollback(api: Api) -> None:
    old = await announce(api, "1")
    new = await announce(api, "2")
    for version in (new, old, new):
        assert (await api("PUT", "/v1/apps/shop/pin", {"version": version})).status == 200
    deploys = (await api.get("/v1/apps/shop"))["deploys"]
    assert [each["is_rollback"] for each in deploys] == [False, True, False, False]


@pytest.mark.parametrize(
    ("value", "text"), [(2_000_000, "at most 1234567"), (0, "at least 0.000001")]
)
async def test_bounds_are_written_in_full(api: Api, value: int, text: str) -> None:
    parameters = {"n": {"type": "number", "minimum": 0.000001, "maximum": 1234567}}
    job = {"name": "t", "payload": {"$param": "n"}}
    await api("PUT", "/v1/templates/t", {"job": job, "parameters": parameters})
    refused = await api("POST", "/v1/templates/t/submit", {"parameters": {"n": value}})
    assert refused.json["detail"].endswith(text)


async def test_the_note_of_a_pause_is_shown_as_written(api: Api) -> None:
    await api("PUT", "/v1/schedules/s", {"name": "t", "schedule": "0 0 1 1 *"})
    await api("POST", "/v1/schedules/s/pause", {"note": "holiday"})
    assert (await api.get("/v1/schedules/s/timeline"))["events"][0]["text"] == "paused: holiday"


async def test_the_sender_of_notifications_is_no_worker(api: Api) -> None:
    await api.worker(slots=3)
    await api.worker(WORKER.slots, queues=WORKER.queues, tasks=WORKER.tasks)
    assert [each["slots"] for each in (await api.get("/v1/workers"))["items"]] == [3]
    stats = await api.get("/v1/stats")
    assert (stats["active_workers"], stats["slots_total"]) == (1, 3)


async def test_a_replay_whose_jobs_have_finished_offers_no_undo(api: Api) -> None:
    job_id = await api.bury()
    await api("POST", "/v1/dlq/replay", {"ids": [job_id]})
    assert len((await api.get("/v1/undo"))["items"]) == 1
    await (await api.worker()).take()
    await api("PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 2})
    assert (await api.get("/v1/undo"))["items"] == []


async def test_a_replay_names_the_unique_key_as_its_obstacle(api: Api) -> None:
    job_id = await api.bury(unique_key="k")
    await api.submit(unique_key="k")
    (item,) = (await api("POST", "/v1/dlq/replay", {"ids": [job_id]})).json["items"]
    assert item["detail"].startswith("Another job")
