"""Tests that cached plans and waits on a fast connection behave like the ordinary server."""

import asyncio
from itertools import count
from random import Random
from typing import Any

import msgspec
import pytest
from acceptor_rig import RawClient, Served, post
from api_fakes import until

from cluster.api.fast_connections import fast_connection_acceptor, fast_result_waits
from cluster.api.fast_connections import validated_options_cache as one
from cluster.api.fast_connections.new_job_answer import NewJobAnswers
from cluster.machine.commands import AssignJobs, RegisterWorker, RemoveWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.services.jobs.lookup_and_listing import find_and_describe_job, public_id_of
from quorate import Client

ORDINARY = "X-Nobody-Knows: this"
_numbers = count()


def request(method: str, path: str, body: Any = None, *more: str) -> bytes:
    if body is None:
        return "\r\n".join([f"{method} {path} HTTP/1.1", "Host: here", *more, "", ""]).encode()
    return method.encode() + post(msgspec.json.encode(body), *more, path=path)[4:]


async def ask(served: Served, method: str, path: str, body: Any = None, *more: str) -> Any:
    """Asks the ordinary server over a connection of its own."""
    client = await served.connect()
    client.send(request(method, path, body, *more, ORDINARY))
    status, _, answer = await client.answer()
    assert status < 300, answer
    return answer


async def submit(client: RawClient, job: bytes, *more: str) -> tuple[int, Any]:
    key = f"Idempotency-Key: k{next(_numbers)}"
    client.send(post(b"[%b]" % job, key, *more, path="/v1/jobs/batch"))
    status, _, answer = await client.answer()
    return status, answer


async def open_access(served: Served) -> str:
    first = await ask(served, "POST", "/v1/access/init", {})
    return f"Authorization: Bearer {first['key']}"


async def new_key(served: Served, admin: str, **fields: Any) -> tuple[str, str]:
    made = await ask(served, "POST", "/v1/keys", {"name": "k", "role": "admin", **fields}, admin)
    return f"Authorization: Bearer {made['key']}", made["id"]


TRACE = b'"traceparent":"00-%b-%b-01"' % (b"a" * 32, b"b" * 16)
JOBS = [
    b'{"name":"t"}',
    b'{"name":"t","payload":null}',
    b'{"payload":{ \t "a":"\xc3\xa4"},"name":"t"}',
    b'{"name":"t","payload":1,%b}' % TRACE,
    b'{"name":"t","payload":2,"queue":"mail","priority":"high","tags":["a"]}',
    b'{"name":"t","max_retries":0,"timeout_seconds":5,"retry":{"strategy":"fixed"}}',
    b'{"name":"t","payload":{"$secret":"a"}}',
    b'{"name":"t","payload":"\xff"}',
    b'{"name":"t","payload":%b}' % (b"[" * 300 + b"]" * 300),
    b'{"name":"t","payload":"%b"}' % (b"x" * 100_000),
    b'{"name":"t","priority":99}',
    b'{"name":"t","priority":true}',
    b'{"name":"t","traceparent":"none"}',
    b'{"payload":1}',
]


async def test_a_planned_job_is_the_job_that_the_ordinary_server_creates(served: Served) -> None:
    for job in JOBS:
        found = []
        for more in ((ORDINARY,), (), ()):  # The last request uses the cached plan.
            client = await served.connect()
            await submit(client, b'{"name":"t"}')
            status, answer = await submit(client, job, *more)
            row = served.node.raft.state.tables.jobs.get(int(answer.get("ids", [0])[0] or 0))
            found.append(
                (status, answer) if row is None else (status, row.spec_row.spec, row.payload)
            )
        assert found[0] == found[1] == found[2], job[:80]


OPTIONS: dict[str, list[Any]] = {
    "keys": [{"c": "1"}, {"c": "2"}, {"d": "3", "c": "4"}, {"c": "5", "d": "6"}, {}, {"c": " "}],
    "metadata": [{"a": "1"}, {"b": "ä"}, {}, {"a:": "1"}],
    "description": ["one", "two", ""],
}
RARE_OPTIONS = [
    {"costs": {"c": 3}}, {"on_conflict": "reject"}, {"on_conflict": "replace"},
    {"on_conflict": "in_order"}, {"on_conflict": "after"}, {"unique_ttl_seconds": 5},
    {"delay_seconds": 9}, {"queue_timeout_seconds": 9}, {"queue": "red.default"}, {"command": "ls"},
]  # fmt: skip


@pytest.mark.parametrize("seed", range(3))
async def test_jobs_with_options_are_those_that_the_ordinary_server_creates(
    served: Served, seed: int
) -> None:
    admin, state = await open_access(served), served.node.raft.state
    callers = [admin]
    for scope in [
        {"queues": ["default"], "role": "submitter", "payloads": True},
        {"tenant": "red"},
    ][:seed]:
        callers.append((await new_key(served, admin, **scope))[0])
    defaults = {"keys": {"c": "0"}, "costs": {"c": 2}, "description": "d", "metadata": {"m": "0"}}
    await ask(served, "POST", "/v1/tasks", {"queues": ["default"], "tasks": {"u": defaults}}, admin)

    def stored(job_id: int, first_id: int, mark: str) -> object:
        job, tables = state.tables.jobs.get(job_id), state.tables
        return job and (
            job_id - first_id, job.spec_row.spec, job.payload, job.state,
            tables.job_keys.of(job_id), tables.job_notes.of(job_id),
            job.extra and (job.extra.unique_key.replace(mark, ""), job.extra.unique_ttl_ms),
        )  # fmt: skip

    async def outcomes(mark: str, *more: str) -> list[object]:
        rng, first_id, found = Random(seed), state.next_job_id, list[object]()
        for _ in range(120):
            jobs = [
                {"name": rng.choice("tu")}
                | {name: rng.choice(some) for name, some in OPTIONS.items() if rng.random() < 0.5}
                | rng.choice([{}, {"unique_key": f"{mark}{rng.randrange(8)}"}])
                | rng.choice([{}, rng.choice(RARE_OPTIONS)])
                for _ in range(rng.choice((1, 1, 1, 2)))
            ]
            client, body = await served.connect(), msgspec.json.encode(jobs)[1:-1]
            status, answer = await submit(client, body, rng.choice(callers), *more)
            client.close()
            rows = [stored(int(each or 0), first_id, mark) for each in answer.pop("ids", ())]
            found.append((status, answer, rows))
        return found

    assert await outcomes("fast") == await outcomes("slow", ORDINARY)
    assert served.acceptor.submitted_total > 20


@pytest.mark.parametrize("tenant", [None, "red"])
async def test_the_route_for_one_job_answers_as_the_ordinary_server_does(
    served: Served, tenant: str | None
) -> None:
    caller = await open_access(served)
    if tenant:
        caller, _ = await new_key(served, caller, tenant=tenant)
    declared = {"keys": {"e": "0"}, "key_paths": {"c": [["order", "customer"]]}}
    await ask(
        served, "POST", "/v1/tasks", {"queues": ["default"], "tasks": {"u": declared}}, caller
    )

    async def answers(mark: str, *more: str) -> list[tuple[int, Any, Any]]:
        rng = Random(0)
        first_id = served.node.raft.state.next_job_id
        found = []
        for number in range(120):
            job = {"name": rng.choice("tu"), "payload": {"order": {"customer": number % 9 or None}}}
            job |= {name: rng.choice(some) for name, some in OPTIONS.items() if rng.random() < 0.2}
            job |= rng.choice([{}, {"unique_key": f"{mark}{rng.randrange(4)}"}])
            job |= rng.choice([{}, rng.choice(RARE_OPTIONS)])
            key = rng.choice([(), (f"idempotency-key: {mark}:{rng.randrange(200)}",)])
            for _ in range(rng.choice((1, 1, 2))):
                client = await served.connect()
                client.send(request("POST", "/v1/jobs", job, caller, *key, *more))
                status, headers, answer = await client.answer()
                client.close()
                if status < 300:
                    assert headers["Location"] == f"/v1/jobs/{answer.pop('job_id')}"
                    answer["id"] = int(answer["id"]) - first_id
                    answer["unique_key"] = (answer["unique_key"] or "").removeprefix(mark)
                for name in answer:
                    if name.endswith(("_at", "next_run", "public_id")):
                        answer[name] = bool(answer[name])
                found.append((status, sorted(headers), answer))
        return found

    fast = await answers("fast")
    assert fast == await answers("slow", ORDINARY)
    assert {status for status, _, _ in fast} >= {200, 201, 409, 422}
    assert served.acceptor.submitted_total > 50


async def test_a_kept_key_is_refused_as_the_ordinary_server_does(served: Served) -> None:
    job, propose = {"name": "t", "unique_key": "k"}, served.node.proposer.propose
    dead = (await ask(served, "POST", "/v1/jobs", job | {"max_retries": 0}))["id"]
    await propose(RegisterWorker(WorkerSpec("w", 1, ("*",), ("t",))))
    await propose(AssignJobs(1, [int(dead)]))
    await propose(RemoveWorker(1, True, "gone"))
    submitted_before = served.acceptor.submitted_total
    for path, body, expected in ("/v1/jobs", job, 409), ("/v1/jobs/batch", [job], 207):
        answers = []
        for more in (), (ORDINARY,):
            client = await served.connect()
            client.send(request("POST", path, body, *more))
            status, _, answer = await client.answer()
            client.close()
            assert status == expected
            answers.append(answer.get("detail") or answer["errors"][0]["detail"])
        assert answers[0] == answers[1] and f"quorate jobs retry {dead}" in answers[0]
    assert served.acceptor.submitted_total > submitted_before


async def test_a_new_job_is_encoded_as_the_reference_renders_it(served: Served) -> None:
    services = served.node.parts
    await ask(served, "PUT", "/v1/limits/c", {"concurrency": 1})
    await served.node.proposer.propose(RegisterWorker(WorkerSpec("w", 9, ("*",), ("t",))))
    keyed = {"keys": {"c": "%s"}, "metadata": {"a": "ä"}, "description": "5 %", "tags": ["100%d"]}
    jobs = [keyed, keyed | {"unique_key": '"u"'}, {"payload": "%b"}, {"name": "other"}, {}]
    ids = [int((await ask(served, "POST", "/v1/jobs", {"name": "t"} | j))["id"]) for j in jobs]
    answers = NewJobAnswers(services)
    reasons = set()
    for assigned in ([], ids[:1]):
        await served.node.proposer.propose(AssignJobs(1, assigned))
        for job_id in ids:
            shown = await find_and_describe_job(services, job_id)
            shown = msgspec.structs.replace(shown, public_id=public_id_of(services, job_id))
            assert answers.encode(job_id, "") == msgspec.json.encode(shown)
            reasons.add(shown.reason)
    assert reasons == {None, "ready", "key_limit", "no_worker"}


async def test_a_plan_is_derived_once_for_each_task_and_key(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin, derived, read = await open_access(served), list[bytes](), one.with_defaults
    monkeypatch.setattr(
        one, "with_defaults", lambda *given: derived.append(given[1]) or read(*given)
    )
    red, _ = await new_key(served, admin, tenant="red")
    client = await served.connect()
    for number in range(12):
        key, queue = (admin, "default") if number % 2 else (red, "red.default")
        own = {
            "unique_key": f"u{number}",
            "keys": {"c": f"{number}"},
            "metadata": {f"{number}": ""},
        }
        body = msgspec.json.encode({"name": f"t{number % 3}", "payload": number, **own})
        _, answer = await submit(client, body, key)
        job = await ask(served, "GET", f"/v1/jobs/{answer['ids'][0]}", None, admin)
        assert (job["name"], job["queue"], job["payload"]) == (f"t{number % 3}", queue, number)
    assert (len(derived), served.acceptor.submitted_total) == (6, 12)


@pytest.mark.parametrize("change", ["revoked key", "queue limit", "tenant quota", "rate"])
async def test_a_change_refuses_the_very_next_job(served: Served, change: str) -> None:
    admin = await open_access(served)
    red, key_id = await new_key(served, admin, tenant="red")
    client = await served.connect()
    for _ in range(2):
        assert (await submit(client, b'{"name":"t"}', red))[0] == 201
    method, path, body, code = {
        "revoked key": ("DELETE", f"/v1/keys/{key_id}", None, "unauthorized"),
        "queue limit": ("PATCH", "/v1/queues/red.default", {"jobs_max": 2}, "queue_full"),
        "tenant quota": ("PUT", "/v1/tenants/red", {"jobs": 2}, "quota_exceeded"),
        "rate": ("PUT", "/v1/tenants/red", {"submissions_per_minute": 2}, "quota_exceeded"),
    }[change]
    other = await served.connect()
    other.send(request(method, path, body, admin))
    assert (await other.head())[0] < 300
    assert code in str((await submit(client, b'{"name":"t"}', red))[1])
    assert len(served.node.raft.state.tables.jobs) == 2


async def test_a_new_declaration_applies_to_the_very_next_job(served: Served) -> None:
    client = await served.connect()
    for retries in (7, 9):
        await submit(client, b'{"name":"t"}')
        declared = {"queues": ["default"], "tasks": {"t": {"max_retries": retries}}}
        await ask(served, "POST", "/v1/tasks", declared)
        _, answer = await submit(client, b'{"name":"t"}')
        assert (await ask(served, "GET", f"/v1/jobs/{answer['ids'][0]}"))["max_retries"] == retries


async def test_a_connection_becomes_fast_again_after_a_refusal(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_connection_acceptor, "REQUESTS_AFTER_REFUSAL", 2)
    client = await served.connect()
    await submit(client, b'{"name":"t","locks":["l"]}')
    for _ in range(5):
        assert (await submit(client, b'{"name":"t"}'))[0] == 201
    assert served.acceptor.submitted_total == 3


async def waiting(served: Served, *more: str, seconds: float = 200) -> RawClient:
    client = await served.connect()
    client.send(request("GET", f"/v1/jobs/1?wait={seconds}", None, *more))
    await until(lambda: served.acceptor.waits._polls)
    return client


@pytest.mark.parametrize("end", ["none", "timeout", "late timeout", "cancelled"])
async def test_a_wait_is_answered_as_by_the_ordinary_server(
    served: Served, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        fast_result_waits, "CHECK_INTERVAL_S", 0.005 if end == "late timeout" else 0.5
    )
    client = await served.connect()
    await submit(client, b'{"name":"t","payload":[1]}')
    if end == "cancelled":
        client = await waiting(served)
        await ask(served, "POST", "/v1/jobs/1/cancel", {})
    else:
        client.send(request("GET", "/v1/jobs/1" + ("" if end == "none" else "?wait=0.02")))
    status, headers, body = await client.answer()
    assert (served.acceptor.waits.answered_total, served.node.waiters._watchers) == (1, {})
    client.send(request("GET", "/v1/jobs/1", None, ORDINARY))
    expected = await client.answer()
    assert (status, {**headers, "Date": ""}, body) == (
        200,
        {**expected[1], "Date": ""},
        expected[2],
    )


@pytest.mark.parametrize("query", ["", "?wait=200"])
async def test_a_wait_shows_no_more_than_the_key_may_see(served: Served, query: str) -> None:
    admin = await open_access(served)
    await submit(await served.connect(), b'{"name":"t"}', admin)
    red, _ = await new_key(served, admin, tenant="red")
    for path, more, status in (("1", (red,), 404), ("1", (), 401), ("999", (admin,), 404)):
        client = await served.connect()
        client.send(request("GET", f"/v1/jobs/{path}{query}", None, *more))
        assert (await client.answer())[0] == status


@pytest.mark.parametrize("look_s", [0.005, 1_000])
async def test_a_wait_tells_nothing_after_its_key_was_revoked(
    served: Served, look_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_result_waits, "CHECK_INTERVAL_S", look_s)
    admin = await open_access(served)
    key, key_id = await new_key(served, admin)
    await submit(await served.connect(), b'{"name":"t"}', key)
    client, other = await waiting(served, key), await served.connect()
    other.send(request("DELETE", f"/v1/keys/{key_id}", None, admin))
    assert (await other.head())[0] < 300
    if look_s > 1:  # The job ends before the next check of the keys.
        await ask(served, "POST", "/v1/jobs/1/cancel", {}, admin)
    assert (await client.answer())[0] == 401


async def test_a_wait_ends_with_its_client_and_with_the_node(served: Served) -> None:
    await submit(await served.connect(), b'{"name":"t"}')
    (await waiting(served)).close()
    await until(lambda: not served.node.waiters._watchers)
    client = await waiting(served)
    closing = asyncio.create_task(served.acceptor.close(60.0))
    assert (await client.answer())[2]["status"] == "pending"
    await client.ended()
    await closing


def key_lives_s(served: Served) -> list[float]:
    """Returns the remaining lifetime in seconds of each idempotency key."""
    state = served.node.raft.state
    return [(each.expires_ms - state.now_ms) / 1000 for each in state.tables.requests.values()]


@pytest.mark.parametrize("more", [(), (ORDINARY,)])
@pytest.mark.parametrize("jobs", [b'{"name":"t"}', b'{"name":"t"},{"name":"u"}'])
@pytest.mark.parametrize(("asked", "kept"), [(7, 7), (999_999_999, 86_400)])
async def test_a_key_is_remembered_for_as_long_as_its_client_asks(
    served: Served, more: tuple[str, ...], jobs: bytes, asked: int, kept: int
) -> None:
    status, _ = await submit(await served.connect(), jobs, f"X-Quorate-Key-TTL: {asked}", *more)
    assert status == 201
    assert key_lives_s(served) == [kept]


async def test_the_keys_that_the_sdk_makes_up_do_not_pile_up_for_a_day(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        fast_connection_acceptor.Acceptor, "hand_over", None
    )  # The fast connection takes them.
    url = f"http://127.0.0.1:{served.acceptor.port}"
    async with Client(url, retry_seconds=100, follow_members=False) as client:
        await client.submit("t")
    (life_s,) = key_lives_s(served)
    assert 200 < life_s < 600


async def test_a_unique_key_covers_one_queue_of_a_tenant(served: Served) -> None:
    admin = await open_access(served)
    await new_key(served, admin, tenant="red")
    client, ids = await served.connect(), []
    for queue in (b"red.a", b"red.b", b"red.a"):
        _, answer = await submit(
            client, b'{"name":"t","queue":"%b","unique_key":"k"}' % queue, admin
        )
        ids += answer["ids"]
    assert ids[0] == ids[2] != ids[1]
