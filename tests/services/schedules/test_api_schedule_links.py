"""Tests the follow-up jobs (`on_success`, `on_failure`), keys and locks of a schedule's runs."""

from typing import Any

from api_fakes import Api

FAILURE = {"name": "alert", "payload": {"to": "ann"}, "keys": {"team": "web"}, "locks": ["pager"]}
BODY: dict[str, Any] = {
    "name": "t", "schedule": "0 3 * * *", "max_retries": 0, "on_failure": FAILURE,
}  # fmt: skip


async def put(api: Api, **fields: Any) -> Any:
    answer = await api("PUT", "/v1/schedules/nightly", {**BODY, **fields})
    assert answer.status in (200, 201), answer.json
    return answer.json


async def test_a_failed_run_starts_its_follow_up_job(api: Api) -> None:
    worker = await api.worker(tasks=("t", "alert"))
    await put(api)
    run = (await api("POST", "/v1/schedules/nightly/trigger")).json["job_id"]
    await worker.take()
    failure = {"error": "no file", "error_type": "OSError"}
    assert (await api("PUT", f"/v1/jobs/{run}/fail", failure)).status == 204
    (follower,) = await worker.take()
    job = await api.get(f"/v1/jobs/{follower.job_id}")
    assert (job["name"], job["payload"]["to"], job["keys"]) == ("alert", "ann", {"team": "web"})
    assert (job["payload"]["job"]["id"], job["payload"]["job"]["status"]) == (run, "failed")


async def test_follow_ups_are_part_of_the_definition(api: Api) -> None:
    assert (await put(api))["outcome"] == "created"
    assert (await put(api))["outcome"] == "unchanged"
    shown = await api.get("/v1/schedules/nightly")
    assert shown["on_success"] is None
    assert {name: shown["on_failure"][name] for name in FAILURE} == FAILURE
    same = await api("PATCH", "/v1/schedules/nightly", {"on_failure": shown["on_failure"]})
    assert same.json["outcome"] == "unchanged"
    other = await api("PATCH", "/v1/schedules/nightly", {"priority": 1})
    assert other.json["on_failure"] == shown["on_failure"]
    assert [each["field"] for each in other.json["changes"]] == ["priority"]
    gone = await api("PATCH", "/v1/schedules/nightly", {"on_failure": None})
    assert gone.json["on_failure"] is None
    assert [each["field"] for each in gone.json["changes"]] == ["on_failure"]


async def test_an_invalid_follow_up_is_refused_with_its_pointer(api: Api) -> None:
    answer = await api("POST", "/v1/schedules", {**BODY, "on_failure": {"payload": 7}})
    assert (answer.status, answer.json["errors"][0]["pointer"]) == (422, "/on_failure/name")


async def test_keys_costs_and_locks_are_part_of_the_definition(api: Api) -> None:
    worker = await api.worker(tasks=("t",))
    needs = {"keys": {"team": "web"}, "costs": {"team": 2}, "locks": ["pager"]}
    assert {name: (await put(api, **needs))[name] for name in needs} == needs
    assert (await put(api, **needs))["outcome"] == "unchanged"
    await api("POST", "/v1/schedules/nightly/trigger")
    (run,) = await worker.take()
    job = await api.get(f"/v1/jobs/{run.job_id}")
    assert job["keys"] == needs["keys"]
    assert (await api.get("/v1/locks/pager"))["name"] == "pager"
    other = await api("PATCH", "/v1/schedules/nightly", {"keys": None, "costs": None})
    assert (other.json["keys"], other.json["locks"]) == (None, needs["locks"])
    assert [each["field"] for each in other.json["changes"]] == ["keys", "costs"]


async def test_a_job_request_with_a_schedule_keeps_resources_and_keys(api: Api) -> None:
    body = {"name": "t", "schedule": "0 3 * * *", "resources": {"gpu": 1}, "keys": {"team": "web"}}
    made = (await api("POST", "/v1/jobs", body)).json
    shown = await api.get(f"/v1/schedules/{made['job_id']}")
    assert (shown["resources"], shown["keys"]) == ({"gpu": 1.0}, {"team": "web"})
