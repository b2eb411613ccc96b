"""A repair says beforehand which work it repeats and with which keys, and names the safe repair."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pkgutil import resolve_name
from typing import Any
from unittest.mock import DEFAULT, patch

import pytest
from repair_commands import advice, begin_order, command, fail_once, keys, start_billing

from cluster.machine.reducers.undo.job_restoration import plan_restoration
from cluster.machine.stored.durable.rows import Trim
from cluster.services.repairs import undo_plans
from cluster.services.repairs.job_repairs import JobRepairs
from cluster.services.repairs.workflow_plans import WorkflowPlan
from quorate import Context, EndedJob, SyncContext, current
from quorate.errors import Conflict
from tests.quorate.durable.shop_releases import Shop, check, open_shop, start

MERGE = """--merge '{"address":"home"}'"""
BAD = {"address": "bad", "number": 1}


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


def rows(preview: Any) -> dict[str, tuple[str, ...]]:
    return {each.name: (each.action, *each.marks) for each in preview.work}


@pytest.mark.parametrize("repair", [f"dlq replay {MERGE}", "jobs retry"])
async def test_work_that_followed_an_undone_step_is_marked(shop: Shop, repair: str) -> None:
    async def order(address: str, number: int, ctx: Context) -> None:
        await shop.step("create", undo="delete")
        await shop.step("install")
        await ctx.run("dns", fail_once, shop)

    await shop.begin(order, payload=BAD)
    _, text = await command(shop, f"{repair} {shop.job.id} --dry-run", "")
    assert "will not redo it: 'install'" in text
    assert await shop.job.status() == "failed"
    await command(shop, f"{advice(text, -1)} --yes")
    assert await shop.job.status() == "completed"
    assert keys(shop) == {"create": 2, "install": 2, "delete": 1}


@pytest.mark.parametrize(("typed", "payments"), [("n\n", 1), ("", 1), ("y\n", 2), (None, 1)])
async def test_a_person_is_asked_before_an_agent_plans_anew(
    shop: Shop, typed: str | None, payments: int
) -> None:
    async def order(address: str, number: int, ctx: Context) -> None:
        plan = await ctx.run("plan", str.upper, address)
        await ctx.run(("tool", plan), shop.effect, "pay")
        await ctx.run("answer", check, address)

    await shop.begin(order, payload=BAD)
    code, text = await command(
        shop, f"dlq replay {shop.job.id} {MERGE}" + " --ask" * (typed == ""), typed
    )
    assert "Warning: The code may now take another path" in text
    assert ("Go ahead?" in text) == (typed is not None)
    assert (code, keys(shop)["pay"]) == (2 - payments, payments)


async def test_a_merge_names_the_cancelled_call(shop: Shop) -> None:
    async def child(ctx: Context) -> None:
        await shop.step("charge")
        await shop.wait()

    async def late_check(address: str) -> None:
        await asyncio.sleep(1)
        await check(address)

    async def order(address: str, ctx: Context) -> None:
        await asyncio.gather(ctx.call("pay", "child"), ctx.run("check", late_check, address))

    shop.job = await (await start(shop, order, child)).submit("order", "bad")
    await asyncio.sleep(4)
    with pytest.raises(Conflict, match="needs a confirmation") as refusal:
        await shop.retry(payload="home", confirm="if_unmarked")
    assert rows(refusal.value.preview)["pay"] == ("new_key", "key_unknown")
    await shop.retry(payload="home")
    assert keys(shop) == {"charge": 2}


async def test_declined_cards_get_a_new_payload_and_a_new_key(shop: Shop) -> None:
    async def charge(address: str) -> None:
        await shop.effect("charge")
        await check(address)

    async def order(address: str, number: int, ctx: Context) -> None:
        for each in range(number):
            await shop.step(("reserve", number, each))
        await ctx.run("charge", charge, address)

    await shop.begin(order, payload=BAD)
    other = await shop.site.client.submit("order", BAD | {"number": 2})
    await asyncio.sleep(2)
    _, text = await command(shop, f"dlq replay {shop.job.id} {MERGE} --dry-run", "")
    assert advice(text) == f"quorate dlq replay {shop.job.id} {MERGE} --from charge"
    await command(shop, f"dlq replay --all {MERGE} --from charge --yes")
    assert [await shop.job.status(), await other.status()] == ["completed"] * 2
    assert (keys(shop)["charge"], len(shop.done)) == (4, 7)


@pytest.mark.parametrize(("flags", "charges"), [("--keep-steps", 1), ("", 1), ("--from charge", 2)])
async def test_a_stopped_function_takes_the_repairs_of_a_dead_letter(
    shop: Shop, flags: str, charges: int
) -> None:
    async def order(address: str, number: int, ctx: Context) -> None:
        await shop.step("charge", undo="refund")
        await shop.step({"home": "ship"}[address])

    shop.options["on_error"] = "stop"
    await shop.begin(order, payload=BAD)
    assert "it has stopped" in await shop.why()
    assert f"`quorate dlq replay {shop.job.id} --merge JSON --keep-steps`" in await shop.why()
    await command(shop, f"dlq replay {shop.job.id} {MERGE} {flags} --yes")
    assert (await shop.job.status(), keys(shop)) == ("completed", {"charge": charges, "ship": 1})


async def test_the_advice_for_a_stop_after_two_steps_works(shop: Shop) -> None:
    async def order(address: str, number: int, ctx: Context) -> None:
        await shop.step("charge", undo="refund")
        await shop.step("notify")
        await shop.step({"home": "ship"}[address])

    shop.options["on_error"] = "stop"
    await shop.begin(order, payload=BAD)
    flags = "--keep-steps --failed-steps force"
    advised = f"`quorate dlq replay {shop.job.id} --merge JSON {flags}`"
    assert advised in await shop.why()
    with pytest.raises(Conflict, match=advised):
        await shop.jobs.change(shop.job.id, payload=BAD | {"address": "home"})
    await command(shop, f"dlq replay {shop.job.id} {MERGE} {flags}")
    assert await shop.job.status() == "completed"
    assert keys(shop) == {"charge": 1, "notify": 1, "ship": 1}


async def test_the_handler_of_a_stopped_function_is_marked(shop: Shop) -> None:
    async def order(address: str, number: int, ctx: Context) -> None:
        await shop.step("charge")
        try:
            name = {"home": "ship"}[address]
        except KeyError:
            await shop.step("refund")
            raise
        await shop.step(name)

    shop.options["on_error"] = "stop"
    await shop.begin(order, payload=BAD)
    code, text = await command(shop, f"jobs retry {shop.job.id} --accept-changes", "n\n")
    assert code == 1 and "was compensated: 'charge'" in text
    code, text = await command(shop, f"dlq replay {shop.job.id} {MERGE} --keep-steps")
    assert code == 1
    await command(shop, f"{advice(text, -1)} --yes")
    assert keys(shop) == {"charge": 2, "refund": 1, "ship": 1}


@pytest.mark.parametrize("choice", [0, 1])
async def test_a_refusal_shows_the_random_value_and_its_commands_run(
    shop: Shop, choice: int
) -> None:
    traces = set()

    async def order(ctx: Context) -> None:
        traces.add(str(await ctx.uuid()))
        await ctx.call("room", book)
        await ctx.run("flight", fail_once, shop)

    app = shop.app(order)

    @app.task()
    async def book() -> None:
        pass

    @book.undo
    async def free(job: EndedJob) -> None:
        pass

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(2)
    with pytest.raises(Conflict) as refusal:
        await shop.retry()
    preview = refusal.value.preview
    assert preview is not None
    value, call, _ = preview.work
    assert ({value.value}, value.marks, call.status) == (traces, ["outlasts_undo"], "undone")
    with pytest.raises(Conflict) as refusal:
        await shop.jobs.clone(shop.job.id, from_step="flight")
    assert rows(refusal.value.preview)[value.name] == ("kept", "outlasts_undo")
    await command(shop, f"{preview.alternatives[choice].command} --yes")
    assert (await shop.job.status(), len(traces)) == ("completed", 2 - choice)


@pytest.mark.parametrize(
    ("repair", "has_teardown"),
    [
        ("schedules rerun billing 2025-03-01 2025-03-01 --failed", False),
        ("schedules backfill billing 2025-03-01 2025-03-01 --skip-succeeded", False),
        ("workflows retry {}", True),
    ],
)
async def test_the_repair_of_a_fan_out_names_the_retry_of_its_failed_items(
    shop: Shop, repair: str, has_teardown: bool
) -> None:
    run_id = await start_billing(shop, has_teardown=has_teardown)
    code, text = await command(shop, repair.format(run_id), "n\n")
    assert code == 1 and "may charge again: 'ann'" in text
    shop.done[:] = ["try"]
    assert (await command(shop, advice(text), "y\n" if has_teardown else ""))[0] == 0
    work = ["try", ["ann", "bob", "cy"]]
    assert shop.done[1:] == (["connect", *work, "disconnect"] if has_teardown else work)
    assert (await shop.site.client.workflows.get(run_id)).status == "completed"


async def test_kept_items_of_a_list_that_may_change_need_a_confirmation(shop: Shop) -> None:
    run_id = await start_billing(shop, has_teardown=True)
    shop.done.clear()
    code, text = await command(shop, f"workflows retry {run_id} --keep-items")
    assert (code, shop.done) == (1, [])
    assert "A new item does not run" in text


async def test_kept_items_outlast_a_failure_of_their_setup(shop: Shop) -> None:
    run_id = await start_billing(shop, has_teardown=True)
    for done, status in (["outage"], "failed"), (["try"], "completed"):
        shop.done[:] = done
        await command(shop, f"workflows retry {run_id} --keep-items --yes")
        assert (await shop.site.client.workflows.get(run_id)).status == status
    assert shop.done == ["try", "connect", "try", ["ann", "bob", "cy"], "disconnect"]


async def test_a_script_can_tell_that_jobs_were_refused(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("charge", undo="refund")
        await ctx.run("ship", check, "bad")

    await shop.begin(order)
    for line in ("dlq replay --all", "jobs retry --name order"):
        code, text = await command(shop, line)
        (answer,) = [json.loads(each) for each in text.splitlines() if each.startswith("{")]
        assert (code, answer["refused"]) == (1, 1)
        assert (await command(shop, f"{line} --dry-run"))[0] == 0
        assert (await command(shop, f"{line} --dry-run --require-all"))[0] == 1


async def test_a_clone_has_a_dry_run_and_warns_a_script(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    await begin_order(shop)
    view = await shop.jobs.clone(shop.job.id, from_step="ship", dry_run=True)
    assert rows(view.preview) == {"charge": ("kept", "key_read"), "ship": ("new_key",)}
    assert len((await shop.jobs.list()).items) == 1
    await shop.jobs.clone(shop.job.id, confirm="yes")
    assert "may charge again: 'charge'" in caplog.text


async def test_an_undo_has_a_preview(shop: Shop) -> None:
    undo_id = await cancel_order(shop)
    client = shop.site.client
    for dry_run in (True, False):
        answer = await client.undo.run(undo_id, dry_run=dry_run)
        assert rows(answer.preview) == {"charge": ("kept", "key_read")}


# -- refusals --------------------------------------------------------------------------------------


async def test_a_rerun_of_failed_steps_repeats_no_keyless_step(shop: Shop) -> None:
    app = shop.app(check)
    flow = app.workflow("export")

    @flow.task(max_retries=0)
    async def export(ctx: Context) -> None:
        await ctx.run("lock", shop.done.append, "lock")
        try:
            await ctx.run("work", fail_once, shop)
        finally:
            await ctx.run("unlock", shop.done.append, "unlock")

    await shop.site.start(app, release="1")
    run = await flow.submit()
    await asyncio.sleep(2)
    code, text = await command(shop, f"workflows rerun {run.id} --failed")
    assert (code, shop.done) == (1, ["lock", "try", "unlock"])
    await command(shop, f"{advice(text)} --yes")
    await run.result(10)
    assert shop.done.count("lock") == 1


async def test_a_step_without_a_key_cannot_replace_a_timed_out_charge(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        raise TimeoutError

    async def order(ctx: Context) -> None:
        await ctx.run("charge", charge)

    async def replaced(ctx: Context) -> None:
        await ctx.run("pay", shop.done.append, "pay")

    await shop.begin(order)
    await shop.deploy(replaced)
    await shop.retry()
    assert shop.done == ["charge"]
    assert "would start 'pay'" in await shop.why()
    assert "--merge" not in await shop.why()


@pytest.mark.parametrize("remedy", ["ctx.added", "--accept-changes"])
async def test_a_step_before_the_failed_step_needs_a_remedy(shop: Shop, remedy: str) -> None:
    def charge() -> None:
        shop.keys.setdefault("charge", []).append(current().step_key)
        if not shop.done:
            raise TimeoutError

    def order(ctx: SyncContext) -> None:
        ctx.run("charge", charge)

    def fixed(ctx: SyncContext) -> None:
        ctx.run("log in", shop.done.append, "log in")
        ctx.run("charge", charge)

    def declared(ctx: SyncContext) -> None:
        ctx.added("log in")
        fixed(ctx)

    await shop.begin(order)
    await shop.deploy(fixed)
    await shop.retry()
    assert shop.done == []
    assert remedy in await shop.why()
    if remedy == "ctx.added":
        await shop.deploy(declared)
    else:
        await command(shop, f"jobs retry {shop.job.id} {remedy} --yes")
    await shop.job.result(60)
    assert (shop.done, keys(shop)) == (["log in"], {"charge": 1})


# -- decisions -------------------------------------------------------------------------------------


async def test_the_reducer_follows_a_decision_without_its_own_rules(shop: Shop) -> None:
    await begin_order(shop)
    rules = "cluster.machine.reducers.dead_letters.retry_and_purge"
    with patch(f"{rules}.obstacle_of") as obstacle, patch(f"{rules}.plan_retry") as plan:
        await shop.retry(from_step="charge")
    assert (obstacle.called, plan.called, keys(shop)) == (False, False, {"charge": 2})


def watch(rule: str) -> Any:
    path = f"cluster.machine.reducers.{rule}"
    return patch(path, wraps=resolve_name(path))


async def test_the_leader_decides_a_clone(shop: Shop) -> None:
    await begin_order(shop)
    with watch("journals.steps_kept_on_retry.plan_trim") as rule:
        code, _ = await command(shop, f"jobs clone {shop.job.id} --from ship")
    assert (code, rule.called, shop.done) == (0, False, ["charge"])


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("retry {}", "submit_pause_cancel_retry._retry_without_decision"),
        ("rerun {} --failed", "rerun_and_mark_steps.select_steps"),
        ("rerun {} --failed --current-graph", "rerun_and_mark_steps.select_steps"),
    ],
)
async def test_the_leader_selects_the_steps(shop: Shop, line: str, name: str) -> None:
    run_id = await start_billing(shop, has_teardown=False)
    with watch(f"workflows.{name}") as rule:
        await command(shop, f"workflows {line.format(run_id)} --yes")
    view = await shop.site.client.workflows.get(run_id)
    assert (view.status, rule.called) == ("completed", False)


async def cancel_order(shop: Shop) -> str:
    async def order(ctx: Context) -> None:
        await shop.step("charge")
        await shop.wait()

    await shop.begin(order)
    body = {"ids": [shop.job.id], "clean_up": False}
    return str((await shop.site.client.transport.json("POST", "/v1/jobs/cancel", body))["undo"])


async def test_the_leader_decides_an_undo(shop: Shop) -> None:
    undo_id = await cancel_order(shop)
    with watch("undo.job_restoration.plan_restoration") as rule:
        await shop.site.client.undo.run(undo_id)
    await shop.send()
    assert (await shop.job.status(), shop.done) == ("completed", ["charge"])
    assert not rule.called


@pytest.mark.parametrize("confirm", [None, "yes"])
async def test_an_outdated_undo_is_decided_and_confirmed_again(shop: Shop, confirm: Any) -> None:
    undo_id = await cancel_order(shop)
    with (
        patch.object(undo_plans, "plan_restoration", wraps=plan_restoration) as plan,
        watch("undo.job_restoration.restoration_checksum") as checksum,
    ):
        checksum.side_effect = ["changed", DEFAULT]
        plan.side_effect = [DEFAULT, DEFAULT, Trim(dropped=tuple(range(9)))]
        with pytest.raises(Conflict, match="changed since") if not confirm else nullcontext():
            await shop.site.client.undo.run(undo_id, confirm=confirm)
    await asyncio.sleep(2)
    assert keys(shop) == {"charge": 2 if confirm else 1}


@pytest.mark.parametrize("confirms", [False, True])
async def test_the_leader_decides_again_if_a_call_has_changed(shop: Shop, confirms: bool) -> None:
    async def child(ctx: Context) -> None:
        await shop.step("charge")
        await ctx.run("ship", fail_once, shop)

    async def order(ctx: Context) -> None:
        await ctx.call("pay", "child")

    shop.job = await (await start(shop, order, child)).submit("order")
    await asyncio.sleep(2)
    seen: Any = (await shop.jobs.retry(shop.job.id, dry_run=True)).preview
    assert rows(seen)["charge"] == ("kept", "key_read")
    apply = JobRepairs.apply

    async def purge_first(self: JobRepairs, undo_id: int) -> None:
        await shop.site.client.dlq.purge([seen.work[-1].job_id])
        await apply(self, undo_id)

    with patch.object(JobRepairs, "apply", purge_first):
        if confirms:
            with pytest.raises(Conflict, match="changed since its preview") as refusal:
                await shop.retry(confirm=seen.digest)
            assert await shop.job.status() == "failed"
            found = rows(refusal.value.preview)
        else:
            found = rows((await shop.jobs.retry(shop.job.id, confirm="yes")).preview)
    assert "key_may_change" in found["pay"]


async def test_a_workflow_that_has_changed_needs_another_confirmation(shop: Shop) -> None:
    run_id = await start_billing(shop, has_teardown=False)
    add_retry = WorkflowPlan.add_retry

    async def purge_afterwards(*arguments: Any, **options: Any) -> None:
        await add_retry(*arguments, **options)
        await shop.site.client.dlq.purge()

    with (
        patch.object(WorkflowPlan, "add_retry", purge_afterwards),
        pytest.raises(Conflict, match="needs a confirmation"),
    ):
        await shop.site.client.workflows.retry(run_id, confirm="if_unmarked")
