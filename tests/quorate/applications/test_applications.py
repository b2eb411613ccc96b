"""Named applications: ownership, versions that follow the workers, and the plan of a deploy."""

import asyncio
import json
import sys
import types
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from itertools import pairwise
from typing import Any

import pytest

from quorate import Client, Conflict, Context, Scheduler
from quorate.application.workflow_functions import Flow
from quorate.cli import main
from quorate.clients.resources.workflows import Run
from quorate.deploys.plan import plan_deploy
from quorate.errors import WorkerRefused
from tests.quorate.application_site import Site, UnversionedWorker, site

__all__ = ["site"]  # a fixture


# -- ownership -------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"name": None}])
def test_an_application_without_a_name_is_told_what_to_write(options: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match=r'Scheduler\(name="shop"\).*docs/run/upgrade\.md'):
        Scheduler("http://127.0.0.1:1", **options)


def test_an_application_knows_the_module_that_created_it() -> None:
    assert Scheduler(name="shop").module == __name__


def test_an_invalid_name_is_refused() -> None:
    with pytest.raises(ValueError, match="not a valid name"):
        Scheduler(name="red.shop")


@pytest.mark.parametrize("has_own_queues", [True, False])
@pytest.mark.usefixtures("may_share_tasks")
async def test_two_applications_each_keep_their_schedule_and_rule(
    site: Site, has_own_queues: bool
) -> None:
    for name in ("shop", "billing"):
        options = {"queue": name} if has_own_queues else {}
        app = site.ticking(name, name, **options)

        def forget(mark: str = name) -> Callable[..., Any]:
            async def forget_user(event: str, body: Any) -> None:
                site.ran.append(f"{mark} forgets")

            return forget_user

        app.on("user.deleted")(app.task(**options)(forget()))
        await site.start(app)
    site.ran.clear()
    for _ in range(4):
        await site.client.events.send("user.deleted")
    await asyncio.sleep(8)
    counts = Counter(site.ran)
    assert (counts["shop forgets"], counts["billing forgets"]) == (4, 4)
    assert counts["shop"] in (3, 4, 5) and counts["billing"] in (3, 4, 5)
    stored = {each.stored_as for each in (await site.client.apps.get("billing")).declarations}
    assert stored == {"billing:cleanup", "billing:forget_user"}


async def test_nobody_else_replaces_or_deletes_a_definition_or_a_task_default(site: Site) -> None:
    app = site.ticking("shop", queue="low", max_retries=7)
    app.on("x", id="rule")(app.tasks["cleanup"])
    app.template("report")(app.tasks["cleanup"])
    await site.start(app)
    other = site.ticking("other", "other", queue="low", max_retries=1)
    await site.start(other, UnversionedWorker, queues=["low"])
    client = site.client
    for change in (
        lambda: client.schedules.put("cleanup", "other", every=5),
        lambda: client.schedules.delete("cleanup"),
        lambda: client.rules.set("rule", "y", {"name": "other"}),
        lambda: client.rules.delete("rule"),
        lambda: client.templates.set("report", job={"name": "other"}),
        lambda: client.templates.delete("report"),
    ):
        with pytest.raises(Conflict, match="belongs to the application shop"):
            await change()
    assert (await client.schedules.get("cleanup")).max_retries == 7
    job = await client.jobs.get((await client.submit("cleanup", delay="1h")).id)
    assert (job.queue, job.max_retries) == ("low", 7)


async def test_an_application_that_gets_its_name_adopts_its_definitions(site: Site) -> None:
    def release() -> Scheduler:
        app = site.ticking("tick", queue="low")
        app.on("x", id="rule")(app.tasks["cleanup"])
        app.template("report")(app.tasks["cleanup"])
        return app

    await site.store_without_owner(old := release())
    worker = await site.start(old, UnversionedWorker)
    await asyncio.sleep(5)
    before = await site.client.schedules.get("cleanup")
    await site.start(release())
    await site.store_without_owner(old)  # An old worker that restarts is not refused.
    await site.stop(worker)
    await asyncio.sleep(6)
    after = await site.client.schedules.get("cleanup")
    assert after.created_at == before.created_at and after.tags == []
    runs = await site.client.jobs.list(name="cleanup", status="completed")
    times = sorted(each.nominal_at.timestamp() for each in runs.items)
    assert len(times) == len(site.ran) >= 5
    assert {later - earlier for earlier, later in pairwise(times)} == {2}
    owned = (await site.client.apps.get("shop")).declarations
    assert [each.stored_as for each in owned] == ["cleanup", "rule", "report"]


async def test_tenants_have_their_own_applications(site: Site) -> None:
    admin = Client(site.url, key=(await site.client.access.init()).key)
    async with admin:
        keys = {each: (await admin.access.create(each, "admin", tenant=each)).key for each in "ab"}
        for tenant, key in keys.items():
            await site.start(site.ticking(tenant, key=key, payload=tenant))
        assert {*await site.during(3)} == {("a", "a"), ("b", "b")}
        assert [each.name for each in await admin.apps.list()] == ["a.shop", "b.shop"]
        (own,) = await site.app("caller", keys["a"]).client.apps.list()
        assert (own.name, own.workers, own.declarations[0].stored_as) == ("shop", 1, "cleanup")


async def test_a_deleted_application_leaves_its_definitions_to_others(site: Site) -> None:
    worker = await site.start(site.ticking("shop"))
    with pytest.raises(Conflict, match="still has workers"):
        await site.client.apps.delete("shop")
    await site.stop(worker)
    await site.client.apps.delete("shop")
    await site.client.schedules.delete("cleanup")


# -- versions --------------------------------------------------------------------------------------


async def test_the_current_version_follows_the_live_workers(site: Site) -> None:
    one, two = site.ticking("one", payload=1), site.ticking("two", payload=2)
    old = await site.start(one, release="1")
    new = await site.start(two, release="2")
    assert {*await site.during(5)} == {("two", 2)}
    await site.stop(old)
    old = await site.start(one, release="1")  # a restart during the rollout
    assert await site.release() == "2"
    await site.stop(new)
    await asyncio.sleep(2)
    assert await site.release() == "1"
    assert {*await site.during(5)} == {("one", 1)}
    new = await site.start(two, release="2")
    await asyncio.gather(site.stop(new), site.stop(old))
    await asyncio.sleep(15)
    assert await site.release() == "2", "a time without workers changes nothing"
    deploys = (await site.client.apps.get("shop")).deploys
    assert [each.release for each in deploys] == ["2", "1", "2", "1"]


async def test_a_pin_keeps_a_canary_from_becoming_current(site: Site) -> None:
    await site.start(site.ticking("one", payload=1), release="1")
    await site.client.apps.pin("shop")
    await site.start(site.ticking("two", payload=2), release="2")
    assert {*await site.during(7)} == {("one", 1)}
    await site.client.apps.unpin("shop")
    await asyncio.sleep(1)
    assert {*await site.during(5)} == {("two", 2)}
    await site.client.apps.pin("shop", "1")
    assert await site.release() == "1"


async def test_a_rollback_brings_back_what_had_left_the_code(site: Site) -> None:
    one = site.ticking("one")
    one.on("x", id="rule")(one.tasks["cleanup"])
    two = site.app()
    site.task(two, "cleanup", "two")
    await site.start(one)
    await asyncio.sleep(5)
    count = (await site.client.schedules.get("cleanup")).run_count
    new = await site.start(two)
    assert not await site.during(5) and not await site.client.rules.list()
    await site.stop(new)
    assert (await site.during(6))["one"] >= 2
    assert (await site.client.schedules.get("cleanup")).run_count >= count + 2 >= 4
    assert [each.name for each in await site.client.rules.list()] == ["rule"]


async def test_a_rollback_leaves_an_operators_pause(site: Site) -> None:
    await site.start(site.ticking("one"))
    await site.client.schedules.pause("cleanup", note="incident")
    await site.stop(await site.start(site.app()))
    assert not await site.during(6)


async def test_a_version_with_one_bad_declaration_changes_nothing(site: Site) -> None:
    await site.start(site.ticking("one"), release="1")
    two = site.ticking("two", payload=2)
    two.cron("0 3 * * *", id="nightly", calendars=["unknown"])(two.tasks["cleanup"])
    with pytest.raises(WorkerRefused, match="the schedule nightly"):
        await site.start(two, release="2")
    assert [each.release for each in (await site.client.apps.get("shop")).versions] == ["1"]
    assert {*await site.during(3)} == {"one"}


async def test_attempts_and_failure_rates_have_their_version(site: Site) -> None:
    app = site.app()

    @app.task(max_retries=0)
    async def divide(by: int) -> float:
        return 1 / by

    worker = await site.start(app, release="4f2c")
    handles = [await divide.submit(by) for by in (1, 2, 3, 0)]
    await asyncio.sleep(1)
    await site.stop(worker)
    for pause in (0, 11):  # from the leader's memory, and then from the log
        await asyncio.sleep(pause)
        (version,) = (await site.client.apps.get("shop")).versions
        assert (version.completed, version.failed, version.failure_rate) == (3, 1, 0.25)
    label = f"shop@{version.id} (release 4f2c)"
    assert label in {each.app_version for each in await site.client.jobs.timeline(handles[0].id)}
    assert label in (await site.client.jobs.why(handles[3].id)).explanation


# -- stored work -----------------------------------------------------------------------------------


@pytest.mark.parametrize("change", [{"queue": "maintenance"}, {"queue": "low", "task": "sweep"}])
async def test_a_waiting_run_follows_a_renamed_queue_or_task(
    site: Site, change: dict[str, str]
) -> None:
    await site.stop(await site.start(site.ticking("old", queue="low")))
    await asyncio.sleep(4)
    (waiting,) = (await site.client.jobs.list(status="pending")).items
    await site.start(site.ticking("new", **change))
    assert (await site.during(7))["new"] >= 3
    assert (await site.client.jobs.get(waiting.id)).status == "completed"


async def test_a_run_that_is_handed_back_after_the_switch_follows_too(site: Site) -> None:
    old = site.app()

    @old.every("2s", id="cleanup")
    @old.task(queue="low")
    async def cleanup() -> None:
        await asyncio.sleep(3600)

    worker = await site.start(old, grace=0)
    await asyncio.sleep(3)
    await site.start(site.ticking("new", queue="maintenance"))
    await site.stop(worker)
    assert (await site.during(7))["new"] >= 3


async def test_a_waiting_run_gets_the_new_payload_unless_it_was_triggered_with_its_own(
    site: Site,
) -> None:
    await site.stop(await site.start(site.ticking("old", payload=1)))
    await asyncio.sleep(3)
    await site.client.schedules.trigger("cleanup", payload=7, overlap="allow_all")
    site.ran.clear()
    await site.start(site.ticking("new", payload=2))
    await asyncio.sleep(1)
    assert {*site.ran} == {("new", 2), ("new", 7)}


def pipeline(
    site: Site,
    sql: str = "v1",
    *,
    dedupes: bool = False,
    undoes: bool = False,
) -> tuple[Scheduler, Flow]:
    """stage -> a wait for the event `go` -> perhaps dedupe -> publish, which has a fixed payload"""
    app = site.app()
    flow = app.workflow("sales")
    stage = flow.add(site.task(app, "stage", "stage"))
    if undoes:
        stage.undo_task = site.task(app, "refund", "refund")
    last: Any = flow.wait("gate", event="go", after=stage, consume=True)
    if dedupes:
        last = flow.add(site.task(app, "dedupe", "dedupe"), after=last, payload=None)
    flow.add(site.task(app, "publish", "publish"), after=last, payload=sql)
    return app, flow


async def test_a_run_stops_before_a_changed_step_and_a_rerun_uses_the_current_graph(
    site: Site,
) -> None:
    old, before = pipeline(site)
    new, _ = pipeline(site, dedupes=True)
    worker = await site.start(old)
    run = await before.submit(5)
    await asyncio.sleep(1)
    (affected,) = (await plan_deploy(new, site.client)).affected
    assert (affected.kind, affected.ids) == ("run", [run.id])
    await site.start(new)
    await site.stop(worker)
    await site.client.events.send("go")
    view = await run.wait(60)
    assert view.status == "failed" and site.ran == [("stage", 5)]
    assert "step publish follows gate in the run, and dedupe in the code" in str(view.reason)
    await run.rerun()
    await site.client.events.send("go")
    assert (await run.wait(60)).status == "completed"
    assert site.ran[1:] == [("stage", 5), "dedupe", ("publish", "v1")]


async def test_a_run_continues_on_its_own_version_or_with_an_unchanged_rest(site: Site) -> None:
    old, before = pipeline(site)
    new, after = pipeline(site, "v2")
    worker = await site.start(old)
    await site.start(new)
    for flow, sql in [(before, "v1"), (after, "v2")] * 2:
        run = await flow.submit()
        await site.client.events.send("go")
        assert (await run.wait(60)).status == "completed" and site.ran[-1] == ("publish", sql)
    await site.stop(worker)
    run = await after.submit()
    await asyncio.sleep(1)
    third, flow = pipeline(site, "v2")
    flow.steps["stage"].payload = "changed, but done"
    assert not (await plan_deploy(third, site.client)).affected
    await site.stop(site.workers[0])
    await site.start(third)
    await site.client.events.send("go")
    assert (await run.wait(60)).status == "completed"


async def test_a_deploy_never_undoes_a_run_but_opens_an_incident(site: Site) -> None:
    old, before = pipeline(site, undoes=True)
    worker = await site.start(old)
    run = await before.submit()
    await asyncio.sleep(1)
    await site.start(pipeline(site, "v2", undoes=True)[0])
    await site.stop(worker)
    await site.client.events.send("go")
    await asyncio.sleep(50)
    view = await run.view()
    assert view.status == "running" and site.ran == ["stage"]
    assert (
        "step publish has another payload"
        in (await site.client.jobs.why(view.step("publish").job_id)).explanation
    )
    (incident,) = (await site.client.alerts.get("stranded-work")).incidents
    assert incident.fired_at and "1 job of task publish" in incident.text
    await site.start(old)
    assert (await run.wait(60)).status == "completed"


@pytest.mark.parametrize(("graph", "sql"), [(None, "v2"), ("original", "v1")])
async def test_a_rerun_of_a_scheduled_run_has_the_deployed_payload_unless_told_otherwise(
    site: Site, graph: Any, sql: str
) -> None:
    releases = [pipeline(site, each) for each in ("v1", "v2")]
    for app, flow in releases:
        app.cron("0 2 1 1 *")(flow)
    worker = await site.start(releases[0][0])
    run = Run(site.client.workflows, str(await site.client.schedules.trigger("sales")))
    await site.client.events.send("go")
    await run.wait(60)
    await site.start(releases[1][0])
    await site.stop(worker)
    await run.rerun("publish", graph=graph)
    assert (await run.wait(60)).status == "completed"
    assert site.ran[1:] == [("publish", "v1"), ("publish", sql)]


async def test_the_workflow_of_a_withdrawn_canary_does_not_run_again(site: Site) -> None:
    def release(sql: str) -> Scheduler:
        app = site.app()
        flow = app.workflow("nightly")
        flow.add(site.task(app, "load", "load"), payload=sql)
        app.every("2s")(flow)
        return app

    await site.start(release("good"))
    canary = await site.start(release("bad"))
    assert {*await site.during(3)} == {("load", "bad")}
    await site.stop(canary)
    counts = await site.during(7)
    assert {*counts} == {("load", "good")} and counts.total() >= 3


# -- plan ------------------------------------------------------------------------------------------


@dataclass
class Order:
    number: int


async def test_a_plan_names_the_changes_and_the_work_that_would_suffer(site: Site) -> None:
    old = site.ticking("old", queue="low")
    gone = site.task(old, "gone", "gone")

    @old.task()
    async def ship(order: int) -> None: ...

    @old.task()
    async def nap(ctx: Context) -> None:
        await ctx.run("first", lambda: 1)
        await ctx.sleep("rest", "1h")

    worker = await site.start(old)
    napping = await nap.submit()
    await asyncio.sleep(1)
    await site.stop(worker)
    await asyncio.sleep(3)
    removed, moved = await gone.submit(), await old.tasks["cleanup"].submit()
    unfit, followed = await ship.submit(1), await ship.submit(2, on_success=gone)
    assert not (await plan_deploy(old, site.client)).affected

    new = site.ticking("new", queue="maintenance")

    @new.task("ship")
    async def ship_order(order: Order) -> None: ...

    @new.task("nap")
    async def changed_nap(ctx: Context) -> None:
        assert await ctx.run("first", lambda: 2) == 2
        await ctx.sleep("rest", "1h")

    before = await site.client.apps.get("shop")
    plan = await plan_deploy(new, site.client)
    assert await site.client.apps.get("shop") == before
    changes = {(each.kind, each.name): each for each in plan.changes}
    assert changes["schedule", "cleanup"].detail == 'queue: "low" -> "maintenance"'
    assert len(changes["schedule", "cleanup"].next_runs) == 3
    assert (changes["task", "gone"].action, changes["task", "ship"].detail) == (
        "remove",
        "parameter types",
    )
    problems = {
        (job_id, each.problem.split(":")[0]) for each in plan.affected for job_id in each.ids
    }
    assert {each for each in problems if each[0] != napping.id} == {
        (removed.id, "the code has no task gone"),
        (moved.id, "the code no longer uses the queue low"),
        (unfit.id, "their arguments are incompatible"),
        (followed.id, "their arguments are incompatible"),
        (followed.id, "their follow-up job could not run"),
    }
    assert [each.ids for each in plan.affected if each.kind == "function"] == [[napping.id]]
    await site.start(new)
    assert "the code has no task gone" in (await site.client.jobs.why(removed.id)).explanation
    assert len((await site.client.apps.get("shop")).stranded) == 2


async def test_the_commands(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def quorate(*words: str) -> tuple[int, str]:
        code = await asyncio.to_thread(main, ["apps", *words, "--nodes", site.url])
        return code, capsys.readouterr().out

    old = site.ticking("old")
    await site.stop(await site.start(old, release="1"))
    job = await old.tasks["cleanup"].submit()
    module = types.ModuleType("planned_shop")
    module.app, module.same = site.ticking("new", task="sweep"), old
    monkeypatch.setitem(sys.modules, module.__name__, module)
    code, text = await quorate("plan", "planned_shop:app", "--no-json")
    assert code == 1 and f"! 1 job of cleanup ({job.id}): the code has no task cleanup" in text
    assert "+ task sweep" in text and "next runs:" in text
    code, text = await quorate("plan", "planned_shop:same", "--json", "--release", "1")
    plan = json.loads(text)
    assert (code, plan["changes"], plan["version"]) == (0, [], plan["current"])
    assert "(pinned)" in (await quorate("pin", "shop", "1", "--no-json"))[1]
    for words in (("list",), ("show", "shop"), ("unpin", "shop")):
        assert plan["current"] in (await quorate(*words, "--no-json"))[1]


# -- applications without a name -------------------------------------------------------------------


# -- what a plan cannot read -----------------------------------------------------------------------


def refunding(site: Site, *, needs_reason: bool) -> Scheduler:
    """Returns a release whose task `refund` takes a dataclass with one field."""
    app = site.app()
    site.task(app, "charge", "charge")
    reason = ("reason", str) if needs_reason else ("reason", str, "")

    async def refund(body: Any) -> None: ...

    refund.__annotations__["body"] = make_dataclass("Refund", [reason])
    app.task()(refund)
    return app


async def test_a_plan_names_future_jobs_whose_arguments_may_not_fit(site: Site) -> None:
    old, new = refunding(site, needs_reason=False), refunding(site, needs_reason=True)
    worker, client, call = await site.start(old), site.client, {"name": "refund", "payload": {}}
    await client.submit("charge", delay="1h", on_failure="refund")
    await client.schedules.put("nightly", "refund", payload={}, every="1d")
    await client.rules.set("returned", "returned", {"name": "refund"})
    hook = {"sender": "token", "secret": "x" * 16, "job": {"name": "refund"}}
    await client.transport.request("PUT", "/v1/hooks/bank", json.dumps(hook).encode())
    steps = [
        {"id": "wait", "wait_for": {"event": "never"}},
        {"id": "a", "name": "charge", "undo": call},
    ]
    flow = json.dumps({"name": "saga", "steps": steps}).encode()
    await client.transport.request("POST", "/v1/workflows", flow)
    await asyncio.sleep(1)

    assert not (await plan_deploy(old, client)).affected
    affected = (await plan_deploy(new, client)).affected
    assert {each.kind for each in affected} == {"jobs", "schedule", "rule", "hook", "run"}

    await site.start(new)
    await site.stop(worker)
    assert not (await plan_deploy(new, client)).affected  # This deploy would change nothing.


async def test_a_run_of_a_renamed_workflow_does_not_continue(site: Site) -> None:
    def release(name: str) -> Flow:
        flow = site.app().workflow(name)
        site.task(flow._app, "load", "load")
        flow.add("load", "load", payload=name, after=flow.wait("go", event="go"))
        return flow

    old, new = release("old"), release("new")
    worker = await site.start(old._app)
    run = await old.submit()
    (affected,) = (await plan_deploy(new._app, site.client)).affected
    assert (affected.ids, affected.problem) == ([run.id], "the code has no workflow old")
    await site.start(new._app)
    await site.stop(worker)
    await site.client.events.send("go")
    assert await site.during(10) == {}
    assert (await site.client.workflows.get(run.id)).status == "failed"


async def test_a_plan_warns_if_a_new_name_comes_with_a_renamed_queue(site: Site) -> None:
    await site.store_without_owner(old := site.ticking("old", queue="low"))
    await site.start(old, UnversionedWorker)
    (doubt,) = (await plan_deploy(site.ticking("new", queue="high"), site.client)).affected
    assert (doubt.kind, doubt.name) == ("schedule", "cleanup")
    assert "would run beside the new one" in doubt.problem


@pytest.mark.parametrize("is_changed", [False, True])
async def test_a_plan_replays_a_scheduled_function_that_moves_to_a_renamed_queue(
    site: Site, is_changed: bool
) -> None:
    def release(queue: str, expected: int) -> Scheduler:
        @(app := site.app()).every("1d", id="nap")
        @app.task(queue=queue)
        async def nap(ctx: Context) -> None:
            assert await ctx.run("first", lambda: expected) == expected
            await ctx.sleep("rest", "15s")

        return app

    worker = await site.start(release("low", 1))
    job_id = str(await site.client.schedules.trigger("nap"))
    await asyncio.sleep(5)
    new = release("high", 2 if is_changed else 1)
    affected = (await plan_deploy(new, site.client)).affected
    assert [(each.kind, each.ids) for each in affected] == [("function", [job_id])] * is_changed
    await site.start(new)
    await site.stop(worker)
    await asyncio.sleep(20)
    assert ((await site.client.jobs.get(job_id)).status == "completed") != is_changed


@pytest.mark.parametrize("uses_default_queue", [False, True])
async def test_an_application_adopts_nothing_from_a_service_in_another_queue(
    site: Site, uses_default_queue: bool
) -> None:
    def service(mark: str, **options: Any) -> Scheduler:
        app = site.ticking(mark, mark, **options)

        @app.on("deleted", id="forget")
        @app.task(**options)
        async def forget(event: str, body: Any) -> None:
            site.ran.append(f"{mark} forgets")

        app.template("report")(app.tasks["cleanup"])
        return app

    await site.store_without_owner(web := service("web"))
    await site.start(web, UnversionedWorker)
    mail = service("mail", queue="mail")
    if uses_default_queue:
        site.task(mail, "other", "other")
    await site.start(mail, queues=["mail"])
    owned = (await site.client.apps.get("mail")).declarations
    assert [each.stored_as for each in owned] == ["mail:cleanup", "mail:forget", "mail:report"]
    site.ran.clear()
    await site.client.events.send("deleted")
    await asyncio.sleep(5)
    assert {*site.ran} == {"web", "mail", "web forgets", "mail forgets"}


async def test_a_worker_that_would_run_another_services_schedule_is_refused(site: Site) -> None:
    await site.store_without_owner(web := site.ticking("web"))
    await site.start(web, UnversionedWorker)
    mail = site.ticking("mail", "mail", queue="mail")
    with pytest.raises(Conflict, match="--queues"):
        await plan_deploy(mail, site.client)
    with pytest.raises(WorkerRefused, match="--queues"):
        await site.start(mail)
    assert {*await site.during(5)} == {"web"}
    await site.start(mail, queues=["mail"])
    assert {*await site.during(5)} == {"web", "mail"}
