"""Tests how workers save the steps of durable functions, and how the API shows their jobs."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api, serving
from msgspec import Raw

from cluster.api.dashboard.job_count_event_stream import counts_of
from cluster.machine.snapshot import dump
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await
from cluster.machine.stored.durable.rows import Wait
from cluster.machine.stored.durable.tables import functions
from quorate.wire import durable as wire

SECRET = "their-own-business"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with serving(tmp_path, encryption_key=f"red={'ab' * 32}") as served:
        yield served


class Steps:
    """Builds and sends the moves of one attempt."""

    def __init__(self, api: Api, job_id: str, attempt: int = 1) -> None:
        self.api, self.job_id, self.attempt, self.number = api, job_id, attempt, 0

    def move(self, kind: str, **fields: Any) -> dict[str, Any]:
        self.number += 1
        return {
            "job_id": self.job_id, "attempt": self.attempt, "number": self.number, "kind": kind,
            **fields,
        }  # fmt: skip

    async def say(self, *moves: dict[str, Any]) -> list[str]:
        """Sends the moves and returns the error code of each, or "" if it was accepted."""
        answer = await self.api("POST", "/v1/steps", {"moves": moves})
        assert answer.status == 200, answer
        return [move.get("code", "") for move in answer.json["moves"]]

    async def shown(self) -> list[dict[str, Any]]:
        items: list[dict[str, Any]] = (await self.api.get(f"/v1/jobs/{self.job_id}/steps"))["items"]
        return items


async def started(api: Api, **fields: Any) -> Steps:
    job_id = await api.submit(**fields)
    worker = await api.worker(queues=(fields.get("queue", "default"),))
    (job,) = await worker.take()
    assert str(job.job_id) == job_id
    return Steps(api, job_id)


async def test_names_and_results_of_steps_are_encrypted_as_payloads_are(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    steps = await started(api, queue="red.mail")
    name = ["mail", SECRET]
    assert await steps.say(
        steps.move("completed", name=name, value={"to": SECRET}),
        steps.move("failed", name=[SECRET, 2], value={"message": SECRET}),
        steps.move("wait", name=[SECRET, 3], events=["paid"], wait=1),
    ) == ["", "", ""]
    stored = b"".join(dump(api.node.raft.state))
    assert b"mail" in stored
    assert SECRET.encode() not in stored
    done, failed, waits = await steps.shown()
    assert (done["name"], done["result"]) == (name, {"to": SECRET})
    assert (failed["name"], failed["status"]) == ([SECRET, 2], "failed")
    assert (waits["name"], waits["status"], waits["event"]) == ([SECRET, 3], "waiting", "paid")


async def test_repeated_moves_are_applied_once_even_after_refusals(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = await started(api)
    assert await steps.say(steps.move("completed", name="a", value=1)) == [""]
    monkeypatch.setattr(functions, "BYTES_MAX", 3_000)
    large, small = (steps.move("completed", name=n, value="x" * n) for n in (2_900, 1))
    for _ in range(2):
        assert await steps.say(large, small) == ["steps_full", "again"]
    why = await api.get(f"/v1/jobs/{steps.job_id}/why")
    assert "room" in str(why), why
    monkeypatch.undo()
    for _ in range(2):
        assert await steps.say(large, small) == ["", ""]
    assert [step["name"] for step in await steps.shown()] == ["a", 2_900, 1]
    too_large = steps.move("completed", name="b", value="x" * wire.STEP_BYTES_MAX)
    too_long = steps.move("completed", name="x" * wire.NAME_BYTES_MAX)
    for move in (too_large, too_long):
        assert await steps.say(move) == ["payload_too_large"]
    monkeypatch.setattr("cluster.machine.reducers.durable.step_and_wait_reducers.STEPS_MAX", 3)
    assert await steps.say(steps.move("completed", name="c")) == ["too_many_steps"]
    assert await steps.say(small, {**small, "attempt": 2}) == ["", "stale_attempt"]


async def test_a_waiting_function_keeps_its_unique_key_but_frees_its_locks(api: Api) -> None:
    fields = {"unique_key": "k", "on_conflict": "in_strict_order", "locks": ["db"]}
    steps = await started(api, **fields)
    following = await api.submit(**fields)
    other = await api.submit(locks=["db"], queue="others")
    worker = await api.worker(queues=("others",))
    wait = steps.move("wait", name="w", events=["paid"], wait=1)
    assert await steps.say(wait, steps.move("leave", seconds=86_400)) == ["", ""]
    assert [str(job.job_id) for job in await worker.take()] == [other], "the lock is free"
    assert (await api.get(f"/v1/jobs/{steps.job_id}"))["status"] == "pending"
    assert (await api.get(f"/v1/jobs/{following}"))["status"] == "pending"
    assert (await api("PATCH", f"/v1/jobs/{steps.job_id}", {"priority": 1})).status == 200
    assert (await api("POST", f"/v1/jobs/{steps.job_id}/cancel", {"clean_up": False})).status == 200
    sent = await api("POST", "/v1/events/paid", {"payload": 1})
    assert sent.json["delivered"] == 0, "it waits no more"


async def test_a_called_job_belongs_to_the_tenant_of_its_caller(api: Api) -> None:
    assert (await api("PUT", "/v1/tenants/red/encryption", {})).json["enabled"]
    steps = await started(api, queue="red.mail")
    called = {
        "job": {"name": "book", "payload": SECRET, "metadata": {"order": "42"}},
        "undo": {"name": "refund", "payload": {"of": SECRET}},
    }
    assert await steps.say(steps.move("call", name=SECRET, value=called, wait=1)) == [""]
    (waits,) = await steps.shown()
    assert (waits["kind"], waits["name"]) == ("job", SECRET)
    job = await api.get(f"/v1/jobs/{waits['job_id']}")
    assert (job["queue"], job["payload"], job["created_by"]) == (
        "red.default", SECRET, f"job {steps.job_id}"
    )  # fmt: skip
    found = await api.get("/v1/jobs?metadata=order:42")  # metadata is searchable, not encrypted
    assert [each["id"] for each in found["items"]] == [job["id"]]
    assert f"it waits for job {job['id']}" in str(await api.get(f"/v1/jobs/{steps.job_id}/why"))
    assert (await api("POST", f"/v1/jobs/{job['id']}/cancel", {})).status == 200
    (ended,) = await steps.shown()
    assert (ended["status"], ended["result"]["status"]) == ("failed", "cancelled")
    assert SECRET.encode() not in b"".join(dump(api.node.raft.state))


@pytest.mark.parametrize(
    ("value", "detail"),
    [
        (7, "Expected `object`"),
        ({"job": {}}, "name: this field is required"),
        ({"job": {"name": "a", "priority": 99}}, "priority: this number is too large"),
        (
            {"job": {"name": "a"}, "undo": {"name": "b", "payload": 1}},
            "undo/payload: the payload of a follow-up or undo job must be an object",
        ),
    ],
)
async def test_a_call_that_is_refused_names_the_field(api: Api, value: Any, detail: str) -> None:
    steps = await started(api)
    move = steps.move("call", name="a", value=value, wait=1)
    (answer,) = (await api("POST", "/v1/steps", {"moves": [move]})).json["moves"]
    assert answer["code"] == "validation"
    assert answer["detail"].startswith(detail)
    assert await steps.shown() == []


async def test_is_stopping_is_true_until_a_cancelled_jobs_worker_leaves(api):
    worker, job_id = await api.worker(), await api.submit()
    await worker.take()
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    assert (await api.get(f"/v1/jobs/{job_id}/steps"))["is_stopping"]
    await api.node.registry.leave(worker.id)
    assert not (await api.get(f"/v1/jobs/{job_id}/steps"))["is_stopping"]


async def test_a_name_that_cannot_be_read_is_refused(api: Api) -> None:
    steps = await started(api)
    move = steps.move("sleep", name=Raw(b"1e999"), seconds=60)
    assert await steps.say(move) == ["validation"]
    # An earlier release has saved such a name.
    wait = Await(int(steps.job_id), 1, 1, Wait(1, b"1e999", 0, ()))
    await api.node.proposer.propose(AdvanceFunctions(0, [wait]))
    assert "waits for 1e999" in str(await api.get(f"/v1/jobs/{steps.job_id}/why"))


async def test_a_wait_that_timed_out_has_its_duration(api: Api) -> None:
    steps = await started(api)
    await steps.say(steps.move("wait", name="paid", events=["paid"], wait=1, seconds=3))
    api.node.wall.advance(3_000)
    await steps.say(steps.move("missed", name="paid", wait=1))
    (missed,) = await steps.shown()
    assert missed["seconds"] >= 3


@pytest.mark.parametrize("cleans_up", [False, True])
async def test_a_cancelled_function_shows_what_it_waited_for(api: Api, cleans_up: bool) -> None:
    await api("PUT", "/v1/tenants/red/encryption", {})
    steps = await started(api, queue="red.mail")
    path = f"/v1/jobs/{steps.job_id}"
    await steps.say(
        steps.move("begin", value={"clean_up": cleans_up, "release": "1"}),
        steps.move("wait", name=SECRET, events=["paid"], wait=1),
    )
    api.node.wall.advance(3_000)
    await api("POST", "/v1/jobs/cancel", {"ids": [steps.job_id]})
    await steps.say(steps.move("close", wait=1))
    (wait,) = (await api.get(f"{path}/steps"))["cancelled_waits"]
    assert (wait["name"], wait["event"], wait["status"]) == (SECRET, "paid", "cancelled")
    assert wait["seconds"] >= 3


@pytest.mark.parametrize("cleans_up", [False, True])
async def test_a_dry_run_counts_what_an_undo_cannot_restore(api: Api, cleans_up: bool) -> None:
    steps = await started(api)
    await steps.say(
        steps.move("begin", value={"clean_up": cleans_up, "release": "1"}),
        steps.move("wait", name="w", events=["paid"], wait=1),
    )
    body = {"ids": [steps.job_id, await api.submit(queue="other")]}
    counted = (await api("POST", "/v1/jobs/cancel", {**body, "dry_run": True})).json["counted"]
    await api("POST", "/v1/jobs/cancel", body)
    (entry,) = (await api.get("/v1/undo"))["items"]
    assert (counted["jobs"], counted["irreversible"]) == (2, int(cleans_up))
    assert entry["jobs"] == counted["jobs"] - counted["irreversible"]


async def test_the_counts_tell_a_waiting_function_from_one_that_runs(api: Api) -> None:
    steps = await started(api)
    await steps.say(steps.move("completed", name="a", value=1))
    assert counts_of(api.node.parts)["running_but_waiting"] == 0
    await steps.say(steps.move("wait", name="w", events=["paid"], wait=1))
    assert counts_of(api.node.parts)["running_but_waiting"] == 1


async def test_a_waiting_function_takes_no_slot_of_its_release(api: Api) -> None:
    steps = await started(api)
    await steps.say(steps.move("completed", name="a", value=1))
    assert (await api.get("/v1/workers/releases"))["items"][0]["running"] == 1
    await steps.say(steps.move("wait", name="w", events=["paid"], wait=1))
    assert (await api.get("/v1/workers/releases"))["items"][0]["running"] == 0
