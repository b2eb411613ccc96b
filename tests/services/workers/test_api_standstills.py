"""Tests deadlock detection. A job keeps its limits and resources while it waits for another job, so
a wait that could never end is refused, whichever gate blocks the other job."""

from typing import Any, NamedTuple

import pytest
from api_fakes import Api
from wait_helpers import refusal, wait

from cluster.machine.stored.limits.rows import LimitSubject
from cluster.policy.dispatch import ExhaustedResource, gates

KEY = {"keys": {"customer": "a"}}
GPU = {"resources": {"gpu": 1}}


class Held(NamedTuple):
    """The request that sets a limit, the job fields that use it, and its name in the error."""

    said: tuple[str, str, dict[str, Any]]
    fields: dict[str, Any]
    needs: str


HELD = {
    "queue": Held(
        ("PATCH", "/v1/queues/default", {"concurrency": 2}), {}, "a place in queue default"
    ),
    "task": Held(("PATCH", "/v1/tasks/t", {"concurrency": 2}), {}, "a place for task t"),
    "key": Held(("PUT", "/v1/limits/customer", {"concurrency": 2}), KEY, "a place for customer=a"),
    "resource": Held(("PATCH", "/v1/queues/default", {"weight": 1}), GPU, "gpu of a worker"),
}


async def begin(api: Api, count: int, **fields: Any) -> list[str]:
    """Starts `count` jobs that fill all slots of a worker with two GPUs, and returns their ids."""
    worker, job_ids = await api.worker(count, labels={"resource.gpu": "2"}), list[str]()
    for _ in range(count):
        job_ids.append(await api.submit(**fields))
        assert [str(job.job_id) for job in await worker.take()] == job_ids[-1:]
    return job_ids


@pytest.mark.parametrize("held", HELD.values(), ids=HELD)
async def test_parents_that_hold_what_their_children_need_deadlock(api: Api, held: Held) -> None:
    await api(*held.said)
    one, other = await begin(api, 2, **held.fields)
    first, second = [await api.submit(**held.fields) for _ in range(2)]
    assert (await wait(api, one, job_id=first)).status == 204  # the other one may end
    said = await refusal(api, other, job_id=second)
    assert said.startswith(f"job {second} needs {held.needs}; job {other} has one. A job keeps")
    assert (await wait(api, one, job_id=first)).status == 204  # only one of the two is refused


async def test_only_a_concurrency_limit_that_the_parent_fills_is_a_deadlock(api: Api) -> None:
    await api("PATCH", "/v1/queues/default", {"concurrency": 1})
    (parent,) = await begin(api, 1)
    apart = await api.submit(queue="apart")
    assert (await wait(api, parent, job_id=apart)).status == 204
    await api("POST", "/v1/queues/default/pause")  # the operator may still change the limit
    child = await api.submit()
    assert (await wait(api, parent, job_id=child)).status == 204
    await api("POST", "/v1/queues/default/resume")
    assert "needs a place in queue default" in await refusal(api, parent, job_id=child)
    said = await api("PATCH", "/v1/queues/default", {"concurrency": None, "rate": "1/h"})
    assert said.json["concurrency"] is None
    assert (await wait(api, parent, job_id=child)).status == 204  # a rate limit frees up over time


async def test_a_breakers_probe_cannot_wait_for_a_job_that_it_blocks(api: Api) -> None:
    one, other = await begin(api, 2)
    await api("POST", "/v1/tasks/t/breaker", {"open": True})
    api.node.raft.state.tables.breakers.start_probe(LimitSubject("breaker", "t"), int(other))
    child = await api.submit()
    assert (await wait(api, one, job_id=child)).status == 204  # this job is not the probe
    assert "needs the circuit breaker of t to close" in await refusal(api, other, job_id=child)


async def flow(api: Api, *steps: dict[str, Any]) -> str:
    made = await api("POST", "/v1/workflows", {"name": "w", "steps": list(steps)})
    assert made.status == 201, made
    workflow_id: str = made.json["id"]
    return workflow_id


@pytest.mark.parametrize("more", [{}, {"each": [1, 2, 3]}], ids=["one job", "each"])
async def test_waiting_for_a_workflow_that_needs_the_waiters_lock_is_refused(
    api: Api, more: dict[str, Any]
) -> None:
    (parent,) = await begin(api, 1, locks=["db"])
    flow_id = await flow(api, {"id": "s", "name": "t", "locks": ["db"], **more})
    said = await refusal(api, parent, workflow_id=flow_id)
    first = (await api.get("/v1/jobs?status=pending"))["items"][-1]["job_id"]
    assert said == (
        f"job {first} is a step of workflow {flow_id}; job {first} needs lock db; "
        f"job {parent} has lock db"
    )
    await api("POST", f"/v1/workflows/{flow_id}/pause")
    assert (await wait(api, parent, workflow_id=flow_id)).status == 204
    other = await flow(api, {"id": "s", "name": "t"}, {"id": "u", "name": "t", "locks": ["db"]})
    assert (await wait(api, parent, workflow_id=other)).status == 204  # one step goes on
    assert (await wait(api, parent, workflow_id="999")).status == 404


async def test_a_new_gate_is_covered(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new entry in `GATES` names the jobs that keep it closed, so the detector covers it."""
    (parent,) = await begin(api, 1)
    child = await api.submit()
    assert (await wait(api, parent, job_id=child)).status == 204
    taken = ExhaustedResource("moon", "full", (int(parent),))
    monkeypatch.setitem(gates.GATES, "moon", gates.Gate(lambda facts: True, lambda takers: [taken]))
    said = await refusal(api, parent, job_id=child)
    assert said.startswith(f"job {child} needs a place for moon full; job {parent} has it. ")
