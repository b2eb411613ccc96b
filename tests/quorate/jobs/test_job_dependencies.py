"""Tests `depends_on` and follow-up jobs (`on_success`, `on_failure`) in the SDK."""

import asyncio
from typing import Any

import msgspec
import pytest

from quorate import Batch, Context, EndedJob, PayloadInvalid, Scheduler, Worker
from quorate.clients.job_request_builder import job_request
from quorate.testing import local_node, run_task


def wire(request: Any) -> Any:
    return msgspec.json.decode(request.to_json())


def test_a_task_names_what_follows_its_jobs() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(queue="money")
    async def refund(order: int, job: EndedJob) -> str:
        return f"{order} {job.status}"

    @app.task(on_failure=refund.job({"order": 7}), on_success="thank")
    async def charge(order: int) -> None: ...

    handle = app.handle("17")
    assert wire(charge.job(7, depends_on=[handle, "18"])) == {
        "name": "charge", "payload": 7, "depends_on": ["17", "18"],
        "contract": charge.job(7).contract,
        "on_success": {"name": "thank"},
        "on_failure": {"name": "refund", "payload": {"order": 7}, "queue": "money",
                       "contract": refund.job(7).contract},
    }  # fmt: skip
    assert wire(refund.job(7)) == wire(refund.job({"order": 7}))

    @app.task(queue="mail")
    async def alert(job: EndedJob) -> None: ...

    assert wire(charge.job(7, on_failure=alert, depends_on="17"))["on_failure"] == {
        "name": "alert", "queue": "mail"
    }  # fmt: skip
    app.every(5, payload=7)(charge)
    fields = msgspec.json.decode(msgspec.json.encode(app.schedules[0].body()))
    assert fields["on_failure"] == {"name": "refund", "payload": {"order": 7}, "queue": "money"}


async def test_a_successor_that_could_not_run_is_refused_at_once() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    async def refund(order: int, job: EndedJob) -> None: ...

    @app.task()
    async def charge(order: int) -> None: ...

    with pytest.raises(PayloadInvalid, match=r"refund.*required field `order`.*job: quorate.Ended"):
        charge.job(7, on_failure=refund)
    with pytest.raises(PayloadInvalid, match=r"refund.*missing required field `job`"):
        await refund.submit(7)  # The argument `job` is missing.


async def test_a_task_may_take_the_job_that_it_follows_alone() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    async def alert(job: EndedJob) -> str:
        return f"{job.id} {job.error_message}"

    payload = {"job": {"id": "3", "status": "failed", "error_message": "no money"}}
    assert await run_task(alert, payload) == "3 no money"


def test_invalid_follow_ups_and_dependencies_are_refused() -> None:
    with pytest.raises(TypeError, match="on_failure takes a task"):
        job_request("t", None, {"on_failure": 7})
    for wrong in (17, [17]):
        with pytest.raises(TypeError, match="depends_on takes handles of jobs or their ids"):
            job_request("t", None, {"depends_on": wrong})


async def test_a_successor_with_one_parameter_gets_its_value() -> None:
    """The task has no `job` parameter, so its usual payload would be a bare value."""
    async with local_node() as url:
        app, got = Scheduler(url, name="shop"), asyncio.Queue[object]()
        await app.client.upgrade()

        @app.task()
        async def refund(order: int | None, ctx: Context) -> None:
            got.put_nowait(order)

        @app.task(batch=Batch(size=1))
        async def thank(people: list[str]) -> None:
            got.put_nowait(people)

        @app.task(on_failure=refund.job(7), max_retries=0)
        async def ship(order: int) -> None:
            raise RuntimeError("nothing in stock")

        async with Worker(app):
            await ship.submit(1)
            assert await got.get() == 7
            await ship.submit(1, on_failure=refund.job(None, on_success=thank.job("ann")))
            assert [await got.get(), await got.get()] == [None, ["ann"]]
        await app.close()


def test_a_request_that_has_been_a_successor_is_submitted_as_before() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    async def refund(order: int) -> None: ...

    request = refund.job(7)
    assert wire(refund.job(8, on_failure=request))["on_failure"]["payload"] == {"order": 7}
    assert wire(request)["payload"] == 7


def test_a_follow_up_whose_argument_would_be_lost_is_refused_with_a_hint() -> None:
    """For example, `refund` would receive the whole payload object as `order`."""
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task()
    async def refund(order: Any) -> None: ...

    @app.task()
    async def again(job: int) -> None: ...

    for request in (refund.job(7), again.job(7), job_request("other", 7, {})):
        with pytest.raises(PayloadInvalid, match=r"on_failure: .*`job: quorate.EndedJob`"):
            refund.job(1, on_failure=request)
    assert wire(refund.job(1, on_failure=refund.job({"a": 1})))["on_failure"]["payload"] == {"a": 1}
