"""A job runs with the arguments that its caller has passed, or goes to code that fits them."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import make_dataclass
from typing import Annotated, Any, Literal

import msgspec
import pytest
from pydantic import AfterValidator, Field, create_model

from cluster.services.problems.waiting_jobs import ROLLOUT_MS
from quorate import Context, JobFailed, Worker
from quorate.application.arguments.argument_fit import fit_of_stored
from quorate.testing import local_node
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import (
    PartialRefund,
    Refund,
    by_batch,
    by_days,
    by_order,
    by_user,
    declare,
    deploy,
    model,
    offline,
    problem_of,
    taking,
    with_carrier,
)

__all__ = ["site"]  # a fixture


def one_of(*allowed: str) -> Any:
    def check(value: str) -> str:
        if value not in allowed:
            raise ValueError("unknown currency")
        return value

    return Annotated[str, AfterValidator(check)]


# The caller's function, code that does not fit, an argument, and the result of a direct call.
MISFITS = {
    "renamed": (by_user, by_order, 5, {"user_id": 5}),
    "required": (by_order, with_carrier, 5, {"order_id": 5}),
    "enum": (taking(Literal["a", "b"]), taking(Literal["a"]), "b", "b"),
    "validator": (taking(one_of("EUR", "JPY")), taking(one_of("EUR")), "JPY", "JPY"),
    "field": (taking(PartialRefund), taking(Refund), PartialRefund(1, 5), {"order": 1, "cents": 5}),
}


# -- what fits -------------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [make_dataclass, msgspec.defstruct, model])
@pytest.mark.parametrize("default", [None, 0, 7])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda kind, value: (kind, value),
        lambda kind, value: (list[kind], [value]),
        lambda kind, value: (dict[int, kind | None], {1: value}),
    ],
)
def test_only_a_field_that_the_caller_has_set_is_missed(make: Any, default: Any, wrap: Any) -> None:
    wide = make("Refund", [("order", int), ("cents", int | None, default)])
    narrow, _ = wrap(make("Refund", [("order", int)]), None)
    kind, value = wrap(wide, wide(order=1))
    assert not problem_of(kind, narrow, value)
    for cents in {None, 0, 500} - {default}:
        kind, value = wrap(wide, wide(order=1, cents=cents))
        assert "cents`" in problem_of(kind, narrow, value)


def test_a_field_that_is_read_under_an_alias_is_not_dropped() -> None:
    old = create_model("Refund", cents=(int, 0))
    new = create_model("Refund", amount=(int, Field(0, validation_alias="cents")))
    assert not problem_of(old, new, old(cents=5))


def test_a_job_without_a_contract_must_bind_as_it_does_now() -> None:
    def report(filters: dict[str, int] | None = None) -> None: ...
    def limited(filters: dict[str, int] | None = None, limit: int = 10) -> None: ...

    for old, new, payload, differs in [
        (report, limited, b'{"limit":500}', True),
        (report, limited, b'{"year":2020}', False),
        (limited, report, b'{"limit":500}', True),
        (by_days, by_batch, b"365", True),
        (by_days, by_batch, b'{"days":365}', False),
        (by_days, by_batch, b"null", False),
    ]:
        current = offline(old)._contract.text
        assert bool(fit_of_stored(offline(new), payload, "", current).problem) == differs, payload


# -- where a job goes ------------------------------------------------------------------------------


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_an_argument_keeps_its_name(site: Site, protocol: str) -> None:
    old = declare(site.app(), by_days)
    jobs = [await old.submit(days=365), *await old.submit_many([365] * 40)]
    await site.start(declare(site.app(), by_batch).app, protocol=protocol)
    for job in jobs:
        assert await job.result(10) == by_batch(days=365)


async def test_a_debounced_job_takes_the_contract_of_its_last_payload(site: Site) -> None:
    old, new = declare(site.app(), by_user), declare(site.app(), by_order)
    await deploy(new, "v2")
    await old.submit(1, key="a", on_conflict="after")
    job = await new.submit(2, key="a", on_conflict="after")
    await site.start(new.app, release="v2")
    assert await job.result(10) == by_order(2)


async def test_the_call_of_a_durable_function_has_a_contract(site: Site) -> None:
    old = declare(site.app(), by_days, queue="purges")

    @old.app.task()
    async def parent(ctx: Context) -> Any:
        return await ctx.call("purge", old, 365)

    await site.start(old.app, queues=["default"])
    await site.start(declare(site.app(), by_batch, queue="purges").app, queues=["purges"])
    assert await (await parent.submit()).result(10) == by_batch(days=365)


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("case", MISFITS)
async def test_a_job_goes_to_the_version_that_fits(site: Site, case: str, protocol: str) -> None:
    fitting, other, value, expected = MISFITS[case]
    task = declare(site.app(), fitting)
    await site.start(task.app, release="v1")
    await site.start(declare(site.app(), other).app, release="v2", protocol=protocol)
    for job in [await task.submit(value), *await task.submit_many([value] * 20)]:
        assert await job.result(10) == expected
        assert (await job.job()).failures == 0


async def test_a_job_from_http_goes_to_the_version_that_fits_or_fails(site: Site) -> None:
    for function in MISFITS["enum"][:2]:
        await site.start(declare(site.app(), function).app)
    assert await (await site.client.submit("work", "b")).result(10) == "b"
    with pytest.raises(JobFailed, match="Invalid enum value"):
        await (await site.client.submit("work", "c")).result(10)


@pytest.mark.parametrize("case", MISFITS)
async def test_after_a_rollback_a_job_waits_for_code_that_fits(site: Site, case: str) -> None:
    fitting, other, value, expected = MISFITS[case]
    old, new = declare(site.app(), other), declare(site.app(), fitting)
    for task, release in ((old, "v1"), (new, "v2"), (old, "v1")):
        await deploy(task, release)
    worker = await site.start(old.app, release="v1")
    job = await new.submit(value)
    await asyncio.sleep(12)
    view = await job.job()
    assert (view.status, view.attempt, view.failures) == ("pending", 1, 0)
    assert "arguments are incompatible" in str(await job.why())
    (stranded,) = (await site.client.apps.get("shop")).stranded
    assert "arguments are incompatible" in stranded
    assert await site.client.alerts.get("stranded-work")
    await site.stop(worker)
    await asyncio.sleep(2)
    await site.start(new.app, release="v2")
    assert await job.result(10) == expected


async def test_a_waiting_job_runs_after_a_new_payload_or_an_acceptance(site: Site) -> None:
    new = declare(site.app(), by_order)
    await deploy(new, "v2")
    await site.start(new.app, release="v2")
    changed, accepted = await declare(site.app(), by_user).submit_many([1, 2])
    await asyncio.sleep(2)
    await site.client.jobs.change(changed.id, payload={"order_id": 9})
    assert await changed.result(10) == by_order(9)
    assert await accepted.status() == "pending"
    await deploy(new, "v2", "arguments:work")
    assert await accepted.result(10) == by_order(2)


async def test_an_invalid_payload_for_an_unchanged_task_fails(site: Site) -> None:
    task = declare(site.app(), by_order)
    await deploy(task, "v1")
    await site.start(task.app, release="v1")
    with pytest.raises(JobFailed):
        await (await site.client.submit("work", "five")).result(10)


@pytest.mark.parametrize("case", ["renamed", "required", "enum", "field"])
async def test_without_a_deploy_a_job_waits_for_code_that_fits(site: Site, case: str) -> None:
    fitting, other, value, expected = MISFITS[case]
    old = declare(site.app(), fitting)
    for release in ("v2", "v3"):
        await site.start(declare(site.app(), other).app, release=release)
    job = await old.submit(value)
    await asyncio.sleep(12)
    assert await job.status() == "pending"
    assert f"quorate jobs change {job.id} --payload" in str(await job.why())
    await asyncio.sleep(ROLLOUT_MS / 1000)
    assert "arguments are incompatible" in str(
        await site.client.transport.json("GET", "/v1/problems")
    )
    await site.start(old.app, release="v4")
    assert await job.result(10) == expected


async def test_without_a_deploy_a_new_payload_lets_a_job_run(site: Site) -> None:
    await site.start(declare(site.app(), taking(Refund)).app)
    job = await declare(site.app(), taking(PartialRefund)).submit(PartialRefund(1, 5))
    await asyncio.sleep(2)
    await site.client.jobs.change(job.id, payload={"order": 1})
    assert await job.result(10) == {"order": 1}


async def test_an_accepted_job_runs_with_a_warning(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    new = declare(site.app(), taking(Refund))
    await deploy(new, "v2", "arguments:work")
    await site.start(new.app, release="v2")
    job = await declare(site.app(), taking(PartialRefund)).submit(PartialRefund(1, 5))
    assert await job.result(10) == {"order": 1}
    assert "has no compatible live version" in caplog.text


async def test_jobs_that_only_undeployed_code_offers_are_stranded(site: Site) -> None:
    task = declare(site.app(), by_order)
    await deploy(task, "v1")
    await site.start(task.app, release="laptop")
    await task.submit(1)
    (stranded,) = (await site.client.apps.get("shop")).stranded
    assert "never deployed" in stranded


@pytest.mark.parametrize(
    ("before", "after"), [({}, {}), ({"payload": 7}, {"payload": {"days": 7}})]
)
async def test_an_old_pool_runs_a_schedule_whose_call_is_unchanged(
    site: Site, before: dict[str, Any], after: dict[str, Any]
) -> None:
    for function, options, queue in ((by_days, before, "purges"), (by_batch, after, "default")):
        task = declare(site.app(), function, queue="purges")
        task.app.every("2s", **options)(task)
        await site.start(task.app, queues=[queue], release=function.__name__)
    await asyncio.sleep(7)
    assert len((await site.client.jobs.list(status="completed")).items) >= 3


async def test_a_later_job_for_a_release_without_workers_is_stranded(site: Site) -> None:
    task = declare(site.app(), by_order)
    await site.start(task.app, release="v2")
    for release in ("v1", "v2"):
        await task.submit(1, release=release, delay=3_600)
    (stranded,) = (await site.client.apps.get("shop")).stranded
    assert "1 job of task work: they require a release" in stranded


async def test_an_accepted_job_with_an_unknown_argument_fails_at_once(site: Site) -> None:
    task = declare(site.app(), by_days)
    await deploy(task, "v1", "arguments:work")
    await site.start(task.app, release="v1")
    with pytest.raises(JobFailed, match="batch"):
        await (await declare(site.app(), by_batch).submit(batch=1)).result(10)


async def test_the_job_of_a_chain_keeps_the_names_of_its_arguments(site: Site) -> None:
    old = declare(site.app(), by_days)
    await site.start(declare(site.app(), by_batch).app)
    assert await (await old.app.chain(old.job(365)).submit()).result(10) == by_batch(days=365)


async def test_the_job_of_an_encrypted_tenant_goes_to_the_version_that_fits() -> None:
    async with (
        local_node(encryption_key=f"{'ab' * 32} red={'cd' * 32}") as url,
        AsyncExitStack() as stack,
    ):
        site = Site(url, stack)
        access = site.app("caller", (await site.client.access.init()).key).client.access
        key = (await access.create("red", "admin", tenant="red")).key
        await access.encrypt("red")
        old, new = (declare(site.app(key=key), each) for each in (by_user, by_order))
        await deploy(old, "v1")
        await deploy(new, "v2")
        async with Worker(new.app, release="v2"):
            job = await old.submit(5)
            await asyncio.sleep(3)
            assert "arguments are incompatible" in str(await job.why())
            assert "no parameter `user_id`" in str(await old.app.client.jobs.timeline(job.id))
            async with Worker(old.app, release="v1"):
                assert await job.result(10) == by_user(5)


async def test_an_acceptance_lets_no_earlier_release_run_a_job_that_does_not_fit(
    site: Site,
) -> None:
    old, new = declare(site.app(), by_user), declare(site.app(), by_order)
    await deploy(old, "v1")
    await deploy(new, "v2", "arguments:work")
    await site.start(old.app, release="v1")
    job = await new.submit(5)
    await asyncio.sleep(3)
    await site.start(new.app, release="v2")
    assert await job.result(10) == by_order(5)
