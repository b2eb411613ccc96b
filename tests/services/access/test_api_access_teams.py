"""Tests that a key limited to a team's queues cannot see, change or collide with other teams."""

from typing import Any

import pytest
from api_fakes import Api

Headers = dict[str, str]


@pytest.fixture
async def teams(api: Api) -> tuple[Headers, Headers, Headers]:
    """Returns the request headers of an admin, team red and team blue."""
    first = await api("POST", "/v1/access/init", {})
    found = [first.json["key"]]
    for team in ("red", "blue"):
        body = {"name": team, "role": "operator", "queues": [f"{team}.*"], "payloads": True}
        made = await api("POST", "/v1/keys", body, Authorization=f"Bearer {found[0]}")
        found.append(made.json["key"])
    admin, red, blue = ({"Authorization": f"Bearer {key}"} for key in found)
    return admin, red, blue


async def submit(api: Api, who: Headers, queue: str, **fields: Any) -> Any:
    return await api("POST", "/v1/jobs", {"name": "t", "queue": queue, **fields}, **who)


async def test_a_team_has_every_queue_that_begins_with_its_name(
    api: Api, teams: tuple[Headers, Headers, Headers]
) -> None:
    admin, red, blue = teams
    assert (await submit(api, red, "red.mail")).status == 201
    assert (await submit(api, blue, "blue.mail")).status == 201
    for queue in ("redmail", "default", "blue.mail"):
        assert (await submit(api, red, queue)).code == "forbidden"
    shown = await api.get("/v1/queues", **red)
    assert [queue["name"] for queue in shown["items"]] == ["red.mail"]
    assert (await api("POST", "/v1/queues/blue.mail/purge", **red)).code == "forbidden"
    assert len((await api.get("/v1/queues", **admin))["items"]) == 2


async def test_a_list_finds_the_few_jobs_of_a_team_among_many(
    api: Api, teams: tuple[Headers, Headers, Headers]
) -> None:
    _, red, blue = teams
    ids = []
    for _ in range(3):
        ids.append((await submit(api, red, "red.mail")).json["id"])
        many = [{"name": "t", "queue": "blue.mail"}] * 600
        assert (await api("POST", "/v1/jobs/batch", many, **blue)).status == 201
    found, cursor, pages = [], "", 0
    while cursor is not None:
        page = await api.get(f"/v1/jobs?limit=2&cursor={cursor}", **red)
        assert len(page["items"]) <= 2
        found += [job["id"] for job in page["items"]]
        cursor, pages = page["next_cursor"], pages + 1
    assert (found, pages) == (ids[::-1], 2)


async def test_unique_and_idempotency_keys_of_teams_do_not_collide(
    api: Api, teams: tuple[Headers, Headers, Headers]
) -> None:
    _, red, blue = teams
    theirs = await submit(api, blue, "blue.mail", unique_key="order-7", payload="secret")
    assert (theirs.status, theirs.json["unique_key"]) == (201, "order-7")
    for choice, status in (("reject", 201), ("return", 200), ("replace", 201)):
        mine = await submit(api, red, "red.mail", unique_key="order-7", on_conflict=choice)
        assert (mine.status, mine.json["payload"]) == (status, None), choice
    assert (await api.get(f"/v1/jobs/{theirs.json['id']}", **blue))["status"] == "pending"
    again = await submit(api, blue, "blue.mail", unique_key="order-7")
    assert (again.status, again.json["id"]) == (200, theirs.json["id"])
    seen = await api.get("/v1/jobs?name=t&unique_key=order-7", **blue)
    assert [job["id"] for job in seen["items"]] == [theirs.json["id"]]
    batch = [{"name": "t", "queue": "red.mail", "unique_key": "order-7"}]
    assert (await api("POST", "/v1/jobs/batch", batch, **red)).status in (200, 201)
    answers = [
        await api(
            "POST", "/v1/jobs", {"name": "t", "queue": f"{team}.x"}, Idempotency_Key="k", **who
        )
        for team, who in (("blue", blue), ("red", red), ("red", red))
    ]
    assert [answer.status for answer in answers] == [201, 201, 201]
    assert answers[0].json["id"] != answers[1].json["id"] == answers[2].json["id"]


async def test_schedules_belong_to_the_team_of_their_queue(
    api: Api, teams: tuple[Headers, Headers, Headers]
) -> None:
    admin, red, blue = teams
    schedule = {"name": "t", "every_seconds": 60, "queue": "blue.mail"}
    assert (await api("PUT", "/v1/schedules/nightly", schedule, **blue)).status == 201
    assert (await api("PUT", "/v1/schedules/mine", schedule, **red)).code == "forbidden"
    before = api.node.raft.state.digest
    mine = {**schedule, "queue": "red.mail"}
    for method, path, body in (
        ("GET", "", None), ("PUT", "", mine), ("PATCH", "", {"priority": 1}), ("DELETE", "", None),
        ("POST", "/pause", None), ("POST", "/trigger", None), ("GET", "/runs", None),
        ("GET", "/next", None), ("POST", "/diff", {}),
    ):  # fmt: skip
        answer = await api(method, f"/v1/schedules/nightly{path}", body, **red)
        assert answer.code == "forbidden", (method, path, answer)
    assert api.node.raft.state.digest == before
    assert (await api("PUT", "/v1/schedules/red", mine, **red)).status == 201
    for who, ids in ((red, ["red"]), (blue, ["nightly"]), (admin, ["nightly", "red"])):
        shown = await api.get("/v1/schedules", **who)
        assert [each["id"] for each in shown["items"]] == ids
    moved = await api("PATCH", "/v1/schedules/red", {"queue": "blue.mail"}, **red)
    assert moved.code == "forbidden"
    moved = await api("POST", "/v1/schedules/red/trigger", {"queue": "blue.mail"}, **red)
    assert moved.code == "forbidden"


async def test_bulk_operations_affect_only_the_teams_own_jobs(
    api: Api, teams: tuple[Headers, Headers, Headers]
) -> None:
    admin, red, blue = teams
    theirs = (await submit(api, blue, "blue.mail")).json["id"]
    mine = (await submit(api, red, "red.mail")).json["id"]
    ids = {"ids": [theirs, mine, "999"]}
    for path in ("/v1/jobs/cancel", "/v1/jobs/retry", "/v1/dlq/replay", "/v1/dlq/purge"):
        items = (await api("POST", path, ids, **red)).json["items"]
        assert (items[0]["ok"], items[0]["code"]) == (False, "unknown_job"), path
        everything = await api("POST", path, {"filter": {"name": "t"}}, **red)
        assert theirs not in [item["id"] for item in everything.json["items"]], path
        others = {"filter": {"queue": "blue.mail"}}
        assert (await api("POST", path, others, **red)).code == "forbidden", path
    assert (await api("POST", "/v1/dlq/purge", {"all": True}, **red)).json["count"] == 0
    assert (await api.get(f"/v1/jobs/{theirs}", **admin))["status"] == "pending"
    assert (await api.get(f"/v1/jobs/{mine}", **admin))["status"] == "cancelled"


async def test_dead_letters_of_others_are_not_shown(
    api: Api, teams: tuple[Headers, Headers, Headers]
) -> None:
    admin, red, _ = teams
    job = (await submit(api, admin, "default", max_retries=0)).json["id"]
    worker = (await api("POST", "/v1/workers", {"speaks": [], "tasks": ["t"]}, **admin)).json[
        "worker_id"
    ]
    await api("POST", f"/v1/workers/{worker}/poll", **admin)
    await api("PUT", f"/v1/jobs/{job}/fail", {"attempt": 1, "error": "x"}, **admin)
    assert (await api("GET", f"/v1/dlq/{job}", **admin)).status == 200
    assert (await api("GET", f"/v1/dlq/{job}", **red)).code == "unknown_job"
    assert len((await api.get("/v1/dlq/groups", **admin))["items"]) == 1
    for path in ("/v1/dlq", "/v1/dlq/groups", "/v1/dlq?queue=red.mail"):
        assert (await api.get(path, **red))["items"] == []
    assert (await api("GET", "/v1/dlq?queue=default", **red)).code == "forbidden"
    assert (await api("GET", f"/v1/workers/{worker}", **red)).code == "unknown_worker"
