"""Tests that workers must state their capabilities, and the rows and labels of earlier releases."""

import asyncio
import json

import pytest
from worker_stream_link import OFFER, linked

from cluster.machine.commands import AssignJobs, JobGroup, RegisterWorker, SubmitJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

# The labels that 0.7.0 gave to a polling worker without `speaks`, without and with a built-in task.
STORED_LABELS = [
    ["quorate.lacks.secrets", "quorate.lacks.stored", "quorate.lacks.speaks"],
    ["quorate.lacks.speaks.python"],
]
FLOW = {"name": "report", "steps": [{"id": "a", "name": "t"}]}


async def test_a_polling_worker_without_speaks_is_told_what_to_send(api):
    answer = await api("POST", "/v1/workers", {"tasks": ["http"]})
    assert (answer.status, answer.pointer) == (422, "/speaks")
    assert 'send "speaks": []' in answer.json["detail"]
    assert (await api.get("/v1/workers"))["items"] == []
    assert (await api("POST", "/v1/workers", {"tasks": ["http"], "speaks": []})).status == 201


@pytest.mark.parametrize("fields", [{}, {"speaks": []}])
async def test_a_stream_worker_without_speaks_is_told_what_to_send(api, fields):
    async with linked(api) as link:
        await link.send("register", {"tasks": ["t"], **fields})
        kind, code, message = await link.next()
    assert (kind, code) == ("error", "bad_frame")
    assert 'send "speaks": ["all_reports"]' in message
    assert (await api.get("/v1/workers"))["items"] == []


@pytest.mark.parametrize("speaks", [["all_reports"], ["columns"], ["whole_logs", "traces"]])
async def test_a_job_with_a_secret_waits_for_a_worker_that_resolves_it(api, speaks):
    job = JobGroup(JobSpec("t"), [rb'{"token": "secret:\//stripe"}'])
    await api.node.proposer.propose(SubmitJobs([job]))
    async with linked(api) as link, linked(api) as other:
        await link.register(speaks=speaks)
        await link.send("credit", 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(link.next(), 1)
        await other.register(speaks=["secrets"])
        await other.send("credit", 1)
        api.node.wall.advance(1_000)
        await api("POST", "/v1/events/tick", {})  # Time passes with the entries of the log.
        (assignment,) = (await other.next())[1]
    assert assignment[1:3] == [2, "t"], "the first attempt was taken back"


@pytest.mark.parametrize("count", [1, 200])
async def test_a_job_that_needs_types_waits_for_a_worker_that_restores_them(api, count):
    spec = JobSpec("t", payload_types='["Decimal"]')
    await api.node.proposer.propose(SubmitJobs([JobGroup(spec, [b'"1.5"'] * count)]))
    async with linked(api) as old, linked(api) as new:
        await old.register(speaks=["columns"])
        await old.send("credit", count)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(old.next(), 1)
        assert "Upgrade a Python worker" in json.dumps(await api.get("/v1/jobs/1/why"))
        await new.register(speaks=["types"])
        await new.send("credit", 1)
        api.node.wall.advance(1_000)
        await api("POST", "/v1/events/tick", {})
        assert await new.next() == ["speaks", ["types"]]
        (assignment,) = (await new.next())[1]
    assert assignment[4] == b'"1.5"'


async def test_a_step_with_a_note_waits_for_a_worker_that_restores_types(api):
    payload = {"$quorate_step_sources": {"annotations": {"price": "Decimal"}}, "price": "1.5"}
    steps = [{"id": "show", "name": "t", "payload": payload}]
    await api("POST", "/v1/workflows", {"name": "prices", "steps": steps})
    async with linked(api) as old:
        await old.register(speaks=["columns"])
        await old.send("credit", 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(old.next(), 1)
        assert "Upgrade a Python worker" in json.dumps(await api.get("/v1/jobs/2/why"))


@pytest.mark.parametrize("labels", STORED_LABELS)
async def test_a_worker_that_was_stored_without_speaks_only_finishes_its_jobs(api, labels):
    spec = WorkerSpec(
        "old", 2, ("default",), ("t",), dict.fromkeys(labels, "true"), protocol="poll"
    )
    running, waiting = await api.submit(), await api.submit()
    await api.node.proposer.propose_all([RegisterWorker(spec), AssignJobs(1, [int(running)])])
    answer = await api("POST", "/v1/workers/w1/poll", {"max": 1})
    assert (answer.status, answer.pointer) == (422, "/speaks")
    held = {"running": [{"job_id": running, "attempt": 1}]}
    assert (await api("POST", "/v1/workers/w1/heartbeat", held)).json["cancel"] == []
    assert (await api("PUT", f"/v1/jobs/{running}/complete", {"attempt": 1})).status == 204
    assert (await api.get(f"/v1/jobs/{waiting}"))["status"] == "pending"


async def test_a_run_without_an_owner_waits_with_a_reason_and_then_goes_to_any_worker(api):
    """The worker has the labels with which 0.7.0 described the graphs of an unnamed application."""
    assert (await api("POST", "/v1/workflows", FLOW)).status == 201
    (step,) = (await api.get("/v1/jobs"))["items"]
    assert step["reason"] == "no_worker"
    graphs = json.dumps({"report": ["0a1b2c3d", {"a": ["t", []]}]})
    labels = {"quorate.graphs": graphs, "quorate.graphs.0a1b2c3d": "true", **OFFER["labels"]}
    async with linked(api) as link:
        await link.register(labels=labels)
        assert (await api.get("/v1/workers/w1"))["labels"] == OFFER["labels"]
        await link.send("credit", 1)
        (job,) = (await link.next())[1]
    assert str(job[0]) == step["id"]
