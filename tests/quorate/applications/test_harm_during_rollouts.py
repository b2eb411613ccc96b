"""Admission and promotion account for code that runs while another release is current."""

import asyncio
import sys
from dataclasses import field, make_dataclass
from enum import Enum
from functools import partial
from types import ModuleType
from typing import Any

import pytest
from pydantic import Field

from quorate import Conflict, Context, NonRetryable, Scheduler
from quorate.application.arguments.contracts import FrameworkCall
from quorate.cli import main
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import PartialRefund, Refund, declare, model, taking
from tests.quorate.applications.pipeline_steps import (
    admit,
    code,
    findings,
    replace_workers,
    roll_out,
)

__all__ = ["site"]  # a fixture


async def command(site: Site, line: str) -> int:
    return await asyncio.to_thread(main, ["apps", *line.split(), "--nodes", site.url, "--no-json"])


@pytest.mark.parametrize("role", ["canary", "unpromoted", "restored", "draining"])
async def test_harm_to_the_work_of_a_running_release_is_new(site: Site, role: str) -> None:
    current = code(site, Refund)
    other = code(site, PartialRefund)
    bill = site.task(other, "bill", "bill")
    if role in ("restored", "draining"):
        await roll_out(site, "other", other)
    await roll_out(site, "current", current)
    if role in ("canary", "unpromoted"):
        await admit(site.client, other, "other")
    await site.start(other, release="other")
    if role in ("unpromoted", "restored"):
        await site.stop(site.workers[0])
    await bill.submit(delay="1h")
    await bill.submit(delay="1h", release="other")
    await other.tasks["work"].submit(PartialRefund(1, 500), delay="1h")
    stored = ["jobs:bill", "release:bill", "arguments:work"]
    expected = dict.fromkeys(stored, "info" if role == "draining" else "error")
    assert await findings(current) == expected
    plan = await plan_deploy(current, site.client, release="next")
    callers = [] if role == "draining" else ["callers:bill", "callers:work"]
    assert [each.id for each in plan.strict_findings] == callers


@pytest.mark.parametrize("role", ["canary", "rolled back"])
async def test_only_a_strict_hotfix_stops_for_the_callers_of_another_release(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], role: str
) -> None:
    shop = ModuleType("shop")
    shop.app = site.with_tasks("mail")
    monkeypatch.setitem(sys.modules, "shop", shop)
    feature = site.with_tasks("mail", "bill")
    await roll_out(site, "1", shop.app)
    if role == "canary":
        await admit(site.client, feature, "2")
        await site.start(feature, release="2")
    else:
        await roll_out(site, "2", feature)
        await deploy(shop.app, site.client, release="1", strict=False)
    for verb, exit_code in (
        ("plan", 0),
        ("deploy --strict", 1),
        ("deploy", 1),
        ("deploy --no-strict", 0),
    ):
        assert await command(site, f"{verb} shop:app --release 3") == exit_code
        assert capsys.readouterr().out.count("calls of bill") == 1


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("ending", ["promotion", "retirement"])
async def test_an_idle_canary_protects_only_its_stored_work(
    site: Site, has_run: bool, ending: str
) -> None:
    current = site.with_tasks("mail")
    canary = site.with_tasks("mail", "bill")
    await roll_out(site, "1", current)
    await admit(site.client, canary, "2")
    if has_run:
        await site.stop(await site.start(canary, release="2"))
    assert await findings(current) == {}
    await canary.tasks["bill"].submit(delay="1h")
    assert await findings(current) == {"jobs:bill": "error"}
    if ending == "promotion":
        await deploy(current, site.client, release="3", canary=True, let_wait=True)
        await roll_out(site, "3", current)
    else:
        assert await command(site, "retire shop 2") == 0
    assert await findings(current) == {"jobs:bill": "info"}


async def test_a_canary_that_never_ran_does_not_renew_a_refusal(site: Site) -> None:
    old = code(site, PartialRefund)
    await roll_out(site, "1", old)
    await roll_out(site, "2", code(site, Refund))
    await old.tasks["work"].submit(PartialRefund(1, 500))
    await asyncio.sleep(5)
    await admit(site.client, code(site, int), "3")
    assert (await findings(code(site, int)))["arguments:work"] == "info"


@pytest.mark.parametrize("case", ["sleeping", "dead", "idle pool"])
async def test_a_broken_replay_of_a_canarys_function_stops(site: Site, case: str) -> None:
    def reading(key: str) -> Scheduler:
        @(app := site.app()).task(max_retries=0)
        async def trial(ctx: Context) -> None:
            user = await ctx.run("load", asyncio.sleep, 0, {key: 1})
            await ctx.run("greet", asyncio.sleep, 0, user[key])
            if case == "dead":
                raise NonRetryable("declined")
            await ctx.sleep("rest", "1d")

        return app

    await roll_out(site, "1", site.app())
    await admit(site.client, reading("id"), "2")
    worker = await site.start(reading("id"), release="2")
    await site.client.submit("trial", max_retries=0)
    await asyncio.sleep(5)
    if case == "idle pool":
        await site.stop(worker)
    assert await findings(reading("uid")) == {"function:trial": "error"}


def with_flag(name: str, default: bool) -> Any:
    return make_dataclass("Close", [(name, bool, field(default=default))])


def with_aliases(source: str, target: str) -> Any:
    return model("Move", [("a", int, Field(alias=source)), ("b", int, Field(alias=target))])


def by_days(days: int = 1) -> None: ...
def by_size(size: int = 1, days: int = 1) -> None: ...
def to_user(order: int, user: int = 1, **rest: int) -> None: ...
def to_owner(order: int, owner: int = 1, **rest: int) -> None: ...


AB = Enum("State", "a b", start=0)
BA = Enum("State", "b a", start=0)


@pytest.mark.parametrize(
    ("old", "new", "can_wait"),
    [
        (taking(with_flag("notify", False)), taking(with_flag("send", True)), False),
        (taking(with_aliases("x", "y")), taking(with_aliases("y", "x")), False),
        (taking(dict[AB, int]), taking(dict[BA, int]), False),
        (taking(AB | str), taking(BA | str), False),
        (taking(str), taking(bytes), False),
        (by_days, by_size, False),
        (to_user, to_owner, False),
        (taking(AB | None), taking(BA | None), True),
        (taking(with_aliases("x", "y")), taking(with_aliases("x", "z")), True),
        (taking(Refund), taking(make_dataclass("Refund", [("number", int)])), True),
    ],
)
async def test_only_a_change_that_workers_notice_can_wait(
    site: Site, old: Any, new: Any, can_wait: bool
) -> None:
    await deploy(declare(site.app(), old, queue="old").app, site.client, release="1")
    for queue in ("old", "new"):
        plan = await plan_deploy(declare(site.app(), new, queue=queue).app, site.client)
        found = [*plan.findings, *plan.strict_findings]
        assert [(each.id, each.can_wait) for each in found] == [("callers:work", can_wait)]


async def test_a_frameworks_task_does_not_notice_another_type(site: Site) -> None:
    def wrapping(kind: Any) -> Scheduler:
        task = declare(site.app(), taking(dict))
        task.framework_call = FrameworkCall(taking(kind))
        return task.app

    await deploy(wrapping(int), site.client, release="1")
    with pytest.raises(Conflict, match="callers:work"):
        await deploy(wrapping(str), site.client, release="2", let_wait=True)


def listening(site: Site, event: str, task: str = "mail", **options: Any) -> Scheduler:
    app = site.with_tasks("mail", "bill")
    app.on(event, id="rule", **options)(app.tasks[task])
    return app


async def test_which_rules_differ_before_the_promotion(site: Site) -> None:
    large = {"/size": "large"}
    await roll_out(site, "1", listening(site, "order.*", when=large))
    for app, kinds in (
        (listening(site, "order.*", when=large), []),
        (listening(site, "order.paid", when=large), ["removed"]),
        (listening(site, "order.*"), ["new"]),
        (listening(site, "paid", when=large), ["new", "removed"]),
        (listening(site, "order.*", "bill", when=large), ["new", "removed"]),
    ):
        found = (await plan_deploy(app, site.client)).before_promotion
        assert [each.id for each in found] == [f"{kind}-rule:rule" for kind in kinds]


async def test_only_a_strict_admission_stops_for_a_removed_rule(site: Site) -> None:
    old = listening(site, "paid")
    old.on("paid", id="bill")(old.tasks["bill"])
    await roll_out(site, "1", old)
    deploy_new = partial(deploy, listening(site, "paid"), site.client, release="2")
    with pytest.raises(Conflict, match="accepted: removed-rule:bill"):
        await deploy_new(canary=True, let_wait=True)
    await deploy_new(canary=True, accept=["removed-rule:bill"])
    await deploy_new(canary=True, strict=False)
    await deploy_new()


async def test_the_rules_of_a_first_release_get_only_a_note(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = ModuleType("shop")
    shop.app = listening(site, "paid")
    monkeypatch.setitem(sys.modules, "shop", shop)
    for release in ("1", "2"):
        assert await command(site, f"deploy shop:app --release {release} --canary") == 0
        assert "only from the promotion on" in capsys.readouterr().out


async def test_only_a_strict_admission_stops_for_a_new_rule_or_a_rollback(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = ModuleType("shop")
    shop.one = site.with_tasks("mail")
    shop.two = listening(site, "paid")
    monkeypatch.setitem(sys.modules, "shop", shop)
    await roll_out(site, "1", shop.one)
    await site.stop(site.workers[0])
    line = "deploy shop:two --release 2 --canary"
    assert await command(site, f"{line} --let-wait") == 1
    assert "--accept new-rule:rule" in capsys.readouterr().err
    assert await command(site, f"{line} --no-strict") == 0
    printed = capsys.readouterr().out
    assert "one release before its sender" in printed
    assert "quorate apps promote shop 2" in printed
    assert "Release 1 has no worker" not in printed
    assert await command(site, f"{line} --accept new-rule:rule") == 0
    assert await command(site, "deploy shop:two --release 2") == 0
    line = "deploy shop:one --release 1 --canary"
    assert await command(site, f"{line}") == 1
    assert "settings" in capsys.readouterr().out
    assert await command(site, f"{line} --no-strict") == 0


@pytest.mark.parametrize("case", ["left", "outgoing", "accepted", "served", "no new job"])
async def test_a_promotion_reports_the_jobs_that_it_leaves_in_a_queue(
    site: Site, capsys: pytest.CaptureFixture[str], case: str
) -> None:
    old = site.ticking("old", queue="slow")
    new = site.ticking("new", queue="fast")
    await roll_out(site, "1", old)
    await site.client.submit("removed", queue="slow")
    await site.client.submit("cleanup", queue="abandoned")
    await admit(site.client, new, "2")
    await replace_workers(site, "2", new)
    await asyncio.sleep(5)  # A scheduled job waits, and will follow its schedule.
    if case == "served":
        await site.start(new, release="2", queues=["slow"])
    if case == "outgoing":
        await site.start(old, release="1")
    if case != "no new job":
        job = await site.client.submit("cleanup", delay=20)
    flags = "--accept unserved:slow" if case == "accepted" else ""
    is_reported = case in ("left", "outgoing")
    assert await command(site, f"promote shop 2 {flags}") == is_reported
    assert await site.release() == "2"
    if is_reported:
        assert f"`quorate jobs change {job.id} --queue fast`" in capsys.readouterr().err
        assert await command(site, "promote shop 2") == 3
        move = ["jobs", "change", str(job.id), "--queue", "fast", "--nodes", site.url]
        assert await asyncio.to_thread(main, move) == 0
        await job.result(30)


@pytest.mark.parametrize("release", ["1", "laptop"])
async def test_ready_jobs_are_left_to_an_outgoing_worker(site: Site, release: str) -> None:
    def serving(queue: str) -> Scheduler:
        @(app := site.app()).task(queue=queue)
        async def mail() -> None:
            await asyncio.sleep(5)

        return app

    await roll_out(site, "1", serving("slow"))
    await admit(site.client, serving("fast"), "2")
    await replace_workers(site, "2", serving("fast"))
    await site.start(serving("slow"), release=release, slots=1)
    jobs = [await site.client.submit("mail") for _ in range(5)]
    done = await site.client.apps.promote("shop", "2", timeout=0)
    if release == "laptop":
        assert [each.id for each in done.findings] == ["unserved:slow"]
    else:
        assert done.findings == []
        assert (await site.client.jobs.get(jobs[-1].id)).status == "pending"
        await jobs[-1].result(60)
