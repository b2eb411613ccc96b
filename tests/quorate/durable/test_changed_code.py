"""A sleeping function whose code changes either goes on correctly, or stops before an effect."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from changed_functions import beat, do_io

from cluster.actors.applications import stopped_functions
from quorate import (
    BeginAgain,
    Context,
    NonRetryable,
    RetryLater,
    Scheduler,
    SyncContext,
    Worker,
    current,
)
from quorate.cli.command_line import run
from quorate.cli.plan_output import plan_lines, plan_summary
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict, JobFailed
from quorate.extend import StepRecords
from quorate.testing import local_node
from tests.quorate.durable.shop_releases import Shop, open_shop

pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


def order_of(shop: Shop, *lines: str) -> Any:
    """Returns a function with these steps. A line may also be a declaration or another call."""

    async def function(ctx: Context) -> None:
        for line in lines:
            verb, *words = line.split()
            if verb in ("added", "removed", "renamed"):
                getattr(ctx, verb)(*words)
            elif verb == "go":
                await shop.wait()
            elif verb == "uuid":
                await ctx.uuid()
            elif verb == "publish":
                await ctx.publish("state", 1)
            elif verb == "sleep":
                await ctx.sleep(words[0], 0.1)
            else:
                await shop.step(verb, *words)

    return function


# -- the rule --------------------------------------------------------------------------------------

OLD = ("uuid", "publish", "sleep nap", "charge refund", "go", "ship")


def changed(old: str, *new: str) -> list[str]:
    place = OLD.index(old)
    return [*OLD[:place], *new, *OLD[place + 1 :]]


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "lines",
    [
        changed("uuid"),
        changed("uuid", "uuid", "uuid"),
        changed("publish"),
        changed("sleep nap", "sleep rest"),
        changed("charge refund"),
        changed("charge refund", "pay refund"),
        changed("go", "audit", "go"),
        changed("go"),
    ],
)
async def test_an_undeclared_change_waits_for_its_version(shop: Shop, lines: list[str]) -> None:
    await shop.begin(order_of(shop, *OLD))
    assert (await shop.check(order_of(shop, *lines))).verdict == "stops"
    await shop.deploy(order_of(shop, *lines))
    await shop.send()
    why = await shop.why()
    assert "cannot run on shop@" in why and "--accept-changes" in why and shop.done == ["charge"]
    assert (await shop.site.client.apps.get("shop")).stranded
    await shop.add(order_of(shop, *OLD))
    await asyncio.sleep(1)
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("lines", "more"),
    [
        (changed("publish", "removed publish"), []),
        (changed("charge refund", "removed charge"), []),
        (changed("charge refund", "renamed charge pay", "pay refund"), []),
        (changed("go", "added audit", "audit", "go"), ["audit"]),
        (changed("go", "removed go"), []),
        (["charge refund", *changed("charge refund")], []),
    ],
)
async def test_a_declared_change_moves_the_job(shop: Shop, lines: Any, more: list[str]) -> None:
    await shop.begin(order_of(shop, *OLD))
    assert (await shop.check(order_of(shop, *lines))).verdict == ("changes" if more else "resumes")
    await shop.deploy(order_of(shop, *lines))
    if "go" in lines:
        await shop.send()
    assert (shop.done, await shop.job.status()) == (["charge", *more, "ship"], "completed")


async def test_a_plain_function_declares_changes(shop: Shop) -> None:
    def function(ctx: SyncContext) -> None:
        ctx.removed("charge")
        ctx.added("audit")
        ctx.run(("audit", 1), shop.effect, "audit")
        ctx.receive("go", timeout="1d")

    await shop.begin(order_of(shop, "charge", "go"))
    await shop.deploy(function)
    await shop.send()
    assert (shop.done, await shop.job.status()) == (["charge", "audit"], "completed")


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("line", ["added audit", "removed audit", "renamed check audit"])
async def test_a_declaration_is_not_a_condition(shop: Shop, line: str, is_plain: bool) -> None:
    verb, *words = line.split()

    def plain(ctx: SyncContext) -> None:
        if getattr(ctx, verb)(*words):
            ctx.run("audit", shop.effect, "audit")

    async def function(ctx: Context) -> None:
        if getattr(ctx, verb)(*words):
            await shop.step("audit")

    await shop.begin(plain if is_plain else function, max_retries=0)
    with pytest.raises(JobFailed, match=rf"ctx\.{verb}\(\) is not a condition.*ctx\.patched"):
        await shop.job.result(timeout=1)


async def test_the_plan_finds_a_declaration_that_is_used_as_a_condition(shop: Shop) -> None:
    async def function(ctx: Context) -> None:
        await shop.step("charge")
        if ctx.added("audit"):  # type: ignore[func-returns-value]
            await shop.step("audit")
        await shop.wait()

    await shop.begin(order_of(shop, "charge", "go"))
    plan = await plan_deploy(shop.app(function), shop.site.client)
    assert "ctx.added() is not a condition" in str(plan.affected)


async def test_a_check_goes_on_past_an_added_step_without_a_result(shop: Shop) -> None:
    async def audit() -> None:
        shop.done.append("audit")

    async def function(ctx: Context) -> None:
        ctx.added("audit")
        await ctx.run("audit", audit)
        await shop.step("pay")

    await shop.begin(order_of(shop, "charge", "go"))
    assert (await shop.check(function)).verdict == "stops" and shop.done == ["charge"]


@pytest.mark.parametrize("added", ["audit", "uuid", "sleep audit"])
@pytest.mark.parametrize("step", ["charge", "pay"])
async def test_an_added_step_leaves_the_way_back_open(shop: Shop, added: str, step: str) -> None:
    old = order_of(shop, "charge", "go", "ship")
    new = order_of(shop, "added audit uuid", added, step, "go", "ship")
    await shop.begin(old)
    plan = await plan_deploy(shop.app(new), shop.site.client)
    if added == "uuid":
        assert (bool(plan.affected), plan.unchecked) == (step == "pay", [])
    else:
        assert (plan.affected, [each.ids for each in plan.unchecked]) == ([], [[shop.job.id]])
        with pytest.raises(Conflict, match="accepted: function:order"):
            await deploy(shop.app(new), shop.site.client, release="next")
        assert all(each.can_wait for each in plan.findings)
    await shop.deploy(new)
    assert (await shop.check(old)).verdict == "resumes"
    await shop.deploy(old)
    await shop.send()
    assert [each for each in shop.done if each != "audit"] == ["charge", "ship"]
    assert await shop.job.status() == "completed"


async def test_the_plan_says_that_an_outcome_is_unknown(shop: Shop) -> None:
    await shop.begin(order_of(shop, "charge", "go"))
    new = shop.app(order_of(shop, "added audit", "audit", "pay", "go"))
    plan = await plan_deploy(new, shop.site.client)
    text = "\n".join([*plan_lines(plan), plan_summary(plan)])
    assert f"? 1 sleeping function of order ({shop.job.id})" in text
    assert "The outcome is unknown for 1 job" in text and "No stored work" not in text


@pytest.mark.parametrize(("seconds", "timeout"), [(0.5, 600), (0.5, 4), (900, 600), (None, 8)])
async def test_a_background_task_does_not_hide_a_rename(
    shop: Shop, seconds: float | None, timeout: int
) -> None:
    def release(step: str) -> Any:
        async def function(ctx: Context) -> None:
            work = beat(seconds) if seconds else asyncio.wait([asyncio.Future()])
            background = asyncio.create_task(work)
            try:
                await order_of(shop, step, "go", "ship")(ctx)
            finally:
                background.cancel()

        return function

    shop.options = {"timeout": timeout, "max_retries": 0}
    await shop.begin(release("charge"))
    await shop.deploy(release("pay"))
    await shop.send()
    await shop.add(release("charge"))
    await asyncio.sleep(12)
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


async def within(how: str, work: Any) -> None:
    """Gives the work three seconds."""
    if how == "timeout":
        async with asyncio.timeout(3):
            await work
    elif how == "sleep":
        task, limit = asyncio.create_task(work), asyncio.create_task(asyncio.sleep(3))
        await asyncio.wait([task, limit], return_when=asyncio.FIRST_COMPLETED)
        if not limit.cancel():
            raise TimeoutError
    else:
        await asyncio.wait_for(asyncio.shield(work) if how == "shield" else work, 3)


@pytest.mark.parametrize("how", ["timeout", "wait_for", "shield", "sleep"])
@pytest.mark.parametrize("change", ["rename", "remove", "rename and cancel"])
async def test_no_timeout_expires_while_a_replay_is_judged(
    shop: Shop, how: str, change: str
) -> None:
    def release(*steps: str) -> Any:
        async def function(ctx: Context) -> None:
            heartbeat = asyncio.create_task(beat(0.5))
            try:
                await within(how, order_of(shop, *steps)(ctx))
                await order_of(shop, "go", "ship")(ctx)
            except TimeoutError:
                shop.done.append("handler")
                raise
            finally:
                heartbeat.cancel()

        return function

    await shop.begin(release("charge", "mail"))
    await shop.stop()
    await (shop.job.cancel() if "cancel" in change else shop.send())
    await shop.deploy(release("mail") if change == "remove" else release("pay", "mail"))
    await asyncio.sleep(16)
    assert shop.done == ["charge", "mail"]
    assert (await shop.job.job()).error_type == "ReplayDiverged"


async def test_a_step_that_waits_for_a_slow_replay_gets_its_whole_timeout(shop: Shop) -> None:
    async def charge() -> None:
        await do_io(5 if shop.done else 0)
        await shop.step("charge")

    async def ship() -> None:
        if current().attempt == 1:
            await asyncio.sleep(0.5)
            raise RetryLater(0)
        await asyncio.sleep(1)
        await shop.effect("ship")

    async def function(ctx: Context) -> None:
        work = ship() if ctx.attempt == 1 else ctx.run("ship", ship)
        await asyncio.gather(charge(), within("timeout", work))

    shop.options = {"max_retries": 0}
    await shop.begin(function)
    await asyncio.sleep(6)
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


@pytest.mark.parametrize(("is_nested", "seconds"), [(False, 0.3), (True, 0.3), (False, 20)])
async def test_a_heartbeat_with_io_delays_a_stop_only_briefly(
    shop: Shop, is_nested: bool, seconds: float
) -> None:
    async def ping() -> None:
        for _ in range(1_000):
            await do_io(seconds)

    async def start_pinging() -> None:
        await ping()

    def release(step: str) -> Any:
        async def function(ctx: Context) -> None:
            heartbeat = asyncio.create_task(start_pinging() if is_nested else ping())
            try:
                await order_of(shop, step, "go")(ctx)
            finally:
                heartbeat.cancel()

        return function

    await shop.begin(release("charge"))
    await shop.deploy(release("pay"))
    await asyncio.sleep(12 + seconds)
    assert shop.done == ["charge"] and "would start 'pay'" in await shop.why()


@pytest.mark.parametrize("end", ["return", "begin again", "plain"])
async def test_a_check_stops_a_function_that_ends_at_once(shop: Shop, end: str) -> None:
    async def function(ctx: Context) -> None:
        if end == "begin again":
            raise BeginAgain(None)

    def plain(ctx: SyncContext) -> None:
        pass

    await shop.begin(order_of(shop, "charge", "go"))
    assert (await shop.check(plain if end == "plain" else function)).verdict == "stops"


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_task_without_a_context_does_not_start(shop: Shop, is_plain: bool) -> None:
    def plain() -> None:
        shop.done.append("order")

    async def function() -> None:
        plain()

    new = plain if is_plain else function
    await shop.begin(order_of(shop, "charge", "go"))
    (affected,) = (await plan_deploy(shop.app(new), shop.site.client)).affected
    assert affected.ids == [shop.job.id] and "no `ctx` parameter" in affected.problem
    await shop.deploy(new)
    await shop.send()
    assert "no `ctx` parameter" in await shop.why() and shop.done == ["charge"]
    await shop.retry(accept_changes=True)
    assert (shop.done, await shop.job.status()) == (["charge", "order"], "completed")


@pytest.mark.parametrize("from_step", [None, "charge", "ship"])
async def test_a_function_may_get_its_context_from_current(shop: Shop, from_step: Any) -> None:
    def function() -> None:
        ctx: Any = current()
        ctx.run("charge", shop.effect, "charge")
        ctx.run("ship", shop.effect, "ship")
        if not errors:
            errors.append(NonRetryable("broken"))
            raise errors[0]
        ctx.receive("go", timeout="1d")

    errors: list[Exception] = []
    await shop.begin(function)
    await shop.retry(from_step=from_step)
    assert (await shop.check(function)).verdict == "resumes"
    await shop.deploy(function)
    await shop.send()
    assert await shop.job.status() == "completed"


@pytest.mark.parametrize("old", ["parameter", "current", "helper"])
async def test_a_function_that_uses_current_may_change(shop: Shop, old: str) -> None:
    async def with_helper() -> None:
        await shop.step("charge")
        await shop.wait()

    async def with_current() -> None:
        await order_of(shop, "charge", "go")(current())

    async def new() -> None:
        current().added("audit")
        await with_helper()
        await shop.step("ship")

    async def new_with_helper() -> None:
        await with_helper()
        await shop.step("ship")

    releases = {
        "parameter": (order_of(shop, "charge", "go"), new),
        "current": (with_current, new),
        "helper": (with_helper, new_with_helper),
    }
    await shop.begin(releases[old][0])
    assert (await shop.check(releases[old][1])).verdict == "resumes"
    await shop.deploy(releases[old][1])
    await shop.send()
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


@pytest.mark.parametrize("way_out", ["rollback", "parameter"])
async def test_a_plain_task_does_not_replace_a_function_that_uses_current(
    shop: Shop, way_out: str
) -> None:
    async def function() -> None:
        await order_of(shop, "charge", "go", "ship")(current())

    async def plain() -> None:
        shop.done.append("order")

    await shop.begin(function)
    assert (await shop.check(plain)).verdict == "stops"
    await shop.deploy(plain)
    await shop.send()
    assert "no `ctx` parameter" in await shop.why()
    await shop.deploy(function if way_out == "rollback" else order_of(shop, "charge", "go", "ship"))
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


apart = Scheduler(name="apart")


@apart.task(kind="process")
def returns_early(flag: Path, ctx: SyncContext) -> None:
    if not flag.exists():
        ctx.run("charge", flag.touch)
        raise RetryLater(0)


@apart.task(kind="process")
def uses_current() -> Any:
    ctx: Any = current()
    first = ctx.run("charge", str, ctx.attempt)
    if ctx.attempt == 1:
        raise RetryLater(0)
    return first


@apart.task(kind="process", timeout=3, max_retries=0)
def outlasts_its_timeout(ctx: SyncContext) -> Any:
    try:
        if ctx.run("first", str, ctx.attempt) == str(ctx.attempt):
            ctx.run("long", time.sleep, 60)
    finally:
        cleaned_up_in = ctx.run("clean up", str, ctx.attempt)
    return cleaned_up_in


@pytest.mark.real
async def test_a_function_in_a_process_follows_the_rule(tmp_path: Path) -> None:
    async with local_node() as url:
        apart.use_nodes(url)
        async with Worker(apart, nodes=url), asyncio.timeout(60):
            job = await returns_early.submit(tmp_path / "flag")
            assert await (await uses_current.submit()).result() == "1"
            assert await (await outlasts_its_timeout.submit()).result() == "2"
            while (view := await job.job()).error_type != "ReplayDiverged":
                assert view.status != "completed"
                await asyncio.sleep(0.05)
        await apart.close()


async def test_an_extension_may_get_its_context_from_current(shop: Shop) -> None:
    async def function() -> None:
        records = StepRecords(current())
        shop.done.append([each.name for each in (await records.read()).items])
        if current().attempt == 1:
            await records.save("run", 1)
            raise ConnectionError

    await shop.begin(function)
    await asyncio.sleep(5)
    assert shop.done == [[], ["run"]]


async def test_an_operator_accepts_one_difference(shop: Shop) -> None:
    await shop.begin(order_of(shop, "mail", "charge", "go", "ship"))
    with pytest.raises(Conflict):
        await shop.retry(accept_changes=True)
    await shop.deploy(order_of(shop, "charge", "go", "ship"))
    await shop.retry(accept_changes=True)
    assert "waits for a message" in await shop.why()
    await shop.deploy(order_of(shop, "pay", "go", "ship"))
    assert "would start 'pay'" in await shop.why()
    await shop.deploy(order_of(shop, "charge", "go", "ship"))
    await shop.send()
    assert shop.done == ["mail", "charge", "ship"]


@pytest.mark.parametrize("has_context", [True, False])
async def test_an_operator_accepts_no_later_release(shop: Shop, has_context: bool) -> None:
    async def without_context() -> None:
        shop.done.append("pay")

    await shop.begin(order_of(shop, "mail", "charge", "go", "ship"))
    accepted = order_of(shop, "charge", "go", "ship")
    await shop.deploy(accepted)
    await shop.stop()
    await shop.retry(accept_changes=True)
    await shop.deploy(order_of(shop, "pay", "go", "ship") if has_context else without_context)
    assert shop.done == ["mail", "charge"]
    await shop.site.start(shop.app(accepted), release="2")
    await shop.send()
    await asyncio.sleep(5)
    assert shop.done == ["mail", "charge", "ship"]


async def test_the_command_accepts_a_difference(shop: Shop) -> None:
    await shop.begin(order_of(shop, "mail", "go", "ship"))
    await shop.deploy(order_of(shop, "go", "ship"))
    await shop.send()
    words = ["jobs", "retry", shop.job.id, "--accept-changes", "--yes", "--nodes", shop.site.url]
    assert await asyncio.to_thread(run, words) == 0
    await asyncio.sleep(1)
    assert shop.done == ["mail", "ship"]


async def test_a_stop_outlasts_a_new_release_of_the_same_code(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stopped_functions, "DELAY_MAX_MS", 20_000)
    flag = ["A"]

    async def function(ctx: Context) -> None:
        await shop.step(flag[0])
        await shop.wait()

    await shop.begin(function)
    flag[0] = "B"
    await shop.send()
    for _ in range(2):
        await shop.deploy(function)
        await shop.retry()
    assert (await shop.check(function)).verdict == "stops"
    flag[0] = "A"
    await asyncio.sleep(22)
    assert (shop.done, await shop.job.status()) == (["A"], "completed")


async def test_both_releases_find_a_renamed_step(shop: Shop) -> None:
    await shop.begin(order_of(shop, "renamed charge pay", "pay refund", "go", "ship"))
    await shop.deploy(order_of(shop, "charge refund", "go", "ship"))
    await shop.job.cancel()
    await asyncio.sleep(2)
    assert shop.done == ["pay", "refund"]


# -- errors ----------------------------------------------------------------------------------------


@dataclass
class Parcel:
    carrier: str


@pytest.mark.parametrize("fault", ["type", "typo in a handler", "typo"])
async def test_an_error_before_the_end_of_the_journal_stops_the_job(shop: Shop, fault: str) -> None:
    async def ship_parcel() -> Parcel:
        raise AssertionError

    def release(is_broken: bool) -> Any:
        async def function(ctx: Context) -> None:
            await shop.step("charge", "undo")
            try:
                if is_broken and fault == "type":
                    await ctx.run("ship", ship_parcel)
                await shop.step("ship")
                if is_broken and fault == "typo in a handler":
                    raise NameError("odrer")
            except Exception:
                await shop.step("refund")
                return
            if is_broken:
                raise NameError("odrer")
            await shop.wait()

        return function

    shop.options = {"max_retries": 0}
    await shop.begin(release(False))
    await shop.deploy(release(True))
    await shop.send()
    assert "has stopped" in await shop.why()
    await shop.deploy(release(False))
    await asyncio.sleep(12)
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


async def test_a_stopped_task_group_keeps_its_question(shop: Shop) -> None:
    def release(is_broken: bool) -> Any:
        async def function(ctx: Context) -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.confirm("Pay?", timeout="1d"))
                await shop.step("charge")
                if is_broken:
                    raise NameError("odrer")
                await shop.wait()

        return function

    await shop.begin(release(False))
    await shop.deploy(release(True))
    assert "odrer" in await shop.why()
    assert len(await shop.site.client.questions.list()) == 1


# -- waits -----------------------------------------------------------------------------------------


def listening(shop: Shop, *topics: str, name: str = "go", timeout: Any = "1d") -> Any:
    async def function(ctx: Context) -> None:
        for turn in range(2):
            message = await shop.wait((name, turn), topic=topics, timeout=timeout)
            await ctx.run(("got", turn), shop.effect, message and message.payload)

    return function


@pytest.mark.parametrize("is_up", [True, False])
async def test_a_receive_gets_an_added_topic_first(shop: Shop, is_up: bool) -> None:
    await shop.begin(listening(shop, "ship"))
    await (shop.deploy(listening(shop, "ship", "cancel")) if is_up else shop.stop())
    await shop.send("cancel", "cancel")
    assert shop.done == ["cancel"] * is_up
    await shop.send("ship", "ship")
    await shop.deploy(listening(shop, "ship", "cancel"))
    assert shop.done == ["cancel", "ship"]


async def test_an_order_that_is_cancelled_by_an_added_topic_does_not_ship(shop: Shop) -> None:
    def release(*topics: str) -> Any:
        async def function(ctx: Context) -> None:
            await shop.step("charge")
            message = await shop.wait(topic=topics)
            await shop.step("refund" if message.topic == "cancel" else "ship")

        return function

    await shop.begin(release("default"))
    await shop.deploy(release("default", "cancel"))
    await shop.send(topic="cancel")
    await asyncio.sleep(10)
    with suppress(Conflict):  # The job may have ended.
        await shop.send()
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "completed")


async def test_a_removed_topic_is_not_received(shop: Shop) -> None:
    await shop.begin(listening(shop, "ship", "old"))
    await shop.stop()
    for topic in ("old", "ship"):
        await shop.send(topic, topic)
    await shop.deploy(listening(shop, "ship"))
    await shop.deploy(listening(shop, "ship", "old"))
    assert shop.done == ["ship", "old"]


@pytest.mark.parametrize("naps", [False, True])
async def test_a_removed_receive_consumes_nothing(shop: Shop, naps: bool) -> None:
    async def function(ctx: Context) -> None:
        ctx.removed("go")
        await shop.step("audit")
        await ctx.sleep("nap", naps * 1.5)
        await listening(shop, "default", name="next")(ctx)

    await shop.begin(listening(shop, "default"))
    await shop.stop()
    for number in (1, 2):
        await shop.send(number)
    await shop.deploy(function)
    assert shop.done == ["audit", 1, 2]


async def test_an_event_wait_becomes_a_receive(shop: Shop) -> None:
    async def function(ctx: Context) -> None:
        await ctx.event(("go", 0), "go", timeout="1d")

    await shop.begin(function)
    assert (await shop.check(listening(shop, "default"))).verdict == "changes"
    await shop.deploy(listening(shop, "default"))
    await shop.send(1)
    assert shop.done == [1]


@pytest.mark.parametrize("is_up", [True, False])
async def test_a_wait_gets_an_added_event_first(shop: Shop, is_up: bool) -> None:
    def release(*events: str) -> Any:
        async def function(ctx: Context) -> None:
            for turn in range(2):
                event = await ctx.event(turn, *events, timeout="1d")
                await shop.step(event and event.name)

        return function

    await shop.begin(release("paid"))
    await (shop.deploy(release("paid", "failed")) if is_up else shop.stop())
    for name in ("failed", "paid"):
        await shop.site.client.events.send(name)
    await shop.deploy(release("paid", "failed"))
    assert shop.done == ["failed", "paid"]


async def test_a_wait_follows_a_replaced_event(shop: Shop) -> None:
    def release(name: str) -> Any:
        async def function(ctx: Context) -> None:
            event = await ctx.event("go", name, timeout="1d")
            await shop.step(event and event.name)

        return function

    await shop.begin(release("old"))
    await shop.deploy(release("new"))
    await shop.site.client.events.send("new")
    await asyncio.sleep(1)
    assert shop.done == ["new"]


async def test_an_unchanged_wait_is_not_opened_again(shop: Shop) -> None:
    async def function(ctx: Context) -> None:
        await ctx.event("go", "paid", "failed", timeout="1d")
        await shop.wait("end")

    await shop.begin(function)
    await shop.stop()
    await shop.site.client.events.send("paid")
    await shop.deploy(function)
    assert [each.name for each in await shop.jobs.steps(shop.job.id)] == ["go", "end"]


async def test_a_restart_of_the_same_release_causes_no_replay(shop: Shop) -> None:
    function = listening(shop, "default")
    await shop.begin(function)
    await shop.stop()
    await shop.site.start(shop.app(function), release="1")
    await asyncio.sleep(2)
    assert (await shop.job.job()).attempt == 1


@pytest.mark.parametrize(("old", "new"), [("1d", 30), (15, 30)])
async def test_a_changed_timeout_counts_from_the_start(shop: Shop, old: Any, new: int) -> None:
    await shop.begin(listening(shop, "default", timeout=old))
    for _ in range(2):
        await asyncio.sleep(7)
        await shop.deploy(listening(shop, "default", timeout=new))
    await asyncio.sleep(7)
    assert shop.done == []
    await asyncio.sleep(5)
    assert shop.done == [None]


async def test_a_timeout_from_the_clock_keeps_its_deadline(shop: Shop) -> None:
    deadline = asyncio.get_running_loop().time() + 30

    async def function(ctx: Context) -> None:
        await shop.wait(timeout=deadline - asyncio.get_running_loop().time())

    await shop.begin(function)
    await asyncio.sleep(18)
    await shop.deploy(function)
    assert await shop.job.status() == "pending"


# -- questions and patches -------------------------------------------------------------------------


def asking(shop: Shop, text: str, name: str | None = None) -> Any:
    async def function(ctx: Context) -> None:
        await shop.step("pay" if await ctx.confirm(text, timeout="1d", name=name) else "reject")

    return function


@pytest.mark.parametrize(
    ("text", "name"), [("Pay this invoice?", "Pay this invoce?"), ("Pay this invoce?", "pay?")]
)
async def test_a_reworded_question_keeps_its_approval(shop: Shop, text: str, name: str) -> None:
    await shop.begin(asking(shop, "Pay this invoce?"))
    (question,) = await shop.site.client.questions.list()
    assert (await shop.check(asking(shop, "Pay this invoice?"))).verdict == "stops"
    await shop.deploy(asking(shop, "Pay this invoice?"))
    await shop.site.client.questions.answer(question.id, True)
    await asyncio.sleep(1)
    assert "pass name='Pay this invoce?'" in await shop.why()
    await shop.deploy(asking(shop, text, name))
    await asyncio.sleep(10)
    assert shop.done == ["pay"]
