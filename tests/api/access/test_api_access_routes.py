"""Tests every route of the OpenAPI document with every role, a wrong key and no key."""

import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, get_args

import pytest
from api_fakes import Api, serving

from cluster.api.auth import auth_middleware
from cluster.api.dashboard import job_count_event_stream
from cluster.api.http.route_table import TABLE
from cluster.services.access.role_permissions import ROLES, RequiredPermission
from quorate.wire.api_keys import Role

HIDDEN = "a secret payload"
NEEDS = {f"{row.method} {row.path}": row.need for row in TABLE}
# POST routes that only read, and that a viewer may therefore use.
READING_POSTS = {
    "POST /v1/jobs/status", "POST /v1/schedules/preview", "POST /v1/templates/{name}/preview",
    "POST /v1/templates/{name}/plan", "POST /v1/templates/compare", "POST /v1/apps/{name}/plan",
    "POST /v1/tasks/{name}/check",
}  # fmt: skip
BODIES: dict[str, Any] = {
    "POST /v1/jobs": {"name": "t"},
    "POST /v1/jobs/batch": [{"name": "t"}],
    "POST /v1/schedules": {"name": "t", "every_seconds": 60},
    "PUT /v1/schedules/{schedule_id}": {"name": "t", "every_seconds": 60},
    "PUT /v1/calendars/{name}": {"days": ["2027-01-01"]},
    "POST /v1/jobs/cancel": {"ids": ["1"]},
    "POST /v1/jobs/status": {"ids": ["1"]},
    "POST /jobs": {"job_type": "immediate"},
    "POST /v1/keys": {"name": "k", "role": "viewer"},
}


@pytest.fixture
async def closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Api, dict[str, str]]]:
    """Yields a node with access control and some data, and a key for each role."""
    monkeypatch.setattr(job_count_event_stream, "STREAM_SECONDS_MAX", 0.0)
    async with serving(tmp_path) as api:
        await api.submit(payload=HIDDEN)
        await api.bury(payload=HIDDEN)
        await api("PUT", "/v1/schedules/s", {"name": "t", "every_seconds": 60, "payload": HIDDEN})
        opened = await api("POST", "/v1/access/init", {})
        keys = {"admin": opened.json["key"]}
        for role in ("viewer", "submitter", "worker", "operator"):
            made = await api(
                "POST", "/v1/keys", {"name": role, "role": role}, **bearer(keys["admin"])
            )
            keys[role] = made.json["key"]
        yield api, keys


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"} if key else {}


async def operations(api: Api) -> list[tuple[str, str]]:
    document = await api.get("/openapi.json")
    return [(m.upper(), path) for path, methods in document["paths"].items() for m in methods]


async def ask(api: Api, method: str, path: str, key: str) -> Any:
    """Sends a plausible request to the route, with the id of an existing job and schedule."""
    places = {"job_id": "1", "schedule_id": "s", "worker_id": "w1", "key_id": "nobody"}
    url = re.sub(r"{(\w+)}", lambda found: places.get(found[1], "x"), path)
    body = BODIES.get(f"{method} {path}")
    return await api(method, url, {} if body is None and method != "GET" else body, **bearer(key))


def test_every_role_has_its_rights() -> None:
    assert set(ROLES) == set(get_args(Role))


def allowed(need: RequiredPermission, role: str) -> bool:
    rights = ROLES.get(role, frozenset())  # type: ignore[call-overload]
    has_payloads = role in ("submitter", "worker", "admin")
    return need.is_open or (
        not rights.isdisjoint(need.rights) and (has_payloads or not need.payloads)
    )


async def test_every_route_refuses_the_roles_that_the_table_does_not_allow(
    closed: tuple[Api, dict[str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_middleware, "PAUSE_FIRST_S", 0.0)
    api, keys = closed
    state = api.node.raft.state
    refused = 0
    for method, path in await operations(api):
        need = NEEDS[f"{method} {path}"]
        for role in ("", "wrong", *ROLES):
            before = state.digest
            if allowed(need, role):
                continue
            answer = await ask(api, method, path, keys.get(role, role))
            assert answer.status == (403 if role in ROLES else 401), (method, path, role, answer)
            assert answer.code in ("unauthorized", "forbidden")
            assert HIDDEN.encode() not in answer.raw
            assert state.digest == before, (method, path, role)
            refused += 1
    assert refused > 200


@pytest.mark.real
async def test_allowed_roles_are_accepted_and_a_viewer_changes_nothing(
    closed: tuple[Api, dict[str, str]],
) -> None:
    api, keys = closed
    state = api.node.raft.state
    for method, path in await operations(api):
        need, name = NEEDS[f"{method} {path}"], f"{method} {path}"
        if allowed(need, "viewer"):
            before = state.digest
            answer = await ask(api, method, path, keys["viewer"])
            assert answer.status not in (401, 403), (name, answer)
            assert HIDDEN.encode() not in answer.raw, name
            assert state.digest == before, name
            is_reading = method == "GET" or name in READING_POSTS
            assert is_reading or name == "POST /v1/access/logout" or need.is_open, name
        elif "submit" in need.rights:
            answer = await ask(api, method, path, keys["submitter"])
            assert answer.status not in (401, 403), (name, answer)


async def test_the_openapi_document_lists_the_roles_of_a_route(api: Api) -> None:
    document = await api.get("/openapi.json")
    submit = document["paths"]["/v1/jobs"]["post"]
    assert submit["security"] == [{"key": []}, {}]
    assert "submitter or worker or operator or admin" in submit["description"]
    assert "401" in submit["responses"] and "403" in submit["responses"]
    assert document["paths"]["/livez"]["get"]["security"] == []
