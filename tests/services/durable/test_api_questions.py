"""Tests the questions that durable functions ask people: who can see and answer them."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from api_fakes import Api, serving
from tenants_rig import Tenants

from cluster.machine.reducers.durable.views import questions
from cluster.machine.snapshot import dump

SECRET = "their-own-business"
YES = {"type": "boolean"}


@pytest.fixture
async def tenants(tmp_path: Path) -> AsyncIterator[Tenants]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as api:
        found = Tenants(api)
        await found.open()
        yield found


async def ask(tenants: Tenants, who: str, *texts: str, **more: Any) -> str:
    """Starts a job that asks one question for each of `texts`, and returns the job's id."""
    submitted = await tenants(who, "POST", "/v1/jobs", {"name": "t", "queue": "mail"})
    job_id = submitted.json["job_id"]
    worker = await tenants.api.worker(slots=1, queues=(f"{who}.mail",))
    await worker.take()
    moves = [
        {
            "job_id": job_id, "attempt": 1, "number": n, "kind": "wait", "name": n, "wait": n,
            "seconds": 3600, "question": {"text": text, "schema": YES, **more},
        }
        for n, text in enumerate(texts, 1)
    ]  # fmt: skip
    answer = await tenants(who, "POST", "/v1/steps", {"moves": moves})
    assert not any(move.get("code") for move in answer.json["moves"]), answer
    return str(job_id)


async def test_a_tenant_answers_its_questions_and_the_audit_log_says_who(tenants: Tenants) -> None:
    assert (await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    job_id = await ask(tenants, "red", f"Refund {SECRET}?", note=SECRET)
    await ask(tenants, "blue", "Go on?")
    assert SECRET.encode() not in b"".join(dump(tenants.api.node.raft.state))
    (red,) = (await tenants.get("red", "/v1/questions"))["items"]
    assert (red["text"], red["note"], red["job_id"], red["queue"]) == (
        f"Refund {SECRET}?", SECRET, job_id, "mail",
    )  # fmt: skip
    assert len((await tenants.get("cluster", "/v1/questions"))["items"]) == 2
    place = f"/v1/questions/{red['id']}"
    for who, code in (("blue", "unknown_question"), ("viewer", "forbidden")):
        if who == "viewer":
            tenants.keys[who] = await tenants.key("red", role="viewer")
        assert (await tenants(who, "GET", place)).code == code
        assert (await tenants(who, "POST", f"{place}/answer", {"value": True})).code == code
    refused = await tenants("red", "POST", f"{place}/answer", {"value": "yes"})
    assert (refused.code, refused.json["errors"]) == (
        "validation", [{"pointer": "/value", "detail": 'expected true or false, not "yes"'}],
    )  # fmt: skip
    endless = await tenants("red", "POST", f"{place}/answer", b'{"value": 1e999}')
    assert (endless.code, endless.json["errors"][0]["pointer"]) == ("validation", "/value")
    answered = await tenants("red", "POST", f"{place}/answer", {"value": True})
    assert (answered.json["status"], answered.json["text"]) == ("answered", "")
    assert answered.json["answered_by"].startswith("k (")
    late = await tenants("cluster", "POST", f"{place}/answer", {"value": False})
    assert late.code == "answered"
    assert answered.json["answered_by"] in late.json["detail"]
    for who in ("red", "cluster"):
        entry = (await tenants.get(who, "/v1/audit"))["items"][0]
        assert (entry["action"], entry["target"]) == ("answer", f"question {red['id']}")
        assert entry["by"].startswith("k (")
    (step,) = (await tenants.get("red", f"/v1/jobs/{job_id}/steps"))["items"]
    assert (step["result"], step["by"]) == (True, answered.json["answered_by"])


async def test_an_answer_link_needs_no_key_and_reveals_nothing_else(tenants: Tenants) -> None:
    await tenants("red", "PUT", "/v1/channels/ops", {"kind": "slack", "url": "http://x.example"})
    await ask(tenants, "red", "Go on?", to="ops")
    (row,) = questions(tenants.api.node.raft.state).open.values()
    link = f"/v1/answers/{row.id}-{row.secret}"
    assert "secret" not in str(await tenants.get("red", f"/v1/questions/{row.id}"))
    shown = (await tenants.api("GET", link)).json
    assert (shown["text"], shown["job_id"], shown["queue"]) == ("Go on?", None, None)
    assert (await tenants.api("GET", f"/v1/questions/{row.id}")).code == "unauthorized"
    assert (await tenants.api("GET", f"/v1/answers/{row.id}-")).code == "unknown_question"
    assert (await tenants.api("POST", link, {"value": True})).json["status"] == "answered"
    assert (await tenants.api("POST", link, {"value": True})).code == "answered"
    for who in ("red", "cluster"):
        entry = (await tenants.get(who, "/v1/audit"))["items"][0]
        assert (entry["action"], entry["by"].partition(" (")[0]) == (
            "answer", "the link sent to ops",
        )  # fmt: skip


async def test_questions_are_listed_oldest_first_in_pages(tenants: Tenants) -> None:
    await tenants("red", "PUT", "/v1/channels/ops", {"kind": "slack", "url": "http://x.example"})
    job_id = await ask(tenants, "red", "1?", "2?", "3?")
    await ask(tenants, "red", "4?", to="ops")

    async def texts(query: str) -> tuple[list[str], str | None]:
        page = await tenants.get("red", f"/v1/questions?{query}")
        return [item["text"] for item in page["items"]], page["next_cursor"]

    first, cursor = await texts("limit=3")
    assert first == ["1?", "2?", "3?"]
    assert await texts(f"limit=3&cursor={cursor}") == (["4?"], None)
    assert await texts("to=ops") == (["4?"], None)
    assert await texts("to=others") == ([], None)
    first, cursor = await texts(f"job_id={job_id}&limit=2")
    assert await texts(f"job_id={job_id}&cursor={cursor}") == (["3?"], None)
    await tenants("red", "POST", f"/v1/jobs/{job_id}/cancel", {})
    assert await texts("") == (["4?"], None)


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        ({"to": "nobody"}, "unknown_channel"),
        ({"to": "pager"}, "unknown_channel"),
        ({"to": "ops", "remind_seconds": 5}, "validation"),
        ({"schema": {"type": "string", "pattern": "(a+)+$"}}, "validation"),
        ({"schema": {"$ref": "http://127.0.0.1:1/"}}, "validation"),
        ({"schema": 5}, "validation"),
        ({"schema": {"maximum": msgspec.Raw(b"1e999")}}, "validation"),
        ({"schema": {"enum": ["x" * 40_000]}}, "validation"),
    ],
)
async def test_an_invalid_question_is_refused(api: Api, asked: Any, code: str) -> None:
    await api("PUT", "/v1/channels/ops", {"kind": "slack", "url": "http://x.example"})
    await api("PUT", "/v1/channels/pager", {"kind": "pagerduty", "secret": "x" * 32})
    job_id = await api.submit()
    await (await api.worker()).take()
    move = {
        "job_id": job_id, "attempt": 1, "number": 1, "kind": "wait", "name": 1, "wait": 1,
        "question": {"text": "ok?", "schema": YES, **asked},
    }  # fmt: skip
    said = msgspec.json.encode({"moves": [move]})
    (answer,) = (await api("POST", "/v1/steps", said)).json["moves"]
    assert answer["code"] == code


async def test_events_and_channels_belong_to_the_jobs_tenant_on_a_shared_worker(
    tenants: Tenants,
) -> None:
    await tenants("red", "PUT", "/v1/channels/ops", {"kind": "slack", "url": "http://x.example"})
    submitted = await tenants("red", "POST", "/v1/jobs", {"name": "t", "queue": "mail"})
    job_id = submitted.json["job_id"]
    await (await tenants.api.worker(slots=1, queues=("*",))).take()
    move = {"job_id": job_id, "attempt": 1, "kind": "wait", "seconds": 3600}
    moves = [
        {**move, "number": 1, "name": "pay", "wait": 1, "events": ["paid:7"]},
        {**move, "number": 2, "name": "ask", "wait": 2, "question": {
            "text": "Go on?", "schema": YES, "to": "ops"}},
    ]  # fmt: skip
    answer = await tenants("cluster", "POST", "/v1/steps", {"moves": moves})
    assert not any(move.get("code") for move in answer.json["moves"]), answer
    assert (await tenants.get("red", "/v1/questions?to=ops"))["items"]
    for who, count in (("blue", 0), ("cluster", 0), ("red", 1)):
        sent = await tenants(who, "POST", "/v1/events/paid:7", {"payload": who})
        assert sent.json["delivered"] == count
    (ended, _) = (await tenants.get("cluster", f"/v1/jobs/{job_id}/steps"))["items"]
    assert (ended["event"], ended["result"]) == ("paid:7", "red")


async def test_a_key_can_be_allowed_to_answer_and_names_the_person(tenants: Tenants) -> None:
    job_id = await ask(tenants, "red", "Refund?", "Again?")
    await ask(tenants, "blue", "Go on?")
    tenants.keys["web"] = await tenants.key("red", role="submitter")
    refused = await tenants("web", "GET", "/v1/questions")
    assert (refused.code, "--answers" in refused.json["detail"]) == ("forbidden", True)
    tenants.keys["web"] = await tenants.key("red", role="viewer", answers=True)
    first, second = (await tenants.get("web", "/v1/questions"))["items"]
    body = {"value": True, "name": "ann"}
    answered = await tenants("web", "POST", f"/v1/questions/{first['id']}/answer", body)
    assert answered.json["answered_by"].startswith("ann, by k (")
    for path in (f"/v1/jobs/{job_id}/cancel", "/v1/queues/mail/purge"):
        assert (await tenants("web", "POST", path, {})).code == "forbidden"
    keys = (await tenants.get("red", "/v1/keys"))["items"]
    assert {key["role"]: key["answers"] for key in keys} == {
        "admin": True,
        "submitter": False,
        "viewer": True,
    }
    tenants.keys["other"] = await tenants.key("red", role="viewer", answers=True, queues=["sms"])
    unseen = await tenants("other", "POST", f"/v1/questions/{second['id']}/answer", body)
    assert unseen.code == "unknown_question"


async def test_a_streamed_call_of_an_encrypted_tenant(tenants: Tenants) -> None:
    await tenants("cluster", "PUT", "/v1/tenants/red/encryption", {})
    job_id = (await tenants("red", "POST", "/v1/jobs", {"name": "t", "queue": "mail"})).json["id"]
    await (await tenants.api.worker(slots=1, queues=("red.mail",))).take()
    call = {"job": {"name": "t", "queue": "models"}, "stream": True}
    move = {"job_id": job_id, "attempt": 1, "number": 1, "kind": "call", "wait": 1}
    await tenants("red", "POST", "/v1/steps", {"moves": [{**move, "name": SECRET, "value": call}]})
    await (await tenants.api.worker(slots=1, queues=("red.models",))).take()
    called = f"/v1/jobs/{int(job_id) + 1}"
    await tenants("red", "PUT", f"{called}/pieces", {"attempt": 1, "pieces": ["token"]})
    assert SECRET.encode() not in b"".join(dump(tenants.api.node.raft.state))
    await tenants("red", "PUT", f"{called}/complete", {"attempt": 1})
    await tenants("red", "PUT", f"/v1/jobs/{job_id}/complete", {"attempt": 1})
    tenants.keys["reader"] = await tenants.key("red", role="submitter", queues=["mail"])
    events = await tenants("reader", "GET", f"/v1/jobs/{job_id}/events")
    assert f'data: {{"value":"token","step":"{SECRET}"}}'.encode() in events.raw
    assert (await tenants("reader", "GET", f"{called}/events")).code == "unknown_job"
