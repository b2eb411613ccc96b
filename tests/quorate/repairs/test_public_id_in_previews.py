"""Previews count `public_id` as a key, and a confirmation holds for one attempt."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest

from quorate import Context, EndedJob, NonRetryable, current
from quorate.errors import Conflict
from quorate.wire.repairs import RepairPreview
from tests.quorate.durable.shop_releases import Shop, check, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


def rows(preview: RepairPreview | None) -> list[tuple[Any, ...]]:
    assert preview is not None
    return [(each.name, each.status, each.action, *each.marks) for each in preview.work]


async def preview_of(shop: Shop, **options: Any) -> RepairPreview:
    return (await shop.jobs.retry(shop.job.id, dry_run=True, **options)).preview


async def begin_refunded_order(shop: Shop, key: str, before: str = "") -> None:
    async def charge() -> None:
        shop.done.append(getattr(current(), key))

    async def order(ctx: Context) -> None:
        if before == "link":
            ctx.log(f"https://shop.example/{ctx.public_id}")
        elif before == "random":
            await ctx.uuid("coupon")
        await ctx.with_options(undo=lambda _: shop.done.append("refund")).run("charge", charge)
        await ctx.run("ship", check, "bad" if len(shop.done) == 1 else "home")

    await shop.begin(order)


@pytest.mark.parametrize("options", [{"failed_steps": "repeat"}, {"from_step": "charge"}])
async def test_a_refunded_charge_keeps_the_public_id(shop: Shop, options: dict[str, Any]) -> None:
    await begin_refunded_order(shop, "public_id")
    with pytest.raises(Conflict, match="old public_id") as refusal:
        await shop.retry(confirm="if_unmarked", **options)
    preview = refusal.value.preview
    assert rows(preview) == [
        ("charge", "undone", "new_key", "key_stays"),
        ("ship", "failed", *(["new_key", "key_stays"] if "from_step" in options else ["old_key"])),
    ]
    await shop.retry(confirm=preview.digest, **options)
    assert shop.done == [shop.done[0], "refund", shop.done[0]]


async def test_a_random_value_does_not_hide_the_public_id(shop: Shop) -> None:
    await begin_refunded_order(shop, "public_id", "random")
    preview = await preview_of(shop, failed_steps="force")
    assert ("charge", "undone", "new_key", "key_stays") in rows(preview)


@pytest.mark.parametrize(("before", "marks"), [("link", ["key_stays"]), ("", [])])
async def test_a_step_key_is_new_and_a_read_of_the_id_is_marked(
    shop: Shop, before: str, marks: list[str]
) -> None:
    await begin_refunded_order(shop, "step_key", before)
    preview = await preview_of(shop, failed_steps="repeat")
    assert rows(preview)[0] == ("charge", "undone", "new_key", *marks)
    await shop.retry(failed_steps="repeat", confirm=preview.digest)
    assert len({*shop.done}) == 3


async def test_a_new_random_key_is_not_shown_as_old(shop: Shop) -> None:
    async def charge(key: str) -> None:
        shop.done.append(key)
        raise NonRetryable("the gateway timed out")

    async def order(ctx: Context) -> None:
        ctx.log(f"order {ctx.public_id}")
        await ctx.run("charge", charge, str(await ctx.uuid("key")))

    await shop.begin(order)
    preview = await preview_of(shop, from_step="key")
    assert rows(preview)[1] == ("charge", "failed", "new_key", "key_stays")
    await shop.retry(from_step="key")
    assert len({*shop.done}) == 2


async def test_a_refunded_call_may_have_the_public_id_as_its_key(shop: Shop) -> None:
    app = shop.app(check)

    @app.task()
    async def charge(key: str) -> None:
        shop.done.append(key)

    @charge.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    @app.task(max_retries=0)
    async def checkout(ctx: Context) -> None:
        await ctx.call("charge", charge, ctx.public_id)
        await ctx.run("ship", check, "bad")

    await shop.site.start(app, release="1")
    job = await checkout.submit()
    await asyncio.sleep(30)
    with pytest.raises(Conflict, match="old public_id") as refusal:
        await shop.jobs.retry(job.id, failed_steps="repeat", confirm="if_unmarked")
    assert rows(refusal.value.preview)[0] == ("charge", "undone", "new_key", "key_stays")
    assert shop.done[1:] == ["refund"]


async def test_a_read_outside_the_steps_is_marked(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await ctx.run("look", check, "home")
        raise NonRetryable(f"the charge of {ctx.public_id} timed out")

    await shop.begin(order)
    preview = (await shop.jobs.clone(shop.job.id, dry_run=True)).preview
    assert (preview.needs_confirmation, preview.work[-1].marks) == (True, ["key_read"])


@pytest.mark.parametrize("key", ["public_id", "step_key"])
async def test_a_declined_charge_gets_a_new_key_only_with_step_key(shop: Shop, key: str) -> None:
    async def charge() -> None:
        shop.done.append(getattr(current(), key))
        raise NonRetryable("declined")

    async def order(ctx: Context) -> None:
        await ctx.run("charge", charge)

    await shop.begin(order)
    (work,) = (await preview_of(shop, from_step="charge")).work
    assert work.error == "NonRetryable: declined"
    assert (await shop.jobs.clone(shop.job.id, dry_run=True)).preview.needs_confirmation
    await shop.retry(from_step="charge")
    assert work.action == "new_key"
    assert ("key_stays" in work.marks) == (shop.done[0] == shop.done[1])


async def start_fan_out(shop: Shop, charge: Any, items: int = 2, **options: Any) -> Any:
    app = shop.app(check)
    flow = app.workflow("billing")
    flow.task(each=[*range(items)], max_retries=0, timeout=5)(charge)
    await shop.site.start(app, release="1", **options)
    run = await flow.submit()
    await asyncio.sleep(2)
    return run


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("reads", [True, False])
async def test_an_item_that_timed_out_after_its_charge(
    shop: Shop, protocol: str, reads: bool
) -> None:
    async def charge(item: int) -> None:
        shop.done.append(reads and current().public_id)
        await asyncio.sleep(60 * item)

    run = await start_fan_out(shop, charge, protocol=protocol)
    assert (await run.wait(30)).status == "failed"
    preview = (await run.retry(dry_run=True)).preview
    marks = ("key_read",) * reads
    assert rows(preview)[1:] == [("charge", "failed", "new_key", *marks)]
    assert preview.needs_confirmation == reads
    assert preview.work[1].error == "timeout: ran longer than its timeout of 5 s"
    assert [each.cost for each in (await shop.jobs.list()).items] == [None, None]
    rerun = await run.rerun("charge", dry_run=True)
    assert {each[3:] for each in rows(rerun.preview)} == {marks}


async def test_every_item_of_a_large_fan_out_is_marked(shop: Shop) -> None:
    async def charge(item: int) -> None:
        raise NonRetryable(current().public_id)

    run = await start_fan_out(shop, charge, 500, slots=500)
    await run.wait(30)
    assert (await run.retry(dry_run=True)).preview.warnings[0].endswith("and 497 more.")


@pytest.mark.parametrize(
    ("protocol", "reads", "marks"),
    [("stream", True, ["key_read"]), ("stream", False, []), ("poll", True, ["key_unknown"])],
)
@pytest.mark.parametrize("work", ["item", "job"])
async def test_a_cancelled_attempt(
    shop: Shop, protocol: str, reads: bool, marks: list[str], work: str
) -> None:
    async def charge(item: int) -> None:
        shop.done.append(reads and current().public_id)
        await asyncio.sleep(600)

    run = await start_fan_out(shop, charge, 1, protocol=protocol)
    (job,) = (await shop.jobs.list(status="running")).items
    await run.cancel()
    await asyncio.sleep(60)
    repair = run.retry if work == "item" else partial(shop.jobs.clone, job.job_id)
    preview = (await repair(dry_run=True)).preview
    assert (preview.needs_confirmation, preview.work[0].marks) == (bool(marks), marks)


@pytest.mark.parametrize(("task", "marks"), [("pay", ["key_unknown"]), ("command", [])])
async def test_a_lost_attempt_is_unknown(task: str, marks: list[str]) -> None:
    async with open_shop(worker_ttl_seconds=3, worker_return_seconds=1) as shop:
        post = shop.site.client.transport.json
        payload = {"command": "true"}
        job = await post("POST", "/v1/jobs", {"name": task, "payload": payload, "max_retries": 0})
        for _ in range(10):
            worker = await post("POST", "/v1/workers", {"tasks": [task], "speaks": ["all_reports"]})
            path = f"/v1/workers/{worker['worker_id']}/poll"
            if not (await post("POST", path, {"wait": 5}))["jobs"]:
                break
            await asyncio.sleep(10)
        view = await shop.jobs.clone(job["job_id"], dry_run=True)
    assert (view.status, view.preview.work[0].marks) == ("failed", marks)


async def test_a_confirmation_ends_with_the_attempt_that_it_previewed(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        raise NonRetryable("the provider did not accept the payment")

    async def order(ctx: Context) -> None:
        await ctx.run("charge", charge)

    await shop.begin(order)
    seen = await preview_of(shop, from_step="charge")
    await shop.retry(from_step="charge", confirm=seen.digest)
    with pytest.raises(Conflict) as refusal:
        await shop.retry(from_step="charge", confirm=seen.digest)
    assert (refusal.value.status, refusal.value.code) == (409, "unconfirmed")
    assert shop.done == ["charge", "charge"]


async def test_so_does_that_of_an_ordinary_task(shop: Shop) -> None:
    async def order() -> None:
        await check("bad")

    await shop.begin(order)
    seen = await preview_of(shop)
    await shop.retry(confirm=seen.digest)
    with pytest.raises(Conflict, match="no longer matches"):
        await shop.retry(confirm=seen.digest)
