"""Tests that the broker's routes behave on a fast connection as on the ordinary server."""

import asyncio
from typing import Any

import msgspec
import pytest
from acceptor_rig import Served, post
from api_fakes import until

from cluster.api.fast_connections.fast_routes import FAST_ROUTES, FastRoutes
from cluster.consensus import ProposalOutcome, ReadFailure

RECORDS, BROADCASTS = "/v1/broker/records", "/v1/broker/broadcasts"
MESSAGES, REVOCATIONS = "/v1/broker/messages", "/v1/broker/revocations"
READ = f"{RECORDS}/read"
PUT, GET = {"put": {"name": "a", "payload": [1], "final": True}}, {"versions": {"a": 0}}
ORDINARY = "X-Nobody-Knows: this"

bearer = "Authorization: Bearer {key}".format_map


@pytest.fixture
async def routes(served: Served) -> FastRoutes:
    found = served.node.app[FAST_ROUTES]
    for handler in found.handlers.values():
        await handler.load()
    return found


async def ask(served: Served, path: str, body: Any, *headers: str) -> tuple[int, set[str], Any]:
    client = await served.connect()
    raw = body if isinstance(body, bytes) else msgspec.json.encode(body)
    client.send(post(raw, *headers, path=path))
    status, fields, answer = await client.answer()
    return status, {*fields}, answer


async def ask_both(served: Served, *request: Any) -> tuple[int, Any]:
    fast = await ask(served, *request)
    assert fast == await ask(served, *request, ORDINARY)
    return fast[0], fast[2]


async def test_responses_are_those_of_the_ordinary_server(
    served: Served, routes: FastRoutes
) -> None:
    for path, body, status in (
        (RECORDS, PUT, 204),
        (READ, GET, 200),
        (BROADCASTS, {"items": [{"topic": "t", "payload": 1}]}, 204),
        (f"{BROADCASTS}/read", {"topics": {"t": ""}, "cursor": ""}, 200),
        (RECORDS, {"put": {"name": ""}}, 422),
        (RECORDS, b'{"put":{"name":"b","payload":"\xff"}}', 400),
        (READ, b"", 400),
        (READ, "{}".encode("utf-16"), 200),  # This one is declined.
    ):
        assert (await ask_both(served, path, body, "Idempotency-Key: k"))[0] == status
    assert routes.answered_total == 4


async def test_only_a_confirmed_leader_answers(served: Served, routes: FastRoutes) -> None:
    served.node.log.fate = ProposalOutcome.UNKNOWN
    assert (await ask_both(served, RECORDS, PUT))[1]["code"] == "outcome_unknown"
    served.node.log.read_failure = ReadFailure.BEHIND
    assert (await ask_both(served, READ, GET))[0] == 503


async def test_keys_and_tenants_apply(served: Served, routes: FastRoutes) -> None:
    admin = bearer((await ask(served, "/v1/access/init", {}))[2])

    async def key(name: str, role: str = "submitter", **scope: Any) -> str:
        request = {"name": name, "role": role, **scope}
        return bearer((await ask(served, "/v1/keys", request, admin))[2])

    red, blue = await key("red", tenant="red"), await key("blue", tenant="blue")
    assert (await ask(served, RECORDS, PUT, red))[0] == 204
    found = [(await ask_both(served, READ, GET, each))[1]["items"] for each in (red, blue, admin)]
    assert ([*map(len, found)], routes.answered_total) == ([1, 0, 0], 4)
    assert (await ask_both(served, RECORDS, PUT))[0] == 401
    for refused in (await key("v", "viewer"), await key("q", tenant="red", queues=["mail"])):
        assert (await ask_both(served, RECORDS, PUT, refused))[0] == 403


@pytest.mark.parametrize(("tenant", "headers"), [(None, ()), ("red", ()), ("red", (ORDINARY,))])
async def test_a_key_for_a_namespace_stays_inside_it(
    served: Served, routes: FastRoutes, tenant: str | None, headers: tuple[str, ...]
) -> None:
    admin = bearer((await ask(served, "/v1/access/init", {}))[2])
    request = {"name": "k", "role": "worker", "tenant": tenant, "queues": ["shop:*", "cel*", "a:b"]}
    key = bearer((await ask(served, "/v1/keys", request, admin))[2])
    for name in ("shop:a", "shop", "other:a", "celery-task-meta-1", "a:b"):
        for path, body in (
            (RECORDS, {"put": {"name": name, "payload": 1}}),
            (RECORDS, {"delete": ["shop:b", name]}),
            (RECORDS, {"delete_prefixes": [name]}),
            (READ, {"versions": {"shop:b": 0, name: 0}}),
            (READ, {"prefix": name}),
            (READ, {"count": [name]}),
            (BROADCASTS, {"items": [{"topic": name, "payload": 1}]}),
            (f"{BROADCASTS}/read", {"topics": {name: "shop:"}}),
            (f"{BROADCASTS}/read", {"topics": {"records": name}}),
            (REVOCATIONS, {"task_ids": ["t"], "namespace": name}),
        ):
            status = (await ask(served, path, body, key, *headers))[0]
            assert status in ((200, 204) if name == "shop:a" else (403,)), (path, body)
    everything = {"topics": {"shop:a": "", "records": ""}}
    assert (await ask(served, f"{BROADCASTS}/read", everything, key, *headers))[0] == 403


@pytest.mark.parametrize("headers", [(), (ORDINARY,)])
async def test_a_countdown_is_submitted_once_and_cancelled_if_it_is_revoked(
    served: Served, headers: tuple[str, ...]
) -> None:
    async def send(key: str, task_id: str, *more: str) -> None:
        envelope = {"headers": {"task": "t", "id": task_id}, "properties": {}}
        job = {"name": "t", "payload": {"envelope": envelope, "body": []}, "delay_seconds": 60}
        job["metadata"] = {"task_id": task_id}
        assert (await ask(served, MESSAGES, job, f"Idempotency-Key: {key}", *more))[0] == 204

    await send("first", "a", *headers)
    for repeated in ((), (ORDINARY,)):
        await send("first", "a", *repeated)
    for task_id in "bc":
        record = {"name": f"revoked/{task_id}", "payload": [task_id], "ttl_seconds": 60}
        await ask(served, RECORDS, {"put": record | {"pinned": True}}, ORDINARY)
        await ask(served, REVOCATIONS, {"task_ids": [task_id]})
        await send(task_id, task_id, *headers)
    assert served.acceptor.submitted_total == (1 if headers else 4)
    jobs = served.node.parts.raft.state.tables.jobs
    # The jobs 2 and 4 are cancelled, and 3 and 5 are their notices.
    assert [job_id for job_id in range(1, 9) if jobs.get(job_id) is not None] == [1, 3, 5]


async def test_a_wait_ends_with_a_write_or_with_its_client(
    served: Served, routes: FastRoutes
) -> None:
    client = await served.connect()
    client.send(post(b'{"wait_seconds":20}', path=READ))
    waiting = asyncio.create_task(ask(served, READ, GET | {"wait_seconds": 20}))
    await until(lambda: len(routes._calls) == 2)
    await ask(served, RECORDS, PUT, ORDINARY)
    assert (await waiting)[2]["items"][0]["payload"] == [1]
    (left,) = routes._calls.values()
    client.close()
    await left.task
    assert left.has_disconnected() and not routes._calls
