"""Whatever would cross a shard is refused with its remedy, with any number of cells."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from quorate import (
    Argument,
    BatchRefused,
    Conflict,
    Context,
    EndedJob,
    JobFailed,
    QuorateError,
    Scheduler,
    TaskDefinitionError,
)
from quorate.clients import one_time_warnings
from quorate.testing import eager, run_task, survives_interruptions
from tests.cells.sharded_shop import CUSTOMER, Ledger, make_shop, running_shop

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

Attempt = Callable[[Any], Awaitable[Any]]


async def depends_on_sharded(web: Any) -> None:
    first = await web.ship.submit("bob", 1, delay="1h")
    await web.receipt.submit("bob", depends_on=[first.id])


async def sharded_depends(web: Any) -> None:
    first = await web.receipt.submit("bob", delay="1h")
    await web.ship.submit("bob", 1, depends_on=[first.id])


async def dead_letter(web: Any) -> str:
    handle = await web.bounce.submit("bob")
    await handle.wait()
    return handle.id


async def retried_for_other(web: Any) -> None:
    await web.app.client.jobs.retry(await dead_letter(web), payload={"customer": "ann"})


async def replayed_for_other(web: Any) -> None:
    await web.app.client.dlq.replay([await dead_letter(web)], payload={"customer": "ann"})


async def cloned_for_other(web: Any) -> None:
    await web.app.client.jobs.clone(await dead_letter(web), payload={"customer": "ann"})


async def as_workflow_step(web: Any) -> None:
    workflow = {"name": "fulfil", "steps": [{"id": "first", "name": "ship"}]}
    await web.app.client.transport.json("POST", "/v1/workflows", workflow)


REFUSED: dict[str, tuple[Attempt, str]] = {
    "no value": (lambda web: web.app.client.submit("ship", {"order": 1}), "Pass one"),
    "a slash": (lambda web: web.ship.submit("a/b", 1), "without one"),
    "a common unique key": (lambda web: web.ship.submit("bob", 1, key="order-1"), "Append it"),
    "another's unique key": (lambda web: web.ship.submit("bob", 1, key="1/ann"), "Append it"),
    "a common mailbox": (
        lambda web: web.app.messages.send(web.account.job("bob", key="ann"), 1),
        "Append it",
    ),
    "a lock": (lambda web: web.ship.submit("bob", 1, locks=["stock"]), "cell home"),
    "another limit key": (lambda web: web.ship.submit("bob", 1, keys={"a": "b"}), "cell home"),
    "an undeclared key": (lambda web: web.receipt.submit("bob", keys={"customer": "b"}), "declare"),
    "a dependency of it": (sharded_depends, "cell home"),
    "a dependency on it": (depends_on_sharded, "submit this one"),
    "a follow-up of another": (
        lambda web: web.ship.submit("bob", 1, on_success=web.ship.job("ann", 2)),
        "pass the same customer",
    ),
    "a follow-up in home": (
        lambda web: web.ship.submit("bob", 1, on_failure=web.receipt.job("bob")),
        "pass the same customer",
    ),
    "a follow-up from home": (
        lambda web: web.receipt.submit("bob", on_success=web.ship.job("bob", 2)),
        "from a step",
    ),
    "a retry": (retried_for_other, "Submit a new job"),
    "a replay": (replayed_for_other, "Submit a new job"),
    "a clone": (cloned_for_other, "Submit a new job"),
    "a schedule": (
        lambda web: web.app.client.transport.json(
            "POST", "/v1/schedules", {"name": "ship", "schedule": "0 0 * * *"}
        ),
        "let that task submit",
    ),
    "a rule": (
        lambda web: web.app.client.transport.json(
            "PUT", "/v1/rules/r", {"event": "paid", "job": {"name": "ship"}}
        ),
        "let that task submit",
    ),
    "a webhook": (
        lambda web: web.app.client.transport.json(
            "PUT", "/v1/hooks/h", {"sender": "token", "secret": "x" * 20, "job": {"name": "ship"}}
        ),
        "let that task submit",
    ),
    "a template": (
        lambda web: web.app.client.transport.json(
            "PUT", "/v1/templates/t", {"job": {"name": "ship"}}
        ),
        "let that task submit",
    ),
    "a workflow step": (as_workflow_step, "let that task submit"),
}
# The task, the arguments of its job, and the remedy.
REFUSED_MOVES = (
    ("checkout", ("bob", "ship", "ann"), "pass the same customer"),
    ("checkout", ("bob", "receipt", "bob"), "pass the same customer"),
    ("checkout", ("bob", "event"), "ctx.receive"),
    ("checkout", ("bob", "again", "ann"), "Submit a new job"),
    ("audit", ("ship", "bob"), "from a step"),
)


@pytest.fixture(params=["the test kit", "one cell", "three cells"])
async def web(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Any]:
    if request.param == "the test kit":
        copy = make_shop(Ledger())
        with eager(copy.app):
            yield copy
        return
    async with running_shop(
        tmp_path, *(() if request.param == "one cell" else ("c2", "c3"))
    ) as shop:
        yield shop.web


async def test_a_request_that_would_cross_a_shard_is_refused(web: Any) -> None:
    for name, (attempt, remedy) in REFUSED.items():
        with pytest.raises(QuorateError) as refusal:
            await attempt(web)
            pytest.fail(f"{name} was accepted")
        assert (name, refusal.value.code) == (name, "spans_shards"), refusal.value
        assert remedy in str(refusal.value), name


async def test_a_batch_loses_only_its_refused_jobs(web: Any) -> None:
    jobs = [web.ship.job("ann", 1), web.ship.job("bob", 2, key="order-2"), web.ship.job("eve", 3)]
    with pytest.raises(BatchRefused) as refusal:
        await web.app.submit_many(jobs)
    assert {index: each.code for index, each in refusal.value.errors.items()} == {1: "spans_shards"}
    assert [each is None for each in refusal.value.ids] == [False, True, False]


async def test_a_step_that_would_cross_a_shard_fails_its_function(web: Any) -> None:
    for task, arguments, remedy in REFUSED_MOVES:
        handle = await getattr(web, task).submit(*arguments)
        with pytest.raises(JobFailed, match=remedy):
            await handle.result()


async def test_work_within_one_value_is_accepted(web: Any) -> None:
    assert await (await web.checkout.submit("bob", "ship", "bob")).result() == 1
    assert await (await web.checkout.submit("bob", "again", "bob")).result() == "done"
    assert await (await web.audit.submit("receipt", "bob")).result() is None
    handle = await web.ship.submit("bob", 2, key="bob", on_failure=web.ship.job("bob", 3))
    assert await handle.result() == 2
    await web.app.client.jobs.retry(await dead_letter(web), payload={"customer": "bob", "order": 2})


async def test_a_pending_job_keeps_its_value(tmp_path: Path) -> None:
    async with running_shop(tmp_path, "c2", has_workers=False) as shop:
        jobs = shop.web.app.client.jobs
        handle = await shop.web.ship.submit("bob", 1)
        for changes in (
            {"payload": {"customer": "ann", "order": 1}},
            {"keys": {"customer": "ann"}},
            {"keys": {"customer": "bob", "region": "eu"}},
        ):
            with pytest.raises(Conflict) as refusal:
                await jobs.change(handle.id, **changes)
            assert refusal.value.code == "spans_shards"
        await jobs.change(handle.id, payload={"customer": "bob", "order": 2})


async def test_without_a_map_the_sdk_warns_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(one_time_warnings, "_warned", set())
    async with running_shop(tmp_path, is_sharded=False) as shop:
        for order in (1, 2):
            await (await shop.web.ship.submit("bob", order, key=f"order-{order}")).result()
            assert await (await shop.web.checkout.submit("bob", "ship", "ann")).result() == 1
            await shop.web.app.client.jobs.list()
    warnings = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    warnings = [each for each in warnings if "A cluster with a shard map refuses this" in each]
    assert len(warnings) == 3
    for warning, remedy in zip(warnings, ("Append it", "pass the same", "in_cell"), strict=True):
        assert remedy in warning


async def test_the_test_kit_runs_sharded_jobs_and_reaches_no_cluster() -> None:
    web = make_shop(ledger := Ledger())
    with eager(web.app):
        await web.app.submit_many([web.ship.job(each, 1, key=each) for each in ("ann", "bob")])
    assert ledger == {("shipped", "ann", 1, "home"): 1, ("shipped", "bob", 1, "home"): 1}


@pytest.mark.parametrize("run", [run_task, survives_interruptions])
async def test_a_task_that_runs_without_a_node_is_refused_too(run: Any) -> None:
    web = make_shop(Ledger())
    for task, values, remedy in REFUSED_MOVES:
        if "again" not in values:
            names = ("customer", "move", "other")[task == "audit" :]
            with pytest.raises(Exception, match=remedy):
                await run(getattr(web, task), dict(zip(names, values, strict=False)))
    assert await run(web.audit, {"move": "event", "other": ""}) is False

    @web.app.task(keys=CUSTOMER)
    async def double(customer: str, number: int) -> int:
        return 2 * number

    @web.app.task(keys=CUSTOMER)
    async def total(ctx: Context, priority: int, customer: str = "ann") -> int:
        return await ctx.call("double", double, customer, priority)

    assert await run(total, {"priority": 1}) == 2
    assert await run(total, {"priority": 2, "customer": "bob"}) == 4


async def test_the_test_kit_refuses_a_schedule_of_a_sharded_task() -> None:
    app = Scheduler(name="shop", shard_by="customer")

    @app.every("1h")
    @app.task(keys=CUSTOMER)
    async def remind(customer: str = "ann") -> None: ...

    with eager(app), pytest.raises(TaskDefinitionError, match="no schedule"):
        await remind.submit("bob")


def test_the_shard_key_is_checked_at_import() -> None:
    with pytest.raises(ValueError, match="name of a limit key"):
        Scheduler(name="shop", shard_by=Argument("customer"))
    app = Scheduler(name="shop", shard_by="customer")
    with pytest.raises(TaskDefinitionError, match="must name an argument"):

        @app.task(keys={"customer": "ann"})
        async def ship(customer: str) -> None: ...


def test_an_undo_task_of_a_sharded_task_is_refused_at_import() -> None:
    with pytest.raises(TaskDefinitionError, match="in a step of the caller"):

        @make_shop(Ledger()).ship.undo
        async def take_back(job: EndedJob) -> None: ...
