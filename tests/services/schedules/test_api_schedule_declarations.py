"""The options that a schedule's request left out follow the declaration of its task."""

from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, continuing, serving
from tenants_rig import Tenants

from cluster.services.schedules import inherited_task_options
from cluster.services.schedules.task_defaults_sync import TaskDefaultsSyncer

PATH = "/v1/schedules/s"
HOURLY = {"name": "t", "every_seconds": 3600}
MAIL = {"queue": "mail", "max_retries": 20}


async def declare(api: Api, options: Any, task: str = "t", **key: Any) -> None:
    api.node.wall.advance(1)
    body = {"queues": ["default", "mail"], "tasks": {task: options}}
    assert (await api("POST", "/v1/tasks", body, **key)).json["refused"] == []


async def options(api: Api, path: str = PATH, **key: Any) -> tuple[str, int]:
    shown = (await api("GET", path, **key)).json
    return shown["queue"], shown["max_retries"]


async def test_a_schedule_follows_each_declaration_and_keeps_its_next_run(api: Api) -> None:
    first = (await api("PUT", PATH, {**HOURLY, "payload": [1], "priority": 5})).json
    rich = {"priority": 1, "locks": ["a"], "tags": ["x"], "total_timeout_seconds": 60}
    await declare(api, {**MAIL, **rich, "on_failure": {"name": "alert"}})
    shown = await api.get(PATH)
    assert {name: shown[name] for name in MAIL | rich} == {**MAIL, **rich, "priority": 5}
    assert shown["on_failure"]["name"] == "alert"
    await declare(api, {**MAIL, "max_retries": 11})
    job_id = (await api("POST", f"{PATH}/trigger", {})).json["job_id"]
    assert await options(api, f"/v1/jobs/{job_id}") == ("mail", 11)
    await api("DELETE", "/v1/tasks/t/options")
    last = await api.get(PATH)
    for name in (*MAIL, *rich, "on_failure", "payload", "next_run", "anchor"):
        assert last[name] == first[name]


async def test_a_follow_up_job_follows_its_own_task_and_a_pause_stays(api: Api) -> None:
    follow_up = {"name": "alert", "priority": 4, "payload": {"to": "ann"}}
    await api("PUT", PATH, {**HOURLY, "on_failure": follow_up, "paused": True})
    await declare(api, {**MAIL, "priority": 1}, "alert")
    shown = await api.get(PATH)
    assert shown["on_failure"].items() >= {**follow_up, **MAIL}.items()
    assert (shown["queue"], shown["status"]) == ("default", "paused")


async def test_giving_the_current_value_pins_it_and_null_releases_it(api: Api) -> None:
    await declare(api, MAIL)
    version = (await api("PUT", PATH, HOURLY)).json["version"]
    assert (await api("PATCH", PATH, {"max_retries": 20})).json["version"] == version
    await declare(api, {"max_retries": 11})
    assert await options(api) == ("default", 20)
    await api("PATCH", PATH, {"max_retries": None})
    assert await options(api) == ("default", 11)
    await declare(api, MAIL, "other")
    assert (await api("PATCH", PATH, {"name": "other"})).json["max_retries"] == 20


async def test_an_older_schedule_stays_until_it_is_put_again(tmp_path: Path) -> None:
    """Release 0.7.0 wrote the log at feature level 11, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "schedule") as (api, version):
        await declare(api, MAIL)
        assert (await options(api), (await api.get(PATH))["version"]) == (("default", 3), version)
        await api("PATCH", PATH, {"max_retries": None})
        await declare(api, {**MAIL, "max_retries": 11})
        assert await options(api) == ("default", 11)
        await api("PUT", PATH, HOURLY)
        assert await options(api) == ("mail", 11)


async def test_a_schedule_of_a_template_follows_through_its_versions(api: Api) -> None:
    await api("PUT", "/v1/templates/p", {"schedule": {**HOURLY, "id": "s"}})
    assert (await api("POST", "/v1/templates/p/submit", {})).status == 201
    await declare(api, {**MAIL, "tags": ["x"]})
    assert await options(api) == ("mail", 20)
    await api("PUT", "/v1/templates/p", {"schedule": {**HOURLY, "id": "s", "priority": 2}})
    moved = await api("POST", "/v1/templates/p/activate", {"version": 2, "pending": True})
    assert moved.status == 200, moved.json
    await declare(api, {"max_retries": 11, "priority": 9})
    shown = await api.get(PATH)
    assert (await options(api), shown["priority"]) == (("default", 11), 2)
    assert [tag.partition(":")[0] for tag in shown["tags"]] == ["template"]


async def test_a_schedule_stays_in_the_queues_of_its_key(tenants: Tenants) -> None:
    api, red = tenants.api, tenants.keys["red"]
    limited = await tenants.key("red", role="submitter", queues=["default"])
    await api("PUT", PATH, HOURLY, **limited)
    await api("PUT", "/v1/schedules/free", HOURLY, **red)
    await api("PUT", PATH, HOURLY, **tenants.keys["blue"])
    assert (await api("PATCH", PATH, {"priority": 1}, **red)).status == 200
    await declare(api, {**MAIL, "on_failure": {"name": "alert", "queue": "mail"}}, **red)
    assert await options(api, **red) == ("default", 20)
    assert (await tenants.get("red", PATH))["on_failure"] is None
    assert await options(api, "/v1/schedules/free", **red) == ("mail", 20)
    assert await options(api, **tenants.keys["blue"]) == ("default", 3)
    # An operator's change does not take the schedule out of its tenant.
    change = {"on_success": {"name": "x", "queue": "red.default"}}
    changed = await tenants("cluster", "PATCH", "/v1/schedules/red.free", change)
    assert changed.json["queue"] == "red.mail"
    await declare(api, {**MAIL, "max_retries": 11}, **red)
    assert await options(api, "/v1/schedules/free", **red) == ("mail", 11)


async def test_payloads_stay_encrypted(tmp_path: Path) -> None:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        tenants = Tenants(api)
        await tenants.open()
        await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
        await tenants("red", "PUT", PATH, {**HOURLY, "payload": "ann@a"})
        follow_up = {"name": "alert", "payload": {"to": "ann@b"}}
        await declare(api, {**MAIL, "on_failure": follow_up}, **tenants.keys["red"])
        shown, tables = await tenants.get("red", PATH), api.node.raft.state.tables
        assert (shown["payload"], shown["on_failure"]["payload"]) == ("ann@a", {"to": "ann@b"})
        assert "ann@" not in repr((tables.schedules["red.s"], tables.schedule_links.find("red.s")))


async def test_the_leader_updates_the_schedules_that_a_declaration_left_over(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inherited_task_options, "IN_REQUEST_MAX", 0)
    await api("PUT", PATH, HOURLY)
    await api("PUT", "/v1/schedules/deleted", HOURLY)
    undo_id = (await api("DELETE", "/v1/schedules/deleted")).headers["X-Quorate-Undo"]
    await declare(api, MAIL)
    assert (await api("POST", f"/v1/undo/{undo_id}", {})).status == 200
    follower = TaskDefaultsSyncer(lambda: api.node.parts)
    await follower.receive(None)
    follower._cancel_timer()
    assert await options(api) == await options(api, "/v1/schedules/deleted") == ("mail", 20)


def chain_of(job: dict[str, Any], length: int) -> dict[str, Any]:
    return job if length == 1 else {**job, "on_success": chain_of(job, length - 1)}


@pytest.mark.parametrize("job", [{"name": "alert"}, {"command": ["true"]}])
async def test_a_longer_chain_does_not_enlarge_the_record_of_options(api: Api, job: Any) -> None:
    sizes = []
    for length in (20, 200):
        await api("PUT", PATH, {**HOURLY, "on_success": chain_of(job, length)})
        assert str(await api.get(PATH)).count("'on_success': {") == length
        sizes.append(
            sum(map(len, inherited_task_options.omitted_options(api.node.parts, "s").given))
        )
    assert sizes[0] == sizes[1]


async def test_the_end_of_a_long_chain_keeps_its_options(api: Api) -> None:
    await declare(api, {"max_retries": 20}, "alert")
    await api("PUT", PATH, {**HOURLY, "on_success": chain_of({"name": "alert", "priority": 5}, 12)})
    await api("PATCH", PATH, {"priority": 2})
    await declare(api, {"max_retries": 11, "priority": 1, "total_timeout_seconds": 60}, "alert")
    job, found = await api.get(PATH), []
    while job := job.get("on_success"):
        found.append((job["max_retries"], job["priority"], job.get("total_timeout_seconds")))
    assert found == [(11, 5, 60)] * 8 + [(20, 5, None)] * 4


async def test_an_option_that_was_given_as_empty_stays_empty(api: Api) -> None:
    declared = {
        "tags": ["x"], "locks": ["a"], "keys": {"k": "v"}, "costs": {"k": 2},
        "resources": {"gpu": 1}, "requires": {"a": "b"}, "avoids": {"c": "d"},
        "prefers": {"e": "f"}, "metadata": {"g": "h"}, "description": "text",
    }  # fmt: skip
    empty = {name: type(value)() for name, value in declared.items()}
    body = {**HOURLY, **empty, "on_failure": {"name": "t", **empty}}
    assert (await api("PUT", PATH, body)).status == 201
    await declare(api, {**declared, "max_retries": 11})
    schedule = await api.get(PATH)
    for job in (schedule, schedule["on_failure"]):
        assert job["max_retries"] == 11
        assert [name for name in declared if job.get(name)] == []


@pytest.mark.parametrize("method", ["PATCH", "PUT"])
async def test_a_new_interval_keeps_the_anchor(api: Api, method: str) -> None:
    before = (await api("PUT", PATH, {**HOURLY, "anchor": "2020-01-01T02:00:00Z"})).json
    after = (await api(method, PATH, {"name": "t", "every_seconds": 7200})).json
    assert (after["every_seconds"], after["anchor"]) == (7200, before["anchor"])


async def test_a_new_interval_keeps_an_anchor_that_differs_from_the_start(api: Api) -> None:
    times = {"anchor": "2020-01-01T02:00:00Z", "start_at": "2020-02-01T00:00:00Z"}
    before = (await api("PUT", PATH, {**HOURLY, **times})).json
    assert (await api("PATCH", PATH, {"every_seconds": 7200})).json["anchor"] == before["anchor"]
    assert (await api("PATCH", PATH, {"schedule": "0 2 * * *"})).json["anchor"] is None
