"""A submission never gets the result or the code of another workflow or application."""

import asyncio
from typing import Any

import pytest
from msgspec.json import encode

from cluster.services.applications import deploying
from quorate import ByKey, Scheduler
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.errors import Conflict, QuorateError, WorkerRefused
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

NAMES = ("shop", "billing")


def with_confirm(site: Site, name: str, key: str | None = None, **options: Any) -> Scheduler:
    """Returns an application whose task `confirm` returns the application's name."""
    app = site.app(name, key)

    @app.task(**options)
    async def confirm(order: int) -> str:
        site.ran.append(name)
        return name

    return app


async def in_own_queues(site: Site, **options: Any) -> list[Any]:
    """Starts both applications, and returns their tasks."""
    apps = [with_confirm(site, name, queue=name, **options) for name in NAMES]
    for app in apps:
        await site.start(app)
    return [app.tasks["confirm"] for app in apps]


# -- one task name in separate queues ------------------------------------------------------------


@pytest.mark.parametrize("policy", ["return", "reject", "replace", "cache"])
async def test_each_application_has_its_own_keys(site: Site, policy: str) -> None:
    tasks = await in_own_queues(site)
    ids = []
    for name, task in zip(NAMES, tasks, strict=True):
        job = await task.submit(7, key="order-7", on_conflict=policy)
        assert await job.result() == name
        ids.append(job.id)
    repeat = "cache" if policy == "cache" else "return"
    assert [(await task.submit(7, key="order-7", on_conflict=repeat)).id for task in tasks] == ids


async def test_a_debounced_job_of_another_application_is_left_alone(site: Site) -> None:
    tasks = await in_own_queues(site)
    jobs = [await task.submit(7, key="order-7", on_conflict="after", delay="1s") for task in tasks]
    assert [await job.result() for job in jobs] == [*NAMES]


async def test_the_first_canary_of_an_application_has_its_own_keys(site: Site) -> None:
    shop, billing = (with_confirm(site, name, queue=name) for name in NAMES)
    await site.start(shop)
    await deploy(billing, site.client, release="1", canary=True)
    await site.start(billing, release="1")
    jobs = [await app.tasks["confirm"].submit(7, key="order-7") for app in (shop, billing)]
    assert [await job.result() for job in jobs] == [*NAMES]


async def test_concurrent_submissions_of_two_applications_both_run(site: Site) -> None:
    tasks = await in_own_queues(site)
    for order in range(5):
        jobs = await asyncio.gather(*(task.submit(order, key=f"{order}") for task in tasks * 2))
        assert [await job.result() for job in jobs] == [*NAMES, *NAMES]
    assert len(site.ran) == 10


async def test_one_batch_has_the_same_key_for_two_applications(site: Site) -> None:
    await in_own_queues(site)
    jobs = [{"name": "confirm", "payload": 7, "queue": name, "unique_key": "7"} for name in NAMES]
    await site.client.transport.request("POST", "/v1/jobs/batch", encode({"jobs": jobs}))
    await asyncio.sleep(1)
    assert sorted(site.ran) == sorted(NAMES)


async def test_a_key_still_covers_all_queues_of_one_application(site: Site) -> None:
    shop = with_confirm(site, "shop", queue="shop")
    await site.start(shop, queues=["shop", "urgent"])
    confirm = shop.tasks["confirm"]
    job = await confirm.submit(7, key="order-7")
    await site.start(with_confirm(site, "billing", queue="billing"))
    assert (await confirm.submit(7, key="order-7", queue="urgent")).id == job.id


async def test_a_message_by_key_does_not_guess_the_application(site: Site) -> None:
    tasks = await in_own_queues(site)
    first, _ = [await task.submit(7, key="order-7", delay="1h") for task in tasks]
    with pytest.raises(QuorateError, match="Name the queue"):
        await site.client.messages.send(ByKey("confirm", "order-7"), 1)
    await site.client.messages.send(ByKey("confirm", "order-7", "billing"), 1)
    await first.cancel()
    await site.client.messages.send(ByKey("confirm", "order-7"), 2)


async def test_a_workflow_does_not_get_the_run_of_another_application(site: Site) -> None:
    flows = []
    for name in NAMES:
        app = with_confirm(site, name, queue=name)
        flows.append(app.workflow("sales"))
        flows[-1].add(app.tasks["confirm"])
        await site.start(app)
    await flows[0].submit(7, key="order-7")
    with pytest.raises(Conflict, match="another application"):
        await flows[1].submit(7, key="order-7")


# -- one task name in one queue ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "served"),
    [
        ("default", "default", None),
        ("default", "default", ["billing"]),
        ("default", "billing", None),
        ("shop", "default", None),
        ("shop", "billing", ["*"]),
    ],
)
async def test_the_worker_of_the_second_application_is_refused(
    site: Site, first: str, second: str, served: list[str] | None
) -> None:
    shop = with_confirm(site, "shop", queue=first)
    await site.stop(await site.start(shop))
    with pytest.raises(WorkerRefused, match=r"shop also has confirm .* Rename"):
        await site.start(with_confirm(site, "billing", queue=second), queues=served)
    assert [each.name for each in await site.client.apps.list()] == ["shop"]
    await site.start(shop)


async def test_a_known_version_may_not_add_the_queue_of_another_application(site: Site) -> None:
    await site.start(with_confirm(site, "shop"), queues=["default"])
    billing = with_confirm(site, "billing", queue="billing")
    await site.start(billing, queues=["billing"])
    with pytest.raises(WorkerRefused, match="--queues"):
        await site.start(billing)


async def test_a_deleted_application_frees_its_task_names(site: Site) -> None:
    await site.stop(await site.start(with_confirm(site, "shop")))
    await site.client.apps.delete("shop")
    await site.start(with_confirm(site, "billing"))


async def test_a_task_can_move_to_another_application(site: Site) -> None:
    await site.stop(await site.start(with_confirm(site, "shop")))
    await site.start(site.with_tasks("other"))
    await site.start(with_confirm(site, "billing"))


async def test_tenants_share_no_task(site: Site) -> None:
    admin = site.app("caller", (await site.client.access.init()).key).client
    for name in NAMES:
        key = await admin.access.create(name, "worker", tenant=name)
        await site.start(with_confirm(site, name, key.key))


async def test_a_deploy_and_a_promotion_stop_unless_sharing_is_accepted(site: Site) -> None:
    await site.start(with_confirm(site, "shop"))
    billing = with_confirm(site, "billing")
    plan = await plan_deploy(billing, site.client, release="1")
    assert [each.id for each in plan.findings if each.stops_deploy] == ["shared:shop"]
    with pytest.raises(Conflict, match="shared:shop"):
        await deploy(billing, site.client, release="1", canary=True)
    await deploy(billing, site.client, release="1", canary=True, accept=["shared:shop"])
    await site.start(billing, release="1")
    with pytest.raises(Conflict, match="--accept shared:shop"):
        await site.client.apps.promote("billing", "1")
    await site.client.apps.promote("billing", "1", accept=["shared:shop"])
    await site.start(with_confirm(site, "shop"))


async def test_applications_that_shared_a_task_before_the_upgrade_restart_with_a_warning(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(deploying, "require_no_new_sharing", lambda *arguments: None)
        for name in NAMES:
            await site.stop(await site.start(with_confirm(site, name)))
    for name, other in (NAMES, NAMES[::-1]):
        caplog.clear()
        await site.start(with_confirm(site, name), release="next")
        assert f"{other} also has confirm" in caplog.text
    await site.start(with_confirm(site, "billing", queue="billing"), queues=["billing"])


async def test_applications_that_share_a_task_still_start_when_they_share_another(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(deploying, "require_no_new_sharing", lambda *arguments: None)
        for name in NAMES:
            await site.stop(await site.start(with_confirm(site, name)))
    for name in NAMES:
        app = with_confirm(site, name)
        site.task(app, "notify", name)
        await site.start(app)
    assert "shop also has confirm, notify" in caplog.text
    with pytest.raises(WorkerRefused, match="also has confirm"):
        await site.start(with_confirm(site, "third"))
