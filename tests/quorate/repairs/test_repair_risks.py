"""Neither a repair nor its advice repeats or skips an effect without saying so."""

import asyncio
import json
import os
from argparse import Namespace
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest
from repair_commands import advice, begin_order, command, fail_once, keys, start_billing

from cluster.services.repairs import new_jobs
from quorate import BeginAgain, Context, EndedJob, Scheduler
from quorate.cli.repairs import repair
from quorate.errors import Conflict
from quorate.wire.repairs import RepairPreview
from tests.quorate.durable.shop_releases import Shop, check, open_shop, start


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def run_flow(shop: Shop, app: Scheduler, flow: Any, *arguments: Any) -> str:
    await shop.site.start(app, release="1")
    run = await flow.submit(*arguments)
    await asyncio.sleep(5)
    return str(run.id)


@pytest.mark.parametrize("has_key", [True, False])
async def test_the_first_advice_keeps_a_charge_that_stands(shop: Shop, has_key: bool) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("reserve", undo="release")
        await (shop.step("charge") if has_key else ctx.run("charge", shop.done.append, "charge"))
        await ctx.run("ship", fail_once, shop)

    await shop.begin(order)
    with pytest.raises(Conflict, match=r"^[^`]*`quorate jobs retry \d+ --failed-steps repeat"):
        await shop.retry()
    _, text = await command(shop, f"jobs retry {shop.job.id}")
    assert "may charge again: 'charge'" in text.partition("--from reserve\n")[2]
    await command(shop, f"{advice(text)} --yes")
    assert (await shop.job.status(), shop.done.count("charge")) == ("completed", 1)


async def test_each_charge_that_may_be_refunded_has_its_advice(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("fee")
        await shop.step("charge")
        try:
            await ctx.run("ship", fail_once, shop)
        except Exception:
            await shop.step("refund")
            raise

    await shop.begin(order)
    with pytest.raises(Conflict) as refusal:
        await shop.retry()
    assert refusal.value.preview is not None
    keep, from_charge, from_fee = refusal.value.preview.alternatives
    assert "was compensated: 'fee'" in keep.warnings[0]
    assert "charge again: 'charge'" in from_charge.warnings[0]
    assert "charge again: 'fee'" in from_fee.warnings[0]


@pytest.mark.parametrize("by_id", ["jobs retry", "dlq replay"])
async def test_every_retry_after_a_failed_handler_needs_a_choice(shop: Shop, by_id: str) -> None:
    app = shop.app(check)
    flow = app.workflow("sale")

    async def notify() -> None:
        await shop.effect("notify")
        raise ConnectionError

    async def charge() -> None:
        await shop.effect("charge")
        await fail_once(shop)

    @flow.task(max_retries=0)
    async def order(ctx: Context) -> None:
        try:
            await ctx.run("charge", charge)
        except Exception:
            await ctx.run("notify", notify)
            raise

    run_id = await run_flow(shop, app, flow)
    job_id = (await shop.site.client.workflows.get(run_id)).steps[0].job_id
    for line in (
        "dlq replay --all",
        "jobs retry --name sale.order",
        f"workflows retry {run_id}",
        f"workflows rerun {run_id} --failed",
        f"{by_id} {job_id} 999",
        f"{by_id} {job_id} --if-unmarked",
        f"{by_id} {job_id} --yes",
        f"{by_id} {job_id}",
    ):
        code, text = await command(shop, line)
        assert code and shop.done.count("try") == 1
        assert "was compensated: 'charge'" in text
    assert advice(text, 1) == f"quorate jobs retry {job_id} --failed-steps repeat"
    await command(shop, advice(text, 1))
    assert (await shop.site.client.workflows.get(run_id)).status == "completed"
    assert (shop.done.count("try"), keys(shop)["charge"]) == (2, 1)


@pytest.mark.parametrize("is_call", [False, True])
@pytest.mark.parametrize("has_receipt", [False, True])
async def test_a_failed_handler_that_may_have_refunded_needs_a_choice(
    shop: Shop, is_call: bool, has_receipt: bool
) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        if not has_receipt:
            raise TimeoutError

    async def refund() -> None:
        await shop.effect("refund")
        raise ConnectionError

    async def child(ctx: Context) -> None:
        await ctx.with_options(max_retries=0).run("refund", refund)

    async def order(ctx: Context) -> None:
        try:
            await ctx.run("charge", charge)
            await ctx.run("ship", fail_once, shop)
        except Exception:
            await (ctx.call("refund", "child") if is_call else child(ctx))
            raise

    shop.job = await (await start(shop, order, child)).submit("order")
    await asyncio.sleep(20)
    code, text = await command(shop, f"jobs retry {shop.job.id}")
    assert code == 1
    assert "was compensated: 'charge'" in text
    with pytest.raises(Conflict, match="--failed-steps repeat"):  # Older clients send no options.
        await shop.site.client.transport.json("POST", f"/v1/jobs/{shop.job.id}/retry")


async def test_a_call_that_was_cancelled_while_it_ran_is_marked(shop: Shop) -> None:
    async def child(ctx: Context) -> None:
        await shop.step("charge")
        await ctx.run("pack", asyncio.sleep, 5)

    async def order(ctx: Context) -> None:
        await ctx.call("pay", "child")

    shop.job = await (await start(shop, order, child)).submit("order")
    await asyncio.sleep(2)
    await command(shop, "jobs cancel --name child --no-clean-up")
    with pytest.raises(Conflict, match="may get new keys"):
        await shop.retry(confirm="if_unmarked")
    await shop.retry()
    assert keys(shop) == {"charge": 2}


async def test_a_key_that_outlasts_a_retry_from_a_renamed_step_is_marked(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await fail_once(shop)

    async def order(ctx: Context) -> None:
        await ctx.run("charge", charge)

    async def renamed(ctx: Context) -> None:
        ctx.renamed("charge", "pay")
        await ctx.run("pay", charge)
        try:
            await ctx.run("ship", check, "bad")
        finally:
            await shop.step("refund")

    await shop.begin(order)
    await shop.deploy(renamed)
    await shop.retry()
    with pytest.raises(Conflict, match="was compensated: 'pay'"):
        await shop.retry(from_step="pay", confirm="if_unmarked")
    await shop.retry(from_step="pay")
    assert keys(shop)["charge"] == 1
    await command(shop, f"jobs clone {shop.job.id} --from pay --yes")
    assert keys(shop)["charge"] == 2


async def test_if_unmarked_accepts_only_an_unmarked_repair(shop: Shop) -> None:
    await begin_order(shop)
    assert (await command(shop, f"jobs clone {shop.job.id} --if-unmarked", "y\n"))[0] == 1
    assert (await command(shop, f"jobs retry {shop.job.id} --if-unmarked"))[0] == 0
    assert keys(shop) == {"charge": 1}


@pytest.mark.parametrize(
    ("flags", "typed", "charges"),
    [("", "y\n", 2), ("", "\n", 1), ("", None, 1), ("--json", "y\n", 1), ("--yes", None, 2)],
)
async def test_only_an_answer_or_the_flag_confirms_a_command(
    shop: Shop, flags: str, typed: str | None, charges: int
) -> None:
    await begin_order(shop)
    code, text = await command(shop, f"jobs clone {shop.job.id} {flags}", typed)
    assert (code, keys(shop)) == (2 - charges, {"charge": charges})
    assert text.count("Warning: Work that has read its key") == 1
    assert ("Go ahead?" in text) == (typed is not None and not flags)


@pytest.mark.parametrize("verb", ["workflows rerun {} --failed", "hooks replay {}"])
async def test_a_script_charges_nobody_again(shop: Shop, verb: str) -> None:
    run_id = await start_billing(shop, has_teardown=False)
    (letter,) = (await shop.jobs.list(status="failed")).items
    before = keys(shop)
    code, text = await command(shop, verb.format(letter.id if "hooks" in verb else run_id))
    assert (code, "pass --yes" in text, keys(shop)) == (1, True, before)


async def test_python_needs_the_digest_of_the_preview(shop: Shop) -> None:
    run_id = await start_billing(shop, has_teardown=False)
    workflows = shop.site.client.workflows
    with pytest.raises(Conflict, match="may charge again") as refusal:
        await workflows.rerun(run_id, only_failed=True)
    await asyncio.sleep(5)
    assert refusal.value.preview is not None and keys(shop) == {"ann": 1, "bob": 1, "cy": 1}
    await workflows.rerun(run_id, only_failed=True, confirm=refusal.value.preview.digest)
    await asyncio.sleep(5)
    assert keys(shop) == {"ann": 2, "bob": 2, "cy": 2}


async def test_a_retried_job_does_not_confirm_the_retry_of_its_workflow(shop: Shop) -> None:
    app = shop.app(check)
    flow = app.workflow("sale")

    @flow.task(max_retries=0)
    async def charge(ctx: Context) -> None:
        shop.done.append(ctx.public_id)
        raise TimeoutError

    @app.task(max_retries=1)
    async def sell() -> None:
        await (await flow.submit(key="sale 1")).result()

    await shop.site.start(app, release="1")
    job = await sell.submit()
    await shop.site.until_all_jobs_end()
    assert ((await job.job()).attempt, await job.status(), len(shop.done)) == (2, "failed", 1)


@pytest.mark.parametrize("stream", ["stdin", "stdout", "stderr"])
async def test_a_closed_stream_is_no_terminal(stream: str) -> None:
    async def send(confirm: str | None) -> None:
        refusal = Conflict("marked", code="unconfirmed")
        refusal.preview = RepairPreview()
        raise refusal

    args = Namespace(ask=False, if_unmarked=False, yes=False, dry_run=False)
    with (
        patch("sys.stdin"),
        patch("sys.stdout"),
        patch("sys.stderr"),
        patch(f"sys.{stream}", None),
        pytest.raises(Conflict, match="pass --yes"),
    ):
        await repair(args, send)


@pytest.mark.parametrize("has_last_step", [True, False])
async def test_a_rerun_marks_the_rounds_before_begin_again(shop: Shop, has_last_step: bool) -> None:
    app = shop.app(check)
    flow = app.workflow("subscription")

    @flow.task()
    async def renew(month: int, ctx: Context) -> None:
        if not month:
            await shop.step("charge")
            raise BeginAgain(1)
        if has_last_step:
            await ctx.run("mail", check, "home")

    run_id = await run_flow(shop, app, flow, 0)
    _, text = await command(shop, f"workflows rerun {run_id} --all", "n\n")
    assert "earlier rounds" in text and keys(shop) == {"charge": 1}


@pytest.mark.parametrize(
    "line", ["workflows retry {}", "workflows rerun {} --all", "jobs clone --status failed"]
)
async def test_many_plain_dead_letters_are_not_marked(shop: Shop, line: str) -> None:
    app = shop.app(check)
    flow = app.workflow("load")

    @flow.task(each=["home", *["bad"] * 5], max_retries=0)
    async def load(address: str) -> None:
        await check(address)

    run_id = await run_flow(shop, app, flow)
    with patch.object(new_jobs, "JOBS_READ_MAX", 2):
        code, text = await command(shop, line.format(run_id), "n\n")
    assert code == 0 and "may have used a key" not in text


@pytest.mark.parametrize("has_key", [False, True])
async def test_the_preview_reads_every_item_of_a_large_fan_out(shop: Shop, has_key: bool) -> None:
    app = shop.app(check)
    flow = app.workflow("load")

    @flow.task(each=[*range(250)])
    async def load(number: int, ctx: Context) -> None:
        if has_key and not number:
            await shop.step("charge")

    run_id = await run_flow(shop, app, flow)
    await asyncio.sleep(30)
    code, text = await command(shop, f"workflows rerun {run_id} --all --if-unmarked")
    assert (code, "may charge again: 'charge'" in text) == (int(has_key), has_key)
    assert "may have used a key" not in text


@pytest.mark.parametrize("limit", [2, 3])
async def test_a_preview_says_that_it_has_stopped_reading(shop: Shop, limit: int) -> None:
    app = shop.app(check)
    flow = app.workflow("load")

    @flow.task(each=[1, 2, 3])
    async def load(number: int) -> None: ...

    run_id = await run_flow(shop, app, flow)
    with patch.object(new_jobs, "JOBS_READ_MAX", limit):
        code, text = await command(shop, f"workflows rerun {run_id} --all --if-unmarked")
    assert (code, "has stopped reading" in text) == ((1, True) if limit == 2 else (0, False))


@pytest.mark.parametrize("mark", ["after_undo", "outlasts_undo", ""])
async def test_a_retry_after_an_undo_asks_if_work_may_be_skipped(shop: Shop, mark: str) -> None:
    async def order(ctx: Context) -> None:
        if mark == "outlasts_undo":
            await ctx.uuid("key")
        await shop.step("charge", undo="refund")
        if mark == "after_undo":
            await shop.step("book")
        await ctx.run("ship", fail_once, shop)

    await shop.begin(order)
    if mark:
        with pytest.raises(Conflict, match="needs a confirmation") as refusal:
            await shop.jobs.retry(shop.job.id, failed_steps="repeat")
        assert refusal.value.preview is not None
        assert any(mark in each.marks for each in refusal.value.preview.work)
        assert await shop.job.status() == "failed"
    line = f"jobs retry {shop.job.id} --failed-steps repeat {'--yes' if mark else '--if-unmarked'}"
    assert (await command(shop, line))[0] == 0
    assert await shop.job.status() == "completed"


async def test_a_failed_item_of_an_undone_fan_out_is_marked(shop: Shop) -> None:
    app = shop.app(check)
    flow = app.workflow("billing")

    @flow.task(each=["ann", "bad", "cy"], max_retries=0)
    async def bill(name: str, ctx: Context) -> None:
        await shop.step(name)
        await ctx.run("invoice", check, name)

    @bill.undo
    async def refund(job: EndedJob) -> None:
        pass

    run_id = await run_flow(shop, app, flow)
    code, text = await command(shop, f"workflows retry {run_id}", "n\n")
    assert code == 1 and "2 items: bill" in text and "charge again: 'bad'" in text


async def test_the_trigger_of_the_last_complete_interval_asks(shop: Shop) -> None:
    await start_billing(shop, has_teardown=True)
    line = "schedules trigger billing --last-complete"
    shop.done.clear()
    await command(shop, line)
    code, text = await command(shop, line, "n\n")
    assert (code, keys(shop)["ann"]) == (1, 2)
    assert "Warning: The list" in text.partition("--keep-items\n")[2]
    assert "NEW key" in (await command(shop, f"{line} --dry-run", ""))[1]


async def test_kept_items_fail_if_their_list_has_grown(shop: Shop) -> None:
    app = shop.app(check)
    flow = app.workflow("billing")

    @flow.task(each=["ann", "bob"], max_retries=0)
    async def price(name: str) -> str:
        if name == "bob":
            await fail_once(shop)
        return name

    @flow.task(after=[price.ended, price.at_least(1)])
    async def due(price: list[str]) -> list[str]:
        return price

    @flow.task(each=due)
    async def bill(name: str, ctx: Context) -> None:
        await shop.step(name)

    run_id = await run_flow(shop, app, flow)
    for _ in range(2):
        await command(shop, f"workflows retry {run_id} --keep-items --yes")
        view = await shop.site.client.workflows.get(run_id)
        assert (view.status, keys(shop)) == ("failed", {"ann": 1})
        assert "from 1 to 2 items" in str(view.steps)
        assert "repeats completed items and steps. Preview it with --dry-run" in str(view.steps)


@pytest.mark.parametrize("has_steps", [True, False])
async def test_kept_items_keep_their_inputs_in_a_shorter_list(shop: Shop, has_steps: bool) -> None:
    app = shop.app(check)
    flow = app.workflow("billing")
    billed: list[str] = []

    @flow.task()
    async def unbilled() -> list[str]:
        return [name for name in ("ann", "bob", "cy") if name not in billed]

    @flow.task(each=unbilled, max_retries=0)
    async def bill(name: str, ctx: Context) -> None:
        if has_steps:
            await shop.step(name)
        if name == "bob":
            await fail_once(shop)
        billed.append(name)

    @flow.task(after=bill, teardown_of=unbilled)
    async def close() -> None:
        pass

    run_id = await run_flow(shop, app, flow)
    code, text = await command(shop, f"workflows retry {run_id} --keep-items")
    assert (code, "computed again" in text, sorted(billed)) == (1, True, ["ann", "cy"])
    await command(shop, f"workflows retry {run_id} --keep-items --yes")
    assert (await shop.site.client.workflows.get(run_id)).status == "completed"
    assert sorted(billed) == ["ann", "bob", "cy"]
    assert keys(shop) == (dict.fromkeys(billed, 1) if has_steps else {})


@pytest.mark.parametrize("is_one_function", [False, True])
async def test_work_before_a_workflows_handler_is_marked(shop: Shop, is_one_function: bool) -> None:
    app = shop.app(check)
    flow = app.workflow("sale")

    @flow.task()
    async def fee() -> None:
        pass

    @flow.task(after=fee, max_retries=0)
    async def ship(ctx: Context) -> None:
        if is_one_function:
            await shop.step("charge")
        await check("bad")

    @flow.task(after=ship.failed, handles_failure=False)
    async def refund() -> None:
        pass

    run_id = await run_flow(shop, app, flow)
    for line in ("workflows retry {}", "workflows rerun {} --failed", "dlq replay --all"):
        code, text = await command(shop, line.format(run_id), "n\n")
        marked = text.partition("was compensated: ")[2].partition("\n")[0]
        assert (code, "'fee'" in marked, "'charge'" in marked) == (1, True, is_one_function)


async def test_the_dry_run_of_a_stopped_function_is_not_refused(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("charge", undo="refund")
        raise KeyError

    shop.options["on_error"] = "stop"
    await shop.begin(order)
    code, text = await command(shop, f"jobs retry {shop.job.id} --dry-run --require-all")
    (answer,) = [json.loads(each) for each in text.splitlines() if each.startswith("{")]
    assert (code, answer["count"], answer["preview"]["refused"]) == (0, 1, 0)


async def test_a_key_that_sees_no_steps_is_told_what_from_needs(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("reserve", undo="release")
        await shop.step("charge")
        await ctx.run("ship", check, "bad")

    await shop.begin(order)
    with (
        patch("cluster.services.access.principals.Principal.sees_payloads", False),
        pytest.raises(Conflict, match=r"--from STEP.*may read payloads"),
    ):
        await shop.retry()


async def test_a_plain_item_that_has_started_a_workflow_is_marked(shop: Shop) -> None:
    app = shop.app(check)
    inner = app.workflow("sale")
    flow = app.workflow("sales")

    @inner.task(max_retries=0)
    async def order(name: str, ctx: Context) -> None:
        await shop.step(name)
        await ctx.run("ship", fail_once, shop)

    @flow.task(each=["ann"], max_retries=0)
    async def sell(name: str, ctx: Context) -> None:
        await (await inner.submit(name, key=ctx.job_id)).result()

    run_id = await run_flow(shop, app, flow)
    _, text = await command(shop, f"workflows retry {run_id}", "n\n")
    assert "may have used a key" in text
    workflows = shop.site.client.workflows
    (sale,) = [each for each in (await workflows.list()).items if each.id != run_id]
    await command(shop, f"workflows retry {sale.id}")
    await command(shop, "jobs retry --name sales.sell")
    assert ((await workflows.get(run_id)).status, keys(shop)) == ("completed", {"ann": 1})


async def test_an_accepted_repair_precedes_advice_that_charges_again(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("reserve", undo="release")
        await shop.step("charge")
        await ctx.run("ship", check, "bad")

    await shop.begin(order)
    line = f"quorate jobs retry {shop.job.id} --failed-steps repeat"
    assert advice((await command(shop, f"{line} --dry-run"))[1]) == line


async def test_the_preview_of_a_clone_counts_all_pages(shop: Shop) -> None:
    await begin_order(shop)
    await command(shop, f"jobs clone {shop.job.id} --yes")
    with patch("cluster.services.bulk.clones.AT_ONCE", 1):
        _, text = await command(shop, "jobs clone --status failed --dry-run")
    (answer,) = [json.loads(each) for each in text.splitlines() if each.startswith("{")]
    preview = answer["preview"]
    assert (preview["new_key"], preview["omitted"], len(preview["warnings"])) == (4, 2, 2)


async def test_a_dry_run_checks_every_id_after_its_reader_has_gone(shop: Shop) -> None:
    await begin_order(shop)
    reader, writer = os.pipe()
    os.close(reader)
    line = f"jobs retry {shop.job.id} 999 --from charge --dry-run --no-json"
    with os.fdopen(writer, "w", buffering=1) as stdout:
        code, text = await command(shop, line, stdout=stdout)
    assert code == 1
    assert "999" in text
