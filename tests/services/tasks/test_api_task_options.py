"""The options that a task declares are the defaults of its jobs, however these are started."""

import asyncio
import hashlib
import hmac
from pathlib import Path
from typing import Any

import msgspec
import pytest
from acceptor_rig import Served, post
from api_fakes import Api, serving
from tenants_rig import Tenants

from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.stored.tasks.tables import Declarations

SIMPLE = {"queue": "mail", "priority": 2, "max_retries": 20, "timeout_seconds": 30.0}
BUILT_IN = {"queue": "default", "priority": 5, "max_retries": 3, "timeout_seconds": 3600.0}
RETRY = {"strategy": "fixed", "base_seconds": 7.0, "max_seconds": 300.0, "jitter": False}
SHOWN = {
    **SIMPLE,
    "retry": RETRY,
    "keys": {"api": "stripe"},
    "resources": {"cpu": 2},
    "requires": {"zone": "eu"},
    "description": "Sends mail",
    "metadata": {"team": "shop"},
}
RICH = {
    **SHOWN,
    "locks": ["ledger"],
    "tags": ["mine"],
    "total_timeout_seconds": 600,
    "queue_timeout_seconds": 60,
}
BOTH = ("default", "mail")


async def declare(
    api: Api, options: Any, queues: Any = BOTH, task: str = "t", key: Any = None, **more: Any
) -> Any:
    api.node.wall.advance(1)
    body = {"queues": queues, "tasks": {task: options}, **more}
    answer = await api("POST", "/v1/tasks", body, **(key or {}))
    assert answer.status == 200, answer.json
    return answer.json


async def job_of(api: Api, key: Any = None, **fields: Any) -> Any:
    answer = await api("POST", "/v1/jobs", {"name": "t", **fields}, **(key or {}))
    assert answer.status in (200, 201), answer.json
    return answer.json


def part(job: Any, like: Any = SIMPLE) -> dict[str, Any]:
    fields = {**job, **(job.get("placement") or {})}
    return {name: fields[name] for name in like}


async def start(api: Api, way: str, job: dict[str, Any]) -> None:
    """Creates one job of this definition."""
    steps = [{"id": "a", **job}]
    requests: dict[str, list[tuple[str, str, Any]]] = {
        "job": [("POST", "/v1/jobs", job)],
        "batch": [("POST", "/v1/jobs/batch", [job])],
        "batch with payloads": [("POST", "/v1/jobs/batch", [{**job, "payload": 1}])],
        "like jobs": [("POST", "/v1/jobs/batch", {"like": job, "payloads": [1]})],
        "workflow": [("POST", "/v1/workflows", {"name": "w", "steps": steps})],
        "nested workflow": [
            ("POST", "/v1/workflows", {"name": "w", "steps": [{"id": "n", "workflow": steps}]})
        ],
        "schedule": [
            ("PUT", "/v1/schedules/s", {**job, "every_seconds": 3600}),
            ("POST", "/v1/schedules/s/trigger", {}),
        ],
        "job with schedule": [
            ("POST", "/v1/jobs", {**job, "schedule": "0 3 * * *"}),
            ("POST", "/v1/schedules/{id}/trigger", {}),
        ],
        "rule": [
            ("PUT", "/v1/rules/r", {"event": "paid", "job": {**job, "key": "/customer"}}),
            ("POST", "/v1/events/paid", {"payload": {"customer": "c"}}),
        ],
        "template": [
            ("PUT", "/v1/templates/p", {"job": job}),
            ("POST", "/v1/templates/p/submit", {}),
        ],
        "follow-up": [
            ("POST", "/v1/jobs", {"name": "first", "on_failure": job}),
            ("POST", "/v1/jobs/{job_id}/cancel", None),
        ],
        "hook": [("PUT", "/v1/hooks/h", {"sender": "github", "secret": "s" * 8, "job": job})],
    }
    last: Any = {}
    for method, path, body in requests[way]:
        api.node.wall.advance(1)
        answer = await api(method, path.format(**last), body)
        assert answer.status in (200, 201, 202, 204), answer.json
        last = {} if answer.status == 204 else answer.json
    if way == "hook":
        signature = "sha256=" + hmac.new(b"s" * 8, b"{}", hashlib.sha256).hexdigest()
        headers = {"X_Hub_Signature_256": signature, "X_GitHub_Event": "push"}
        assert (await api("POST", "/v1/hooks/h", b"{}", **headers)).status == 200


async def only_job(api: Api, task: str = "t") -> Any:
    (job,) = (await api.get(f"/v1/jobs?name={task}"))["items"]
    return await api.get(f"/v1/jobs/{job['job_id']}")


WAYS = (
    "job", "batch", "batch with payloads", "like jobs", "workflow", "nested workflow", "schedule",
    "job with schedule", "rule", "template", "follow-up", "hook",
)  # fmt: skip


@pytest.mark.parametrize("way", WAYS)
async def test_declared_options_apply(api: Api, way: str) -> None:
    await declare(api, RICH)
    await api("POST", "/v1/locks/ledger", {"owner": "somebody"})
    await start(api, way, {"name": "t"})
    job = await only_job(api)
    assert part(job, SHOWN) == SHOWN
    assert (job["tags"][0], job["reason"], job["total_timeout_seconds"]) == ("mine", "locks", 600)


@pytest.mark.parametrize("way", WAYS)
async def test_an_explicit_option_wins_even_if_it_is_the_built_in_default(
    api: Api, way: str
) -> None:
    await declare(api, RICH)
    await api("POST", "/v1/locks/ledger", {"owner": "somebody"})
    await start(api, way, {"name": "t", **BUILT_IN, "locks": [], "tags": ["own"]})
    job = await only_job(api)
    assert part(job) == BUILT_IN
    assert (job["retry"], job["reason"] == "locks", "mine" in job["tags"]) == (RETRY, False, False)


async def test_each_job_of_a_batch_gets_what_it_leaves_out(api: Api) -> None:
    await declare(api, SIMPLE)
    jobs = [{"name": "t"}, {"name": "t", "priority": 5}, {"name": "u"}, {"name": "t"}, {"no": 1}]
    for sent in (jobs, jobs[:-1]):
        ids = (await api("POST", "/v1/jobs/batch", sent)).json["ids"][:4]
        found = [part(await api.get(f"/v1/jobs/{job_id}")) for job_id in ids]
        assert found == [SIMPLE, {**SIMPLE, "priority": 5}, BUILT_IN, SIMPLE]


@pytest.mark.parametrize("options", [{**SIMPLE, "retry": RETRY, "tags": ["mine"]}, SHOWN])
@pytest.mark.parametrize("own", [{}, {"max_retries": 3}, {"queue": "default"}])
async def test_fast_connections_apply_them(served: Served, options: Any, own: Any) -> None:
    client, encode = await served.connect(), msgspec.json.encode
    client.send(post(encode({"queues": BOTH, "tasks": {"t": options}}), path="/v1/tasks"))
    assert (await client.answer())[0] == 200
    client = await served.connect()
    client.send(post(encode({"name": "t", **own})))
    assert part((await client.answer())[2], options) == {**options, **own}
    assert served.acceptor.submitted_total == (options is not SHOWN)


async def test_a_default_never_makes_a_request_invalid(api: Api) -> None:
    await declare(api, {**RICH, "costs": {"api": 5}})
    assert (await job_of(api, delay_seconds=3600))["max_retries"] == 20
    assert (await job_of(api, run_at="2090-01-01T00:00:00Z"))["max_retries"] == 20
    assert (await job_of(api, expires_at="2090-01-01T00:00:00Z"))["expires_at"].startswith("2090")
    assert (await job_of(api, keys={"other": "x"}))["keys"] == {"other": "x"}
    assert not (await job_of(api, avoids={"zone": "eu"}))["placement"]["requires"]


async def test_a_workflow_adds_its_keys_and_its_priority_wins(api: Api) -> None:
    await declare(api, RICH)
    body = {"name": "w", "priority": 5, "keys": {"shop": "a"}, "steps": [{"id": "a", "name": "t"}]}
    assert (await api("POST", "/v1/workflows", body)).status == 201
    job = await only_job(api)
    assert (job["priority"], job["keys"]) == (5, {"api": "stripe", "shop": "a"})


async def test_declared_follow_ups_run_and_do_not_loop(api: Api) -> None:
    await declare(api, {"on_failure": {"name": "alert", "payload": {"to": "ops"}}})
    await declare(api, {"max_retries": 9, "on_failure": {"name": "t"}}, task="alert")
    await job_of(api)
    names = []
    while len(names) < 9 and (pending := (await api.get("/v1/jobs?status=pending"))["items"]):
        names.append((pending[0]["name"], pending[0]["max_retries"]))
        await api("POST", f"/v1/jobs/{pending[0]['job_id']}/cancel")
    assert names == [("t", 3), ("alert", 9), ("t", 3)]


async def test_jobs_stay_in_default_until_a_worker_serves_the_declared_queue(api: Api) -> None:
    await declare(api, SIMPLE, ["default"])
    assert part(await job_of(api)) == {**SIMPLE, "queue": "default"}
    await declare(api, SIMPLE, ["mail"])
    assert (await declare(api, SIMPLE, ["default"]))["changed"] == []
    assert part(await job_of(api)) == SIMPLE


async def test_two_applications_may_use_one_task_name(api: Api) -> None:
    await declare(api, SIMPLE, ["mail"])
    await declare(api, {"max_retries": 1}, ["other"])
    assert part(await job_of(api)) == SIMPLE
    await api.worker()  # of an older release, which declares nothing
    assert part(await job_of(api)) == BUILT_IN
    assert (await job_of(api, queue="other"))["max_retries"] == 1
    assert (await job_of(api, queue="third"))["max_retries"] == 3


async def test_workers_that_start_together_all_declare(api: Api) -> None:
    await asyncio.gather(*(declare(api, SIMPLE, [queue]) for queue in "abc"))
    (declared,) = (await api.get("/v1/tasks/t"))["declared"]
    assert declared["queues"] == ["a", "b", "c"]


async def test_the_last_worker_to_start_wins_and_existing_jobs_stay(api: Api) -> None:
    before = await api.submit()
    await declare(api, SIMPLE, release="1")
    await declare(api, {"max_retries": 7}, release="2")
    await declare(api, SIMPLE, release="1", replace=False)
    assert part(await job_of(api)) == {**BUILT_IN, "max_retries": 7}
    assert part(await api.get(f"/v1/jobs/{before}")) == BUILT_IN
    (view,) = (await api.get("/v1/tasks"))["items"]
    assert part(view["declared"][0], ("options", "release")) == {
        "options": {"max_retries": 7},
        "release": "2",
    }
    await declare(api, {})
    assert part(await job_of(api)) == BUILT_IN


async def test_tasks_without_options_store_nothing_and_options_can_be_forgotten(api: Api) -> None:
    assert (await declare(api, {}))["changed"] == []
    assert (await api("DELETE", "/v1/tasks/t/options")).code == "unknown_declaration"
    await declare(api, SIMPLE)
    assert (await api.get("/v1/tasks/t"))["default_queue"] == "mail"
    assert (await api.get("/v1/tasks?limited=true"))["items"] == []
    assert (await api("DELETE", "/v1/tasks/t/options")).status == 204
    assert (await api.get("/v1/tasks"))["items"] == []
    assert part(await job_of(api)) == BUILT_IN


async def test_a_rule_follows_the_declaration(api: Api) -> None:
    await api("PUT", "/v1/rules/r", {"event": "paid", "job": {"name": "t"}})
    await declare(api, RICH)
    await api("POST", "/v1/events/paid", {})
    assert part(await only_job(api)) == SIMPLE


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/v1/jobs", {"name": "t"}, "job_id"),
        ("/v1/jobs/batch", [{"name": "t"}] * 2, "ids"),
        ("/v1/workflows", {"name": "w", "steps": [{"id": "a", "name": "t"}]}, "id"),
        ("/v1/schedules", {"name": "t", "every_seconds": 60, "on_failure": {"name": "t"}}, "id"),
    ],
)
async def test_a_repeat_stays_a_repeat(api: Api, path: str, body: Any, field: str) -> None:
    first = await api("POST", path, body, Idempotency_Key="k")
    await declare(api, RICH)
    again = await api("POST", path, body, Idempotency_Key="k")
    assert (again.json[field], again.headers["Idempotency-Replayed"]) == (first.json[field], "true")


async def test_a_tenants_unique_key_holds_when_the_declared_queue_changes(tenants: Tenants) -> None:
    api, red = tenants.api, tenants.keys["red"]
    first = await job_of(api, red, unique_key="a")
    await declare(api, SIMPLE, key=red)
    assert (await job_of(api, red, unique_key="a"))["job_id"] == first["job_id"]
    jobs = [{"name": "t", "unique_key": key} for key in "ba"]
    new, old = (await tenants("red", "POST", "/v1/jobs/batch", jobs)).json["ids"]
    assert (old, (await tenants.get("red", f"/v1/jobs/{new}"))["queue"]) == (
        first["job_id"],
        "mail",
    )


async def test_declarations_belong_to_a_tenant_and_go_with_it(tenants: Tenants) -> None:
    api, keys = tenants.api, tenants.keys
    await declare(api, RICH, key=keys["red"])
    await declare(api, {"max_retries": 1}, task="red.t", key=keys["cluster"])
    assert part(await job_of(api, keys["red"]), SHOWN) == SHOWN
    for other in ("blue", "cluster"):
        assert part(await job_of(api, keys[other])) == BUILT_IN
    assert [view["name"] for view in (await tenants.get("red", "/v1/tasks"))["items"]] == ["t"]
    assert (await tenants.get("blue", "/v1/tasks"))["items"] == []
    by_admin = await job_of(api, keys["cluster"], queue="red.mail")
    assert part(await tenants.get("red", f"/v1/jobs/{by_admin['job_id']}"), SHOWN) == SHOWN
    await tenants("red", "POST", "/v1/jobs/cancel", {"filter": {"name": "t"}})
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status in (200, 204)
    assert [row.name for row in declarations(api.node.raft.state).rows()] == [":red.t"]


async def test_a_worker_of_the_cluster_declares_for_the_tenants_it_serves(tenants: Tenants) -> None:
    api, keys = tenants.api, tenants.keys
    await declare(api, {**SIMPLE, "queue": "red.mail"}, ["red.mail"], key=keys["cluster"])
    assert part(await job_of(api, keys["red"])) == SIMPLE
    assert part(await job_of(api, keys["blue"])) == BUILT_IN
    await declare(api, {"max_retries": 8}, ["*"], key=keys["cluster"])
    assert (await job_of(api, keys["blue"]))["max_retries"] == 8


async def test_a_limited_key_declares_only_for_its_queues(tenants: Tenants) -> None:
    api, red = tenants.api, tenants.keys["red"]
    limited = await tenants.key("red", role="worker", queues=["mail"])
    refused = await api("POST", "/v1/tasks", {"queues": BOTH, "tasks": {"t": SIMPLE}}, **limited)
    assert refused.code == "forbidden"
    await declare(api, {"on_failure": {"name": "wipe", "queue": "ops"}}, BOTH, "step", red)
    follow_ups = {"on_success": {"name": "x"}, "on_failure": {"name": "step", "queue": "mail"}}
    answer = await declare(api, {**SIMPLE, **follow_ups}, ["mail"], key=limited)
    assert "on_success of task t was not stored" in answer["refused"][0]["detail"]
    assert part(await job_of(api, red)) == BUILT_IN
    assert part(await job_of(api, red, queue="mail")) == SIMPLE
    for _ in range(2):
        (job,) = (await tenants.get("red", "/v1/jobs?status=pending&queue=mail"))["items"]
        await tenants("red", "POST", f"/v1/jobs/{job['job_id']}/cancel")
    assert (await tenants.get("red", "/v1/jobs?queue=ops"))["items"] == []


async def test_a_limited_submitter_causes_no_work_in_other_queues(tenants: Tenants) -> None:
    api, red = tenants.api, tenants.keys["red"]
    await declare(api, {**SIMPLE, "on_failure": {"name": "alert", "queue": "mail"}}, key=red)
    job = await job_of(api, await tenants.key("red", role="submitter", queues=["default"]))
    assert part(job) == {**SIMPLE, "queue": "default"}
    await tenants("red", "POST", f"/v1/jobs/{job['job_id']}/cancel")
    assert (await tenants.get("red", "/v1/jobs?queue=mail"))["items"] == []


async def test_a_rule_of_a_limited_key_causes_no_work_in_other_queues(tenants: Tenants) -> None:
    api, red = tenants.api, tenants.keys["red"]
    limited = await tenants.key("red", role="worker", queues=["default"])
    rule = {"event": "paid", "job": {"name": "t"}}
    assert (await api("PUT", "/v1/rules/r", rule, **limited)).status == 200
    await declare(api, {**SIMPLE, "on_failure": {"name": "alert", "queue": "mail"}}, key=red)
    (job_id,) = (await tenants("red", "POST", "/v1/events/paid", {})).json["job_ids"]
    assert part(await tenants.get("red", f"/v1/jobs/{job_id}")) == {**SIMPLE, "queue": "default"}
    await tenants("red", "POST", f"/v1/jobs/{job_id}/cancel")
    assert (await tenants.get("red", "/v1/jobs?queue=mail"))["items"] == []


async def test_payloads_of_follow_ups_are_encrypted_and_hidden(tmp_path: Path) -> None:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        tenants = Tenants(api)
        await tenants.open()
        red = tenants.keys["red"]
        assert (await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})).status == 200
        options = {**SIMPLE, "on_failure": {"name": "alert", "payload": {"to": "ann@example.org"}}}
        await declare(api, options, key=red)
        assert (await declare(api, options, key=red))["changed"] == []
        (row,) = declarations(api.node.raft.state).rows()
        assert b"ann@" not in row.definition
        assert "ann@" in str(await tenants.get("red", "/v1/tasks/t"))
        assert "ann@" not in str(
            await api.get("/v1/tasks", **await tenants.key("red", role="viewer"))
        )
        await tenants("red", "POST", f"/v1/jobs/{(await job_of(api, red))['job_id']}/cancel")
        (alert,) = (await tenants.get("red", "/v1/jobs?name=alert"))["items"]
        assert alert["payload"]["to"] == "ann@example.org"


async def test_a_full_table_leaves_each_tenant_its_share(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Declarations, "rows_max", 1)
    monkeypatch.setattr(Declarations, "rows_share", 1)
    api, keys = tenants.api, tenants.keys
    await declare(api, SIMPLE, key=keys["red"])
    (refused,) = (await declare(api, SIMPLE, task="u", key=keys["red"]))["refused"]
    assert "task u were not stored" in refused["detail"]
    assert (await declare(api, SIMPLE, key=keys["blue"]))["changed"] == ["t"]


async def test_a_declaration_has_a_bounded_size(api: Api) -> None:
    for host in range(3):
        queues = [f"{host}-{number:0100}" for number in range(100)]
        assert (await declare(api, SIMPLE, [*BOTH, *queues]))["refused"] == []
        assert (await job_of(api, queue=queues[0]))["max_retries"] == 20
    large = {"on_success": {"name": "u", "payload": {"text": "x" * 20_000}}}
    assert "exceed 16,384 bytes" in (await declare(api, large))["refused"][0]["detail"]
    assert part(await job_of(api)) == SIMPLE


@pytest.mark.parametrize(
    ("options", "pointer"),
    [
        ({"queue": " a"}, "/tasks/bad/queue"),
        ({"locks": ["\n"]}, "/tasks/bad/locks/0"),
        ({"retry": {"base_seconds": 9, "max_seconds": 1}}, "/tasks/bad/retry/max_seconds"),
        ({"on_failure": {"name": "u", "payload": 1}}, "/tasks/bad/on_failure/payload"),
    ],
)
async def test_bad_options_change_nothing(api: Api, options: Any, pointer: str) -> None:
    body = {"queues": BOTH, "tasks": {"t": SIMPLE, "bad": options}}
    answer = await api("POST", "/v1/tasks", body)
    assert (answer.status, answer.pointer) == (422, pointer)
    assert (await api.get("/v1/tasks"))["items"] == []
