"""Tests what the API says about workflows, templates, schedules and applications."""

from typing import Any
from urllib.parse import quote

import pytest
from api_fakes import Api

from cluster.actors.alerts.notification_worker import WORKER
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.base.command_results import Rejected
from cluster.machine.stored.applications.commands import PinVersion
from cluster.machine.stored.workflows.commands import RetryWorkflow
from cluster.services.base.errors import problem_from_rejection
from quorate import Client, Scheduler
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


async def start_run(api: Api, name: str, headers: Any = None, **step: Any) -> None:
    body = {"name": name, "steps": [{"id": "a", "name": "t", "max_retries": 0, **step}]}
    assert (await api("POST", "/v1/workflows", body, **headers or {})).status == 201


async def runs_matching(api: Api, search: str, **headers: str) -> list[str]:
    page = await api.get(f"/v1/workflows?search={quote(search)}", **headers)
    return [each["name"] for each in page["items"]]


async def new_key(api: Api, admin: dict[str, str], name: str, role: str) -> dict[str, str]:
    created = await api("POST", "/v1/keys", {"name": name, "role": role}, **admin)
    return {"Authorization": f"Bearer {created.json['key']}"}


async def admin_key(api: Api) -> dict[str, str]:
    async with Client(api.url) as client:
        return {"Authorization": f"Bearer {(await client.access.init()).key}"}


async def test_workflows_are_found_by_the_notes_of_their_steps(api: Api) -> None:
    await start_run(api, "noted", metadata={"order": "42"}, description="Monthly invoice")
    await start_run(api, "other", metadata={"order": "421"}, description="Invoices")
    await start_run(api, "plain")
    for search in (
        "metadata:order=42",
        "metadata:order:42",
        "description:invoice",
        'description:"invoice monthly" metadata:order=42',
        "description:monthly name:noted",
    ):
        assert await runs_matching(api, search) == ["noted"], search
    assert await runs_matching(api, "metadata:order=421 description:monthly") == []


async def test_workflows_are_found_by_their_creator(api: Api) -> None:
    admin = await admin_key(api)
    for name in ("ann", "anna"):
        await start_run(api, f"of-{name}", await new_key(api, admin, name, "submitter"))
    assert await runs_matching(api, "created_by:ann", **admin) == ["of-ann"]


async def test_workflows_are_found_by_the_errors_that_the_caller_may_see(api: Api) -> None:
    await start_run(api, "declined")
    await start_run(api, "waiting", queue="other")
    worker = await api.worker()
    (job,) = await worker.take()
    await api.node.registry.fail(worker.id, [AttemptError(job.job_id, 1, "ValueError", "no card")])
    assert await runs_matching(api, 'error:"No card"') == ["declined"]
    assert await runs_matching(api, "error:timeout") == []
    viewer = await new_key(api, await admin_key(api), "vera", "viewer")
    assert await runs_matching(api, "error:card", **viewer) == []
    assert await runs_matching(api, "error:ValueError", **viewer) == ["declined"]


@pytest.mark.parametrize(
    ("search", "advice"),
    [("group:4f2a", "Use error:"), ("metadata:order", "a name and its value")],
)
async def test_a_filter_that_no_workflow_can_match_is_refused(
    api: Api, search: str, advice: str
) -> None:
    refused = await api("GET", f"/v1/workflows?search={quote(search)}")
    assert refused.code == "validation"
    assert advice in refused.json["detail"]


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


async def test_a_new_schedule_names_its_id_as_the_obstacle(api: Api) -> None:
    schedule = {"id": "nightly", "name": "t", "schedule": "0 0 1 1 *"}
    assert (await api("POST", "/v1/schedules", schedule)).status == 201
    refused = await api("POST", "/v1/schedules", schedule)
    assert (refused.code, refused.pointer) == ("conflict", "/id")
    assert refused.json["detail"].startswith("A schedule with this id already exists.")


@pytest.mark.parametrize(
    ("command", "noun"), [(PinVersion("shop"), "application"), (RetryWorkflow(1), "workflow")]
)
def test_a_conflict_with_a_concurrent_request_names_its_resource(command: Any, noun: str) -> None:
    assert noun in problem_from_rejection(Rejected.CONFLICT, about=command).detail
