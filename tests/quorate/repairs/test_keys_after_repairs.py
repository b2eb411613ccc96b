"""Only an undo or an explicit request changes the idempotency key of a step."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from pydantic import Field

from quorate import Context, NonRetryable, Retry, RetryLater, Scheduler, Worker
from quorate.application.durable.step_runner import StepRunner
from quorate.cli.command_line import run
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict, QuorateError
from quorate.testing import local_node
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


def charges(shop: Shop) -> int:
    """Returns how often a provider that deduplicates by key has charged."""
    return len({*shop.keys["charge"]})


def paying(shop: Shop, *lines: str, timeouts: int = 0, undo: str | None = None) -> Any:
    """Returns a function whose steps all charge. Its first tries time out after their effect."""

    async def charge() -> None:
        await shop.effect("charge")
        if len(shop.keys["charge"]) <= timeouts:
            raise TimeoutError

    async def order(ctx: Context) -> None:
        options: Any = {"undo": lambda _: shop.effect(undo)} if undo else {}
        for verb, *words in map(str.split, lines):
            if verb == "renamed":
                ctx.renamed(*words)
            elif verb == "patched":
                await ctx.run(words[await ctx.patched("provider")], charge)
            else:
                await ctx.with_options(**options).run(verb, charge)

    return order


# -- a step that has begun -------------------------------------------------------------------------

ONCE = ("renamed charge pay", "pay")
TWICE = ("renamed charge pay", "renamed pay bill", "bill")


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "releases",
    [
        [("charge",), ("patched charge pay",)],
        [("charge",), ONCE],
        [("charge",), TWICE],
        [("charge",), ("renamed pay bill", "renamed charge pay", "bill")],
        [ONCE, ("pay",)],
        [ONCE, TWICE],
        [("pay",), ONCE],
        [("charge",), ONCE, ("pay",)],
        [("charge",), ONCE, ("renamed pay bill", "bill")],
        [("charge",), TWICE, ONCE, ("charge",)],
    ],
)
async def test_a_begun_step_keeps_its_key(shop: Shop, releases: list[tuple[str, ...]]) -> None:
    first, *later = (paying(shop, *each, timeouts=len(releases) - 1) for each in releases)
    await shop.begin(first)
    for function in later:
        assert (await shop.check(function)).verdict == "resumes"
        await shop.deploy(function)
        await shop.retry()
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


async def test_an_undeclared_rename_of_a_begun_step_stops_the_job(shop: Shop) -> None:
    await shop.begin(paying(shop, "charge", timeouts=1))
    renamed = paying(shop, "pay")
    assert (await shop.check(renamed)).verdict == "stops"
    plan = await plan_deploy(shop.app(renamed), shop.site.client)
    assert [(each.kind, each.ids) for each in plan.affected] == [("dead_letter", [shop.job.id])]
    await shop.deploy(renamed)
    await shop.retry()
    assert shop.done == ["charge"] and "it has stopped" in await shop.why()


async def test_a_cancellation_waits_for_the_outcome_of_a_step_with_an_undo(shop: Shop) -> None:
    shop.options = {"max_retries": 1, "retry": Retry(strategy="fixed", base_seconds=40)}
    await shop.begin(paying(shop, "charge", timeouts=1, undo="refund"))
    await shop.job.cancel()
    await shop.site.until_all_jobs_end()
    assert (shop.done, charges(shop)) == (["charge", "charge", "refund"], 1)
    assert await shop.job.status() == "cancelled"


# -- a changed payload -----------------------------------------------------------------------------


def shipping(shop: Shop, *, undo: str | None = None, name: str = "charge") -> Any:
    async def ship(address: str) -> None:
        if address.startswith("bad"):
            raise NonRetryable("no such address")
        await shop.effect(address)

    async def order(address: str, ctx: Context, gift: bool = False) -> None:
        if gift:
            await shop.step("wrap")
        options: Any = {"undo": lambda _: shop.effect(undo)} if undo else {}
        await ctx.with_options(**options).run(name, shop.effect, "charge")
        await ctx.sleep("settle", 0.1)
        await ctx.run("ship", ship, address)

    return order


async def merge(shop: Shop, fields: dict[str, Any], **options: Any) -> dict[str, Any]:
    body = {"ids": [shop.job.id], "payload_merge": fields, "confirm": "yes", **options}
    answer: dict[str, Any] = await shop.site.client.transport.json("POST", "/v1/dlq/replay", body)
    await asyncio.sleep(2)
    return answer


async def test_a_changed_payload_repeats_steps_with_their_keys(shop: Shop) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad"})
    assert (await merge(shop, {"address": "bad too"}))["repeating"] == 1
    await shop.retry()
    await shop.retry(payload={"address": "home"})
    assert (shop.done, charges(shop)) == (["charge", "charge", "charge", "home"], 1)
    assert "old idempotency keys" in str(await shop.jobs.logs(shop.job.id))


@pytest.mark.parametrize("route", ["merge", "retry", "replay"])
async def test_keep_steps_repeats_nothing(shop: Shop, route: str) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad"})
    if route == "merge":
        assert not (await merge(shop, {"address": "home"}, keep_steps=True))["repeating"]
    elif route == "retry":
        await shop.retry(payload={"address": "home"}, keep_steps=True)
    else:
        await shop.site.client.dlq.replay(payload={"address": "home"}, keep_steps=True)
    await shop.job.result(timeout=5)
    assert shop.done == ["charge", "home"]


async def test_keep_steps_does_not_go_with_from_step(shop: Shop) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad"})
    with pytest.raises(QuorateError, match="keep_steps"):
        await shop.retry(from_step="ship", keep_steps=True)


@pytest.mark.parametrize("keep_steps", [False, True])
@pytest.mark.parametrize("gift", [False, True])
async def test_a_changed_payload_may_take_another_path(
    shop: Shop, gift: bool, keep_steps: bool
) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad", "gift": gift})
    await merge(shop, {"address": "home", "gift": not gift}, keep_steps=keep_steps)
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("keep_steps", [False, True])
async def test_a_changed_payload_does_not_excuse_changed_code(shop: Shop, keep_steps: bool) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad"})
    await shop.deploy(shipping(shop, name="pay"))
    await merge(shop, {"address": "home"}, keep_steps=keep_steps)
    assert shop.done == ["charge"] and "it has stopped" in await shop.why()
    await shop.deploy(shipping(shop))
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("options", [{}, {"keep_steps": True, "failed_steps": "repeat"}])
async def test_an_undone_step_gets_a_new_key(shop: Shop, options: dict[str, Any]) -> None:
    await shop.begin(shipping(shop, undo="refund"), payload={"address": "bad"})
    await merge(shop, {"address": "bad too"}, **options)
    await merge(shop, {"address": "home"}, **options)
    assert shop.done == ["charge", "refund", "charge", "refund", "charge", "home"]
    assert charges(shop) == 3 and len({*shop.keys["refund"]}) == 2


@pytest.mark.parametrize(("step", "count"), [("ship", 1), ("charge", 2)])
async def test_only_the_steps_that_a_retry_names_get_new_keys(
    shop: Shop, step: str, count: int
) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad"})
    for address in ("bad too", "home"):
        await shop.retry(from_step=step if address == "bad too" else "ship")
        await merge(shop, {"address": address})
    assert (await shop.job.status(), charges(shop)) == ("completed", count)


async def test_an_interrupted_step_keeps_its_key_after_a_retry_from_a_step(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(0 if shop.done.count("reserve") > 1 else 1_000)

    async def order(ctx: Context) -> None:
        await shop.step("reserve")
        await ctx.run("charge", charge)

    shop.options["timeout"] = 5
    with patch.object(StepRunner, "_key_use", return_value=None):  # As if the worker had died.
        await shop.begin(order)
        await asyncio.sleep(60)
    await shop.retry(from_step="reserve")
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)
    assert len({*shop.keys["reserve"]}) == 2


async def test_a_step_that_may_have_compensated_needs_a_choice(shop: Shop) -> None:
    async def order(address: str, ctx: Context, gift: bool = False) -> None:
        try:
            await shipping(shop)(address, ctx)
        except NonRetryable:
            await shop.step("alert")
            raise

    await shop.begin(order, payload={"address": "bad"})
    with pytest.raises(Conflict, match="--merge JSON --failed-steps repeat"):
        await shop.retry(payload={"address": "home"})
    await shop.retry(payload={"address": "home"}, failed_steps="force")
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("keep_steps", [False, True])
@pytest.mark.parametrize("form", ["raised", "called", "deadline"])
async def test_a_refund_by_hand_needs_a_choice(shop: Shop, form: str, keep_steps: bool) -> None:
    async def pay(address: str, ctx: Context) -> None:
        await shop.step("charge")
        try:
            if form == "deadline":
                await shop.wait()
        finally:
            await shop.step("refund")
        raise NonRetryable("bad address")

    async def order(address: str, ctx: Context) -> None:
        await (ctx.call("pay", "pay", address) if form == "called" else pay(address, ctx))

    app = shop.app(order)
    app.task(max_retries=0)(pay)
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad", total_timeout=5)
    await asyncio.sleep(10)
    assert shop.done == ["charge", "refund"]
    with pytest.raises(Conflict, match="compensated"):
        await shop.retry(payload="home", keep_steps=keep_steps)


@pytest.mark.parametrize("keep_steps", [False, True])
@pytest.mark.parametrize("failing", ["caller", "child"])
async def test_called_functions_keep_their_keys(shop: Shop, failing: str, keep_steps: bool) -> None:
    async def order(address: str, ctx: Context, note: str = "") -> None:
        await ctx.call("pay", pay, address if failing == "child" else "depot")
        if address != "home":
            raise NonRetryable("the payload is wrong")

    app = shop.app(order)
    pay = app.task(name="pay", max_retries=0)(shipping(shop))
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", payload={"address": "bad"})
    await asyncio.sleep(5)
    for address in ("bad too", "home"):
        options = {"failed_steps": "force"} if failing == "caller" else {}
        await merge(shop, {"address": address}, keep_steps=keep_steps, **options)
        await asyncio.sleep(5)
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)
    assert (shop.done.count("charge") == 1) is keep_steps
    assert failing == "caller" or "home" in shop.done


async def test_a_completed_call_of_a_task_name_keeps_its_keys() -> None:
    async def order(address: str, ctx: Context, note: str = "") -> None:
        await ctx.call("pay", "pay")
        if address != "home":
            raise NonRetryable("the payload is wrong")

    async with open_shop() as shop:
        shop.options = {"max_retries": 0}
        app = shop.app(order)
        app.task(name="pay")(paying(shop, "charge"))
        await shop.site.start(app)
        shop.job = await app.submit("order", payload={"address": "bad"})
        await asyncio.sleep(2)
        await merge(shop, {"address": "home"}, failed_steps="force")
        assert (shop.done, charges(shop)) == (["charge", "charge"], 1)


@pytest.mark.parametrize("undo", [None, "refund"])
@pytest.mark.parametrize("end", ["cancelled", "purged"])
async def test_a_call_whose_job_is_gone_keeps_its_keys_unless_it_was_undone(
    shop: Shop, end: str, undo: str | None
) -> None:
    ids: list[str] = []

    async def pay(ctx: Context) -> None:
        ids.append(ctx.job_id)
        await shop.step("charge", undo)
        if ctx.job_id == ids[0]:
            await shop.wait(timeout=1 if end == "purged" else "1d")
            raise NonRetryable("down")

    async def order(ctx: Context) -> None:
        await ctx.call("pay", "pay")

    app = shop.app(order)
    app.task(name="pay")(pay)
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(5)
    await (shop.site.client.dlq.purge(ids[:1]) if end == "purged" else shop.jobs.cancel(ids[0]))
    await asyncio.sleep(2)
    await shop.retry()
    assert (await shop.job.status(), charges(shop)) == ("completed", 2 if undo else 1)


async def test_taking_a_cancellation_back_keeps_the_keys(shop: Shop) -> None:
    shop.options = {
        "max_retries": 1,
        "retry": Retry(strategy="fixed", base_seconds=60),
        "clean_up": False,
    }
    await shop.begin(paying(shop, "charge", timeouts=1))
    client = shop.site.client
    answer = await client.transport.json("POST", "/v1/jobs/cancel", {"filter": {"name": "order"}})
    await client.transport.json("POST", f"/v1/undo/{answer['undo']}")
    await shop.job.result(timeout=200)
    assert charges(shop) == 1


@pytest.mark.real
async def test_the_command_line_says_that_steps_run_again(
    capsys: pytest.CaptureFixture[str],
) -> None:
    charged: list[str] = []

    async def order(address: str, ctx: Context, gift: bool = False) -> None:
        await ctx.run("charge", charged.append, address)
        if address != "home":
            raise NonRetryable("no such address")

    async def replay(address: str, *flags: str) -> str:
        words = ["dlq", "replay", job.id, "--merge", f'{{"address": "{address}"}}', *flags]
        assert await asyncio.to_thread(run, [*words, "--nodes", url]) == 0
        await asyncio.gather(job.result(timeout=30), return_exceptions=True)
        return "".join(capsys.readouterr())

    async with local_node() as url:
        app = Scheduler(url, name="shop")
        task = app.task(max_retries=0)(order)
        async with Worker(app=app):
            job = await task.submit("bad")
            await asyncio.gather(job.result(timeout=30), return_exceptions=True)
            assert "--keep-steps" in await replay("bad too")
            assert "--keep-steps" not in await replay("home", "--keep-steps")
        await app.close()
    assert charged == ["bad", "bad too"]


# -- undos, clones and reruns ----------------------------------------------------------------------


async def test_a_clone_repeats_a_step_that_was_undone(shop: Shop) -> None:
    await shop.begin(shipping(shop, undo="refund"), payload={"address": "bad"})
    await shop.jobs.clone(shop.job.id, from_step="ship", payload={"address": "home"})
    await asyncio.sleep(2)
    assert (shop.done, charges(shop)) == (["charge", "refund", "charge", "home"], 2)


async def test_a_clone_keeps_the_steps_that_it_has_taken_over(shop: Shop) -> None:
    await shop.begin(shipping(shop), payload={"address": "bad"})
    clone = await shop.jobs.clone(shop.job.id, from_step="ship")
    await asyncio.sleep(2)
    await shop.jobs.retry(clone.job_id, payload={"address": "home"})
    await asyncio.sleep(2)
    assert shop.done == ["charge", "home"]


@pytest.mark.parametrize("names", [("charge", "pay"), ("pay", "charge")])
async def test_an_undo_under_another_name_counts(shop: Shop, names: tuple[str, str]) -> None:
    def naming(name: str) -> Any:
        async def order(ctx: Context) -> None:
            await paying(shop, *ONCE if name == "pay" else [name], undo="refund")(ctx)
            if "refund" not in shop.done:
                await shop.wait()
                raise NonRetryable("sold out")

        return order

    await shop.begin(naming(names[0]))
    await shop.deploy(naming(names[1]))
    await shop.send()
    await shop.retry(from_step="go")
    assert (shop.done, charges(shop)) == (["charge", "refund", "charge"], 2)


async def test_a_cancelled_job_whose_undo_has_begun_starts_no_renamed_step(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(3)

    async def refund(receipt: None) -> None:
        await shop.effect("refund")
        raise RetryLater(15)

    def naming(name: str) -> Any:
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=refund).run(name, charge)
            await shop.wait()

        return order

    await shop.begin(naming("charge"))
    await shop.job.cancel()
    await asyncio.sleep(5)
    await shop.deploy(naming("pay"))
    await asyncio.sleep(25)
    assert shop.done == ["charge", "refund"] and "has stopped" in await shop.why()


async def test_a_repeated_wait_does_not_excuse_changed_code(shop: Shop) -> None:
    def naming(name: str) -> Any:
        async def order(address: str, ctx: Context, gift: bool = False) -> None:
            await ctx.sleep("basket", 10)
            await shipping(shop, name=name)(address, ctx)

        return order

    await shop.begin(naming("charge"), payload={"address": "bad"})
    await asyncio.sleep(15)
    await merge(shop, {"address": "home"})
    await shop.deploy(naming("pay"))
    await asyncio.sleep(15)
    assert shop.done == ["charge"] and "has stopped" in await shop.why()
    await shop.deploy(naming("charge"))
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("purged", ["child", "both"])
async def test_taking_a_purge_back_restores_the_call(shop: Shop, purged: str) -> None:
    async def order(ctx: Context) -> None:
        await ctx.call("pay", "pay")

    app, client = shop.app(order), shop.site.client
    app.task(name="pay", max_retries=0)(paying(shop, "charge", timeouts=1))
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(5)
    letters = await client.dlq.list(name=None if purged == "both" else "pay")
    ids = [each.job_id for each in letters.items]
    answer = await client.transport.json("POST", "/v1/dlq/purge", {"ids": ids})
    await client.transport.json("POST", f"/v1/undo/{answer['undo']}")
    await shop.retry()
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)
    assert not (await client.dlq.list()).items


@pytest.mark.parametrize("has_new_graph", [False, True])
async def test_a_rerun_of_failed_steps_continues_a_function(
    shop: Shop, has_new_graph: bool
) -> None:
    async def report() -> None:
        shop.done.append("report")

    async def audit() -> None:
        pass

    async def start(*, has_audit: bool) -> Any:
        app = shop.app(report)
        flow = app.workflow("sale")
        if has_audit:
            flow.task(name="audit")(audit)
        pay = flow.task(name="pay", max_retries=0)(paying(shop, "charge", timeouts=1))
        flow.task(name="report", after=pay)(report)
        await shop.stop()
        await shop.site.start(app, release=str(has_audit))
        await asyncio.sleep(2)
        return flow

    run = await (await start(has_audit=False)).submit()
    await asyncio.sleep(2)
    await start(has_audit=has_new_graph)
    assert not (await shop.site.client.workflows.rerun(run.id, only_failed=True)).warnings
    await asyncio.sleep(2)
    assert (shop.done, charges(shop)) == (["charge", "charge", "report"], 1)
    assert (await shop.site.client.workflows.get(run.id)).status == "completed"


@pytest.mark.parametrize("timeouts", [0, 1])
async def test_a_rerun_from_an_upstream_step_says_that_it_renews_keys(
    shop: Shop, timeouts: int
) -> None:
    async def quote() -> None:
        pass

    app = shop.app(quote)
    flow = app.workflow("sale")
    first = flow.task(name="quote")(quote)
    flow.task(name="pay", max_retries=0, after=first)(paying(shop, "charge", timeouts=timeouts))
    await shop.site.start(app, release="1")
    run = await flow.submit()
    await asyncio.sleep(2)
    for dry_run in (True, False):
        (warning,) = (await run.rerun("quote", dry_run=dry_run, confirm="yes")).warnings
        assert "'charge' (job 3)" in warning and "new idempotency keys" in warning
    await asyncio.sleep(2)
    assert charges(shop) == 2


async def test_a_retry_from_an_earlier_step_keeps_the_patch_of_a_begun_step(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("quote")
        await paying(shop, "patched charge pay", timeouts=1)(ctx)

    await shop.begin(order)
    await shop.retry(from_step="quote")
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("options", [{"from_step": "(undoing)"}, {"failed_steps": "repeat"}])
async def test_an_interrupted_repetition_is_undone_too(shop: Shop, options: Any) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(1_000 if shop.done.count("charge") == 2 else 0)

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=lambda _: shop.effect("refund")).run("charge", charge)
        await ctx.run("ship", divmod, 1, 0)

    await shop.begin(order)
    await shop.retry(**options)
    await shop.stop()
    await shop.job.cancel()
    await shop.deploy(order)
    await asyncio.sleep(10)
    assert shop.done == ["charge", "refund", "charge", "charge", "refund"] and charges(shop) == 2


async def test_an_unfinished_undo_is_not_given_up_by_accident(shop: Shop) -> None:
    async def order(ctx: Context, note: str = "") -> None:
        await ctx.with_options(undo=lambda _: 1 / 0, undo_retries=0).run("charge", str)
        await ctx.run("ship", divmod, 1, 0)

    await shop.begin(order)
    with pytest.raises(Conflict, match="is unfinished"):
        await shop.jobs.clone(shop.job.id, from_step="ship")
    for options in {}, {"payload": "new"}, {"payload": "new", "keep_steps": True}:
        with pytest.raises(Conflict, match="is unfinished"):
            await shop.retry(failed_steps="keep", **options)


async def test_a_repeated_wait_does_not_move_a_begun_step_to_a_patch(shop: Shop) -> None:
    def after_a_wait(line: str) -> Any:
        async def order(ctx: Context, note: str = "") -> None:
            await ctx.sleep("basket", 3)
            await paying(shop, line, timeouts=2)(ctx)

        return order

    await shop.begin(after_a_wait("charge"))
    await shop.deploy(after_a_wait("charge"))
    await shop.deploy(after_a_wait("patched charge pay"))
    await shop.retry()
    await shop.retry(payload="new")
    await shop.job.result(timeout=10)
    assert charges(shop) == 1


@pytest.mark.parametrize("options", [{"failed_steps": "repeat"}, {"payload": "new"}])
async def test_an_undone_step_does_not_run_beside_its_replacement(shop: Shop, options: Any) -> None:
    def naming(name: str) -> Any:
        async def order(ctx: Context, note: str = "") -> None:
            ctx.removed(*["charge"] * (name == "pay"))
            await paying(shop, name, undo="refund")(ctx)
            if "refund" not in shop.done:
                raise NonRetryable("sold out")
            await shop.wait()

        return order

    await shop.begin(naming("charge"))
    await shop.deploy(naming("pay"))
    await shop.retry(**options)
    await shop.deploy(naming("charge"))
    assert shop.done == ["charge", "refund", "charge"] and "has stopped" in await shop.why()


async def test_a_clone_inherits_no_cancellation(shop: Shop) -> None:
    shop.options = {"max_retries": 1, "retry": Retry(strategy="fixed", base_seconds=5)}
    await shop.begin(paying(shop, "charge", timeouts=1, undo="refund"))
    await shop.job.cancel()
    await asyncio.sleep(10)
    clone = await shop.jobs.clone(shop.job.id, from_step="charge / (undo)")
    await asyncio.sleep(2)
    assert (await shop.jobs.get(clone.job_id)).status == "completed"


@pytest.mark.parametrize("undo", [None, "refund"])
async def test_added_work_does_not_move_an_interrupted_step_to_a_patch(
    shop: Shop, undo: str | None
) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(1_000 if len(shop.done) == 1 else 0)

    async def old(ctx: Context) -> None:
        await ctx.with_options(undo=undo and shop.effect).run("charge", charge)

    async def new(ctx: Context) -> None:
        ctx.added("go")
        await shop.wait()
        await (ctx.run("pay", charge) if await ctx.patched("provider") else old(ctx))

    shop.options = {}  # Without retries, a deploy fails a job in its first step.
    await shop.begin(old)
    await shop.deploy(new)
    await shop.send()
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("from_step", [None, "pay"])
async def test_an_undo_that_was_given_up_stays_so(shop: Shop, from_step: str | None) -> None:
    def naming(name: str) -> Any:
        async def order(ctx: Context) -> None:
            await paying(shop, name, undo=f"undo {name}")(ctx)
            if name == "charge":
                await shop.wait()
            raise NonRetryable("sold out")

        return order

    await shop.begin(naming("charge"))
    await shop.deploy(naming("pay"))
    await shop.retry(accept_changes=True)
    await shop.retry(failed_steps="repeat", from_step=from_step)
    assert await shop.job.status() == "failed" and shop.done.count("undo pay") == 2


@pytest.mark.parametrize("from_step", ["plan", "charge"])
async def test_a_step_that_was_given_up_is_protected_when_it_runs_again(
    shop: Shop, from_step: str
) -> None:
    async def old(ctx: Context) -> None:
        await shop.step("plan")
        await shop.step("charge", "refund")
        await shop.wait()

    async def new(ctx: Context) -> None:
        await shop.step("plan")
        raise NonRetryable("sold out")

    await shop.begin(old)
    await shop.deploy(new)
    await shop.retry(accept_changes=True)
    await shop.deploy(old)
    await shop.retry(from_step=from_step)
    await shop.deploy(new)
    assert shop.done.count("charge") == 2 and "has stopped" in await shop.why()


@pytest.mark.parametrize("is_deployed", [False, True])
async def test_only_the_same_code_leaves_out_a_begun_step_after_a_retry_from_a_step(
    shop: Shop, is_deployed: bool
) -> None:
    names = ["charge"]

    async def order(ctx: Context) -> None:
        await shop.step("plan")
        await paying(shop, names[-1], timeouts=1)(ctx)

    await shop.begin(order)
    names.append("pay")
    if is_deployed:
        await shop.deploy(order)
    await shop.retry(from_step="plan")
    assert ("has stopped" in await shop.why(), charges(shop)) == (is_deployed, 2 - is_deployed)


async def test_a_call_with_a_default_from_a_factory_keeps_its_keys(shop: Shop) -> None:
    async def pay(ctx: Context, reference: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        await paying(shop, "charge", timeouts=1)(ctx)

    async def order(ctx: Context) -> None:
        await ctx.call("pay", "pay")

    app, client = shop.app(order), shop.site.client
    app.task(name="pay", max_retries=0)(pay)
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(5)
    await client.dlq.purge([each.job_id for each in (await client.dlq.list(name="pay")).items])
    await shop.retry()
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


@pytest.mark.parametrize("options", [{}, {"payload": "new"}, {"from_step": "plan"}])
async def test_taking_a_purge_back_does_not_excuse_changed_code(shop: Shop, options: Any) -> None:
    def naming(name: str) -> Any:
        async def order(ctx: Context, note: str = "") -> None:
            await shop.step("plan")
            await paying(shop, name, timeouts=1)(ctx)

        return order

    await shop.begin(naming("charge"))
    transport = shop.site.client.transport
    answer = await transport.json("POST", "/v1/dlq/purge", {"ids": [shop.job.id]})
    await transport.json("POST", f"/v1/undo/{answer['undo']}")
    await shop.deploy(naming("pay"))
    await shop.retry(**options)
    assert charges(shop) == 1 and "has stopped" in await shop.why()


async def test_a_step_that_a_retry_has_dropped_does_not_run_beside_its_replacement(
    shop: Shop,
) -> None:
    def naming(name: str) -> Any:
        async def order(ctx: Context) -> None:
            await paying(shop, name, undo="refund")(ctx)
            if "refund" not in shop.done:
                raise NonRetryable("sold out")
            await shop.wait()

        return order

    await shop.begin(naming("charge"))
    await shop.deploy(naming("pay"))
    await shop.retry(from_step="charge")
    await shop.deploy(naming("charge"))
    assert shop.done == ["charge", "refund", "charge"] and "has stopped" in await shop.why()


async def test_a_clone_does_not_inherit_the_undo_of_a_step_that_it_repeats(shop: Shop) -> None:
    async def new(ctx: Context) -> None:
        await paying(shop, "charge")(ctx)
        await ctx.sleep("settle", 5)
        raise NonRetryable("sold out")

    await shop.begin(paying(shop, "charge", timeouts=1, undo="refund"))
    await shop.deploy(new)
    clone = await shop.jobs.clone(shop.job.id, from_step="charge", confirm="yes")
    await asyncio.sleep(10)
    assert (await shop.jobs.get(clone.job_id)).status == "failed"


@pytest.mark.parametrize("failing", ["child", "caller"])
@pytest.mark.parametrize("names", [("pay", "payment"), ("payment", "pay")])
async def test_a_renamed_call_keeps_its_keys(
    shop: Shop, names: tuple[str, str], failing: str
) -> None:
    async def order(name: str, ctx: Context, address: str) -> None:
        if name == "payment":
            ctx.renamed("pay", "payment")
        await ctx.call(name, "child")
        if address != "home":
            raise NonRetryable("the payload is wrong")

    async def start(name: str) -> Scheduler:
        async def function(address: str, ctx: Context, note: str = "") -> None:
            await order(name, ctx, address)

        app = shop.app(function)
        timeouts = int(failing == "child")
        app.task(name="child", max_retries=0)(paying(shop, "charge", timeouts=timeouts))
        await shop.stop()
        await shop.site.start(app, release=name)
        return app

    address = "home" if failing == "child" else "bad"
    shop.job = await (await start(names[0])).submit("order", payload={"address": address})
    await asyncio.sleep(5)
    await start(names[1])
    if failing == "child":
        await shop.retry()
    else:
        await merge(shop, {"address": "home"}, failed_steps="force")
    await shop.job.result(timeout=10)
    assert (shop.done, charges(shop)) == (["charge", "charge"], 1)


async def test_a_renamed_call_keeps_its_keys_if_names_are_encrypted(tmp_path: Path) -> None:
    key_file = tmp_path / "keys"
    key_file.write_text(f"default={'ab' * 32}\n")
    key_file.chmod(0o600)
    async with open_shop(encryption_key_file=key_file) as shop:
        shop.options = {"max_retries": 0}
        await shop.site.client.access.encrypt("default")
        await test_a_renamed_call_keeps_its_keys(shop, ("pay", "payment"), "child")


@pytest.mark.parametrize("undo", [None, "refund"])
@pytest.mark.parametrize("name", [None, "reference"])
async def test_a_changed_payload_keeps_random_values(
    shop: Shop, name: str | None, undo: str | None
) -> None:
    uuids, numbers = set[Any](), set[float]()

    async def order(address: str, ctx: Context, note: str = "") -> None:
        await shop.step("quote")
        uuids.add(await ctx.uuid(name))
        numbers.add(await ctx.random())
        await shipping(shop, undo=undo)(address, ctx)

    await shop.begin(order, payload={"address": "bad"})
    await merge(shop, {"address": "bad too"})
    await merge(shop, {"address": "home"})
    assert await shop.job.status() == "completed"
    assert len(uuids) == len(numbers) == 1
    assert charges(shop) == (3 if undo else 1)


async def test_a_changed_payload_repeats_a_renamed_step_after_a_rollback(shop: Shop) -> None:
    async def ship(address: str) -> None:
        assert await shop.effect(address) == "home"

    def release(*lines: str) -> Any:
        async def order(address: str, ctx: Context, gift: bool = False) -> None:
            await paying(shop, *lines)(ctx)
            await ctx.run("ship", ship, address)

        return order

    await shop.begin(release("charge"), payload={"address": "bad"})
    await shop.deploy(release(*ONCE))
    await merge(shop, {"address": "bad too"})
    await shop.deploy(release("charge"))
    await merge(shop, {"address": "home"})
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


async def test_an_undeclared_rename_of_a_step_that_a_drain_has_cut_off_stops_the_job(
    shop: Shop,
) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(1_000 if len(shop.done) == 1 else 0)

    def naming(name: str) -> Any:
        async def order(ctx: Context) -> None:
            await ctx.run(name, charge)

        return order

    shop.options = {}  # Without retries, a deploy fails a job in its first step.
    await shop.begin(naming("charge"))
    await shop.deploy(naming("pay"))
    assert shop.done == ["charge"] and "has stopped" in await shop.why()
    await shop.deploy(naming("charge"))
    assert (await shop.job.status(), charges(shop)) == ("completed", 1)


async def test_a_step_that_was_given_up_is_protected_when_a_replay_uses_it_again(
    shop: Shop,
) -> None:
    def release(*lines: str) -> Any:
        async def order(ctx: Context) -> None:
            await paying(shop, *lines, undo="refund")(ctx)
            if not lines:
                raise NonRetryable("sold out")
            await shop.wait()

        return order

    await shop.begin(release("charge"))
    await shop.deploy(release())
    await shop.retry(accept_changes=True)
    await shop.deploy(release("charge"))
    await shop.retry()
    await shop.deploy(release("pay"))
    assert shop.done == ["charge"] and "has stopped" in await shop.why()
