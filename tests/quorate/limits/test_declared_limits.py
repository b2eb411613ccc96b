"""The limits that an application declares in its code, and an operator's overrides of them."""

import asyncio
import random
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest

from quorate import Batch, Client, Context, Scheduler
from quorate.application.manifest import manifest_of
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict, TaskDefinitionError, ValidationError
from quorate.testing import eager
from quorate.wire.applications import VersionRequest
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, roll_out
from tests.quorate.limits.limited_service import (
    BY_CUSTOMER,
    Service,
    calling,
    finish,
    peak_of,
    submit,
)

__all__ = ["site"]  # a fixture


async def test_a_backlog_from_before_the_first_worker_keeps_the_limit(site: Site) -> None:
    service = Service()
    jobs = await submit(site.client, 12)
    for _ in range(2):
        await site.start(calling(site.app(), service, concurrency=3))
    await finish(jobs)
    assert service.peak["shop"] == 3


async def test_a_rate_holds_across_workers_and_why_names_the_application(site: Site) -> None:
    service = Service()
    for _ in range(2):
        await site.start(calling(site.app(), service, rate="1/2s"))
    jobs = await submit(site.client, 6)
    why = await site.client.jobs.why(jobs[-1].id)
    assert "task send (in the code of shop) has a rate limit of 1/2s" in str(why)
    await finish(jobs)
    assert min(b - a for a, b in pairwise(service.starts)) >= 1.99


async def test_applications_with_one_task_name_count_separately(site: Site) -> None:
    service = Service()
    limits = {"shop": 2, "crm": 3, "blog": None}
    for queue, limit in limits.items():
        app = calling(site.app(queue), service, queue, queue=queue, concurrency=limit)
        await site.start(app, queues=[queue])
    await finish([job for queue in limits for job in await submit(site.client, 8, queue=queue)])
    assert [service.peak[each] for each in limits] == [2, 3, 8]


@pytest.mark.parametrize("beside_a_rate", [False, True])
async def test_a_key_limit_spans_the_tasks_of_its_application_only(
    site: Site, beside_a_rate: bool
) -> None:
    service = Service()
    if beside_a_rate:  # Comparing counters then no longer suffices.
        await site.client.limits.set("region", rate="1/s")
    shop = calling(site.app(), service, queue="shop", keys=BY_CUSTOMER)
    calling(shop, service, task="export", queue="shop")
    shop.limit("customer", concurrency=1)
    shop.limit("customer", "c2", concurrency=3)
    await site.start(shop, queues=["shop"])
    crm = calling(site.app("crm"), service, "crm", queue="crm", keys=BY_CUSTOMER)
    await site.start(crm, queues=["crm"])
    jobs = await submit(site.client, 6, queue="crm")
    jobs += await submit(site.client, 12, queue="shop", customers=["c1", "c2"])
    jobs += await submit(site.client, 3, "export", keys={"customer": "c1"})
    assert (await site.client.jobs.get(jobs[-1].id)).reason == "key_limit"
    await finish(jobs)
    assert [service.peak[each] for each in ("shop c1", "shop c2", "crm c1")] == [1, 3, 6]
    listed = [(each.key, each.value) for each in await site.client.limits.list()]
    assert listed[:2] == [("customer", None), ("customer", "c2")]
    assert len(listed) == 2 + beside_a_rate


async def test_tenants_count_separately_and_override_only_their_own(site: Site) -> None:
    service = Service()
    clients = {}
    async with Client(site.url, key=(await site.client.access.init()).key) as admin:
        for tenant in ("red", "blue"):
            key = (await admin.access.create(tenant, "admin", tenant=tenant)).key
            app = calling(site.app(key=key), service, tenant, concurrency=3, keys=BY_CUSTOMER)
            app.limit("customer", concurrency=2)
            await site.start(app)
            clients[tenant] = app.client
        await admin.task_names.change("send", concurrency=100)  # It applies in addition.
        await clients["blue"].task_names.change("send", concurrency=4)
        await admin.limits.set("blue.customer", concurrency="unlimited")
        batches = [
            await submit(each, 12, customers=["c1"] * 6 + ["c2"] * 6) for each in clients.values()
        ]
        await finish([*batches[0], *batches[1]])
        assert [service.peak[each] for each in ("red", "red c1", "blue", "blue c1")] == [3, 2, 4, 4]
        [own] = (await clients["red"].task_names.get("send")).declared_limits
        assert (own.application, own.concurrency, own.overridden) == ("shop", 3, [])
        assert [each.key for each in await clients["red"].limits.list()] == ["customer"]


async def test_on_shared_workers_a_task_limit_is_common_and_keys_are_each_tenants(
    site: Site,
) -> None:
    service = Service()
    admin_key = (await site.client.access.init()).key
    app = calling(site.app(key=admin_key), service, concurrency=3, keys=BY_CUSTOMER)
    app.limit("customer", concurrency=1)
    keys = [await app.client.access.create(each, "admin", tenant=each) for each in ("red", "blue")]
    await site.start(app, queues=["*"])
    clients = [site.app("caller", each.key).client for each in keys]
    await finish([job for each in clients for job in await submit(each, 4)])
    assert service.peak["shop"] == 2
    many = ["c1", "c2", "c3"]
    await finish([job for each in clients for job in await submit(each, 6, customers=many)])
    assert service.peak["shop"] == 3


async def test_an_override_of_one_field_outlasts_deploys(site: Site) -> None:
    service, tasks = Service(), site.client.task_names
    await roll_out(site, "1", calling(site.app(), service, concurrency=2, rate="100/s"))
    assert await peak_of(site, service) == 2
    view = await tasks.change("send", concurrency=5)
    [declared] = view.declared_limits
    assert (view.concurrency, declared.concurrency, declared.overridden) == (5, 2, ["concurrency"])
    assert await peak_of(site, service) == 5
    await roll_out(site, "2", calling(site.app(), service, concurrency=3, rate="100/s"))
    assert await peak_of(site, service) == 5
    assert (await tasks.change("send", concurrency="unlimited")).unlimited == ["concurrency"]
    service.starts.clear()
    assert await peak_of(site, service) == 8
    assert service.starts[-1] - service.starts[0] >= 0.04  # The declared rate still applies.
    await tasks.change("send", breaker=3)
    assert await peak_of(site, service) == 8
    assert (await tasks.change("send", concurrency=None)).unlimited == []
    assert await peak_of(site, service) == 3
    await tasks.change("send", concurrency=4)
    await roll_out(site, "3", calling(site.app(), service))
    assert await peak_of(site, service) == 4
    assert (await tasks.get("send")).declared_limits == []


@pytest.mark.parametrize("on", ["task", "key", "value"])
async def test_an_override_of_a_rate_and_its_removal_grant_no_new_burst(
    site: Site, on: str
) -> None:
    service = Service()
    rate: dict[str, Any] = {"rate": "20/3m", "burst": 3}
    app = calling(site.app(), service, keys=BY_CUSTOMER, **(rate if on == "task" else {}))
    if on != "task":
        app.limit("customer", **rate)
    await site.start(app)
    subject = ("customer", "c1") if on == "value" else ("customer",)
    await submit(site.client, 20)
    await asyncio.sleep(1)
    assert len(service.starts) == 3
    if on == "task":
        await site.client.task_names.change("send", rate="10/3m", burst=3)
    else:
        await site.client.limits.set(*subject, rate="10/3m", burst=3)
    await asyncio.sleep(1)
    assert len(service.starts) == 3
    await asyncio.sleep(3 * 18)
    assert len(service.starts) == 6
    if on == "task":
        await site.client.task_names.change("send", rate=None)
    else:
        await site.client.limits.delete(*subject)
    await asyncio.sleep(1)
    assert len(service.starts) == 6


async def test_one_value_of_a_key_can_be_overridden(site: Site) -> None:
    service = Service()
    app = calling(site.app(), service, keys=BY_CUSTOMER)
    app.limit("customer", concurrency=1)
    await site.start(app)
    jobs = await submit(site.client, 18, customers=["c1", "c2", "c3"])
    await site.client.limits.set("customer", "c2", concurrency=2)
    await site.client.limits.set("customer", "c3", concurrency="unlimited")
    await finish(jobs)
    assert [service.peak[f"shop c{n}"] for n in (1, 2, 3)] == [1, 2, 6]
    await site.client.limits.set("customer", concurrency=3)
    assert await peak_of(site, service, customers=["c3"]) == 8
    assert await peak_of(site, service) == 3
    await site.client.limits.delete("customer")
    assert await peak_of(site, service) == 1


@pytest.mark.parametrize("on", ["task", "key"])
async def test_a_changed_limit_applies_to_running_and_waiting_jobs(site: Site, on: str) -> None:
    service = Service()

    def release(limit: int | None) -> Scheduler:
        own = limit if on == "task" else None
        app = calling(site.app(), service, concurrency=own, keys=BY_CUSTOMER)
        if limit and on == "key":
            app.limit("customer", concurrency=limit)
        return app

    await roll_out(site, "1", release(1))
    await submit(site.client, 90)
    for number, limit in enumerate((4, 2, None), 2):
        await admit(site.client, app := release(limit), str(number))
        await site.start(app, release=str(number))
        await asyncio.sleep(1.5)
        before = service.running["shop"]
        await site.client.apps.promote("shop", str(number), timeout=0)
        await site.client.apps.retire("shop")
        await asyncio.sleep(1.5 if limit else 0.1)
        assert service.running["shop"] == limit if limit else service.running["shop"] > 10
        assert before == {4: 1, 2: 2, None: 2}[limit]  # A canary only lowers a limit.


async def test_a_new_task_of_a_canary_has_its_limit(site: Site) -> None:
    service = Service()
    await roll_out(site, "1", site.with_tasks("ship"))
    await admit(site.client, app := calling(site.with_tasks("ship"), service, concurrency=2), "2")
    await site.start(app, release="2")
    assert await peak_of(site, service) == 2


@pytest.mark.parametrize("change", [{"queue": "post"}, {"task": "mail", "queue": "mail"}])
@pytest.mark.parametrize("is_deployed", [True, False])
async def test_a_backlog_keeps_its_limit_while_an_earlier_release_drains_it(
    site: Site, change: dict[str, str], is_deployed: bool
) -> None:
    service = Service()
    old = calling(site.app(), service, concurrency=2, queue="mail")
    new = calling(site.app(), service, concurrency=2, **change)
    if is_deployed:
        await admit(site.client, old, "1")
    worker = await site.start(old, release="1", queues=["mail"])
    if is_deployed:
        await site.client.apps.promote("shop", "1", timeout=0)
    jobs = await submit(site.client, 40, queue="mail")
    if is_deployed:
        await admit(site.client, new, "2")
    await site.start(new, release="2", queues=[change["queue"]])
    if is_deployed:
        await site.client.apps.promote("shop", "2", timeout=0)
    await asyncio.sleep(5)
    assert await site.release() == "2"
    await site.stop(worker)
    await asyncio.sleep(5)
    await site.start(old, release="1", queues=["mail"])
    await finish(jobs)
    assert service.peak["shop"] == 2


async def test_a_canary_limits_a_new_value_for_its_new_task(site: Site) -> None:
    service = Service()
    old = calling(site.app(), service, "old", task="first", keys={"api": "one"})
    old.limit("api", "one", concurrency=1)
    new = calling(site.app(), service, "old", task="first", keys={"api": "one"})
    calling(new, service, keys={"api": "two"})
    new.limit("api", "one", concurrency=5)
    new.limit("api", "two", concurrency=2)
    await roll_out(site, "1", old)
    await admit(site.client, new, "2")
    await site.start(new, release="2")
    assert await peak_of(site, service) == 2
    assert await peak_of(site, service, "old", task="first") == 1


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("is_deployed", [True, False])
async def test_a_key_limit_covers_the_other_pools(
    site: Site, order: int, is_deployed: bool
) -> None:
    service = Service()
    limiting = calling(site.app(), service, task="export", keys={"api": "x"})
    limiting.limit("api", concurrency=2)
    pools = [limiting, calling(site.app(), service, keys={"api": "x"})][::order]
    if is_deployed:
        await roll_out(site, "1", *pools)
    for pool in () if is_deployed else pools:
        await site.start(pool, release="1")
    assert await peak_of(site, service) == 2


@pytest.mark.parametrize("keys", [{"api": "two"}, {"provider": "one"}])
async def test_both_keys_are_limited_while_a_release_changes_a_tasks_key(
    site: Site, keys: dict[str, str]
) -> None:
    service = Service()
    old = calling(site.app(), service, keys={"api": "one"})
    old.limit("api", "one", concurrency=1)
    new = calling(site.app(), service, keys=keys)
    new.limit(*next(iter(keys.items())), concurrency=2)
    await roll_out(site, "1", old)
    await admit(site.client, new, "2")
    await site.start(new, release="2")
    assert await peak_of(site, service, keys=keys) == 2
    service.peak.clear()
    jobs = await submit(site.client, 8)
    plan = await site.client.apps._plan("shop", VersionRequest(manifest_of(new, "2")))
    assert any("stored jobs have the key api one, and lose" in each for each in plan.notes)
    await site.client.apps.promote("shop", "2", timeout=0)
    await finish(jobs)
    assert service.peak["shop"] == 1


async def test_an_exception_for_one_value_applies_only_while_no_other_release_limits_it(
    site: Site,
) -> None:
    service = Service()
    plain = calling(site.app(), service, keys=BY_CUSTOMER)
    generous = calling(site.app(), service, keys=BY_CUSTOMER)
    for app in (plain, generous):
        app.limit("customer", concurrency=1)
    generous.limit("customer", "c1", concurrency=6)
    await roll_out(site, "1", plain)
    restarted = await site.start(generous, release="1")  # as with other settings
    assert await peak_of(site, service) == 1
    await site.stop(restarted)
    await admit(site.client, generous, "2")
    await site.start(generous, release="2")
    assert await peak_of(site, service) == 1
    await site.client.apps.promote("shop", "2", timeout=0)
    assert await peak_of(site, service) == 1
    await site.client.apps.retire("shop", "1")
    assert await peak_of(site, service) == 6
    await site.client.apps.promote("shop", "1", timeout=0)
    assert await peak_of(site, service) == 1


async def test_a_release_that_was_never_admitted_adds_no_limit(site: Site) -> None:
    service = Service()
    await roll_out(site, "1", calling(site.app(), service, keys={"api": "x"}))
    stray = calling(site.app(), service, keys={"api": "x"})
    stray.limit("api", concurrency=1)
    await site.start(stray, release="stray")
    assert await peak_of(site, service) == 8


@pytest.mark.parametrize(("before", "after"), [(None, 2), (1, 4), (5, 1)])
@pytest.mark.usefixtures("may_share_tasks")
async def test_an_application_without_workers_yields_to_its_successor(
    site: Site, before: int | None, after: int
) -> None:
    service = Service()
    await site.stop(await site.start(calling(site.app("a"), service, concurrency=before)))
    await site.start(calling(site.app("b"), service, concurrency=after))
    assert await peak_of(site, service) == after


async def test_a_tenants_declaration_in_another_queue_lifts_no_shared_limit(site: Site) -> None:
    service = Service()
    shared = site.app("shop", (await site.client.access.init()).key)
    key = (await shared.client.access.create("red", "admin", tenant="red")).key
    await site.start(calling(shared, service, concurrency=2), queues=["*"])
    own = calling(site.app("own", key), service, queue="own", max_retries=1)
    await site.stop(await site.start(own, queues=["own"]))
    site.client = own.client
    assert await peak_of(site, service, queue="default") == 2


async def test_the_queue_of_each_machine_counts_too(site: Site) -> None:
    service = Service()
    queues = [f"host-{n}" for n in range(4)]
    for queue in queues:
        await site.start(calling(site.app(), service, concurrency=2), queues=["default", queue])
    await finish([job for queue in queues for job in await submit(site.client, 3, queue=queue)])
    assert service.peak["shop"] == 2


async def test_the_plan_shows_changes_and_overrides(site: Site) -> None:
    def release(rate: str, **limits: Any) -> Scheduler:
        app = calling(site.app(), Service(), rate=rate, **limits)
        calling(app, Service(), task="export")
        app.limit("api", "mail", rate=rate)
        return app

    await roll_out(site, "1", release("5/s", breaker=4))
    await site.client.task_names.change("send", rate="unlimited")
    request = VersionRequest(manifest_of(release("9/s", concurrency=8, adaptive=True), "2"))
    plan = await site.client.apps._plan("shop", request)
    assert [(each.kind, each.name, each.action, each.detail) for each in plan.changes] == [
        ("limit", "of key api mail", "change", "rate 5/s -> 9/s"),
        (
            "limit",
            "of task send",
            "change",
            "rate 5/s -> 9/s (an operator's unlimited applies); breaker 4 -> none; "
            "concurrency 8 (adaptive)",
        ),
    ]
    assert any("the rate 9/s, but an operator has set unlimited" in each for each in plan.notes)


@pytest.mark.parametrize("on", ["task", "key"])
@pytest.mark.parametrize("end", ["probe", "close", "override", "deploy"])
async def test_a_declared_breaker_holds_only_its_applications_jobs(
    site: Site, on: str, end: str
) -> None:
    service, other = Service(), Service()
    limit = {"breaker": 2, "probe_seconds": 60}
    options = {"queue": "shop", "keys": BY_CUSTOMER, "max_retries": 9}
    app = calling(site.app(), service, **options, **(limit if on == "task" else {}))
    if on == "key":
        app.limit("customer", **limit)
    await site.start(app, queues=["shop"], release="1")
    await site.start(calling(site.app("crm"), other, queue="crm", keys=BY_CUSTOMER), queues=["crm"])
    service.is_down = True
    await submit(site.client, 2, queue="shop")
    await asyncio.sleep(1)
    service.is_down = False
    [job] = await submit(site.client, 1, queue="shop")
    await finish(await submit(site.client, 2, queue="crm"))
    assert (await site.client.jobs.get(job.id)).reason == "breaker_open"
    views = await (site.client.task_names if on == "task" else site.client.limits).list()
    assert any(each.breaker_opened_at for view in views for each in view.declared_limits)
    if end == "close" and on == "task":
        await site.client.task_names.close_breaker("send")
    elif end == "close":
        await site.client.limits.close_breaker("customer", "c1")
    elif end == "override" and on == "task":
        await site.client.task_names.change("send", breaker="unlimited")
    elif end == "override":
        await site.client.limits.set("customer", breaker="unlimited")
    elif end == "deploy":
        await site.start(calling(site.app(), service, **options), queues=["shop"], release="2")
        await site.stop(site.workers[0])
    await job.result(timeout=70 if end == "probe" else 10)


@pytest.mark.parametrize("on", ["task", "key"])
async def test_a_declared_limit_adapts(site: Site, on: str) -> None:
    app, service = site.app(), Service()
    limit = {"concurrency": 32, "adaptive": True}

    @app.task(keys={"api": "rates"}, max_retries=3, **(limit if on == "task" else {}))
    async def send(customer: str) -> None:
        if service.running["shop"] >= 4:
            raise ConnectionError("too many connections")
        await service.call("shop")

    if on == "key":
        app.limit("api", **limit)
    jobs = await submit(site.client, 200, keys={"api": "rates"})
    await site.start(app)
    await asyncio.sleep(20)
    views = await (site.client.task_names if on == "task" else site.client.limits).list()
    assert 1 <= views[-1].declared_limits[0].current_concurrency <= 6
    await finish(jobs)
    if on == "task":
        with pytest.raises(ValidationError, match="give a fixed `concurrency`"):
            await site.client.task_names.change("send", adaptive=False)


async def test_a_reported_cost_counts_against_the_declared_rate(site: Site) -> None:
    app, service = site.app(), Service()
    app.limit("tokens", rate="100/10s")

    @app.task(keys={"tokens": "model"}, costs={"tokens": 1})
    async def send(customer: str, ctx: Context) -> None:
        await service.call("shop", seconds=0)
        ctx.used("tokens", 100)

    await site.start(app)
    for _ in range(3):
        await finish(await submit(site.client, 1))
    assert min(b - a for a, b in pairwise(service.starts)) >= 9


async def test_the_scaling_advice_respects_the_limit(site: Site) -> None:
    app = calling(site.app(), Service(), keys=BY_CUSTOMER)
    app.limit("customer", concurrency=1)
    await site.start(app)
    await submit(site.client, 400)
    await asyncio.sleep(30)
    assert "key_limit" in str(await site.client.transport.json("GET", "/v1/scaling"))


@pytest.mark.parametrize("seed", range(4))
async def test_no_limit_is_exceeded_or_left_idle_in_a_random_mix(site: Site, seed: int) -> None:
    rng, service = random.Random(seed), Service()
    for name in ("shop", "crm"):
        app = site.app(name)
        app.limit("customer", concurrency=2)

        @app.task("send", queue=name, concurrency=5, keys=BY_CUSTOMER, timeout=2, max_retries=0)
        async def send(customer: str, ctx: Context) -> None:
            await service.call(ctx.queue, f"{ctx.queue} {customer}", seconds=rng.uniform(0, 2.3))

        for _ in range(2):
            await site.start(app, queues=[name], slots=4)
    jobs = []
    for _ in range(60):
        customers = rng.choices("abcd", k=3)
        jobs += await submit(site.client, 3, queue=rng.choice(["shop", "crm"]), customers=customers)
        if rng.random() < 0.3:
            with suppress(Conflict):  # The job has ended.
                await rng.choice(jobs).cancel()
        await asyncio.sleep(rng.uniform(0, 0.3))
    await asyncio.sleep(90)
    assert not [each for each in await site.client.queues.list() if each.ready or each.running]
    assert {service.peak[name] for name in ("shop", "crm")} == {5}
    assert max(count for label, count in service.peak.items() if " " in label) == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"concurrency": 0}, "int` >= 1"),
        ({"concurrency": True}, "got `bool`"),
        ({"concurrency": "unlimited"}, "got `str`"),
        ({"rate": 10}, "got `int`"),
        ({"rate": "10/sec"}, "is not a valid rate"),
        ({"adaptive": True}, "`adaptive` needs `concurrency`"),
        ({"burst": 3}, "`burst` needs `rate`"),
        ({"probe_seconds": 3, "rate": "1/s"}, "`probe_seconds` needs `breaker`"),
    ],
)
def test_an_invalid_limit_fails_at_its_declaration(options: dict[str, Any], message: str) -> None:
    app = Scheduler(name="shop")
    with pytest.raises(TaskDefinitionError, match=message):
        calling(app, Service(), **options)
    with pytest.raises(TaskDefinitionError, match=message):
        app.limit("api", **options)


def test_a_limit_that_lets_no_batch_become_full_is_refused() -> None:
    with pytest.raises(TaskDefinitionError, match="counts jobs, not calls"):

        @Scheduler(name="shop").task(batch=Batch(size=10), concurrency=2)
        def index(documents: list[int]) -> None: ...


def test_a_key_limit_needs_one_declaration() -> None:
    app = Scheduler(name="shop")
    app.limit("api", rate="1/s")
    app.limit("api", rate="1/s")
    with pytest.raises(TaskDefinitionError, match="the key api has two different limits"):
        app.limit("api", concurrency=1)


def test_a_limit_is_no_option_of_a_submission() -> None:
    app = calling(Scheduler(name="shop"), Service(), rate="1/s")
    with eager(app), pytest.raises(TypeError, match="rate"):
        app.tasks["send"].submit_sync(rate="2/s")


def test_the_test_kit_keeps_the_limits_and_says_so(caplog: pytest.LogCaptureFixture) -> None:
    app = Scheduler(name="shop")
    app.limit("api", rate="1/h")
    by_task = app.task("by_task", rate="1/m")(lambda: None)
    by_key = app.task("by_key", keys={"api": "mail"})(lambda: None)
    with eager(app) as jobs:
        for task in (by_task, by_task, by_key, by_key):
            task.submit_sync()
        for completed, duration in ((2, "61s"), (3, "1h"), (4, "1s")):
            assert sum(job.status == "completed" for job in jobs) == completed
            jobs.advance(duration)
    assert caplog.text.count("has a rate limit of 1/m") == 1
    assert "jobs.advance" in caplog.text


@pytest.mark.parametrize("options", [{"rate": "1/s"}, {"concurrency": 2}])
def test_a_sharded_task_cannot_have_a_limit_of_its_own(options: dict[str, Any]) -> None:
    app = Scheduler(name="shop", shard_by="customer")
    with pytest.raises(TaskDefinitionError, match="each cell would apply"), eager(app):
        calling(app, Service(), keys=BY_CUSTOMER, **options).tasks["send"].submit_sync("c1")


async def test_the_plan_notes_a_limit_key_that_no_task_has_and_the_worker_warns_of_a_typo(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    app = calling(site.app(), Service(), keys=BY_CUSTOMER)
    app.workflow("nightly").add(site.task(app, "load", "load"), keys={"database": "main"})
    for key in ("customer", "database", "custmer", "free_customer"):
        app.limit(key, concurrency=1)
    plan = await plan_deploy(app, site.client)
    typo, other = [each for each in plan.notes if "limit key" in each]
    assert "'custmer'" in typo
    assert "'free_customer'" in other
    assert plan.findings == plan.strict_findings == []
    await site.start(app)
    assert [each for each in caplog.messages if "limit key" in each] == [typo]
