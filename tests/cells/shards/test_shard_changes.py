"""Adopting shards, adding cells, deploying and restoring name the stored work that they affect."""

import asyncio
import re
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from cluster.actors.applications import live_versions
from cluster.api.fast_connections import fast_submission
from cluster.cells import shard_routes
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.stored.shards.tables import ShardChanges
from cluster.services.applications import keeper
from cluster.services.jobs import submission as job_submission
from quorate import ByKey, Conflict, QuorateError, Worker
from quorate.cli.command_line import run
from quorate.deploys.deploying import deploy
from tests.cells.cell_rig import ADMIN, running_cells, until
from tests.cells.sharded_shop import CUSTOMER, Shop, cell_of_job, running_shop
from tests.nightly import size

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

MOVING = "Zoë"  # It leaves home when the map grows.
Quorate = Callable[[str], Awaitable[tuple[int, str]]]


@pytest.fixture
def has_workers() -> bool:
    return True


@pytest.fixture
async def shop(tmp_path: Path, has_workers: bool) -> AsyncIterator[Shop]:
    async with running_shop(
        tmp_path, "c2", "c3", is_sharded=False, has_workers=has_workers
    ) as running:
        yield running


@pytest.fixture
def quorate(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Quorate:
    monkeypatch.setenv("QUORATE_NODES", shop.cells.url("home"))
    monkeypatch.setenv("QUORATE_KEY", ADMIN)
    monkeypatch.setenv("QUORATE_JSON", "0")

    async def run_line(line: str) -> tuple[int, str]:
        monkeypatch.setenv("QUORATE_CELL", "")
        code = await asyncio.to_thread(run, shlex.split(line))
        printed = capsys.readouterr()
        return code, printed.out + printed.err

    return run_line


def maps(shop: Shop) -> set[object]:
    return {shard_map(node.raft.state) for node in shop.cells.nodes.values()}


async def test_the_command_stores_shows_and_removes_the_map(shop: Shop, quorate: Quorate) -> None:
    assert await quorate("cells shard") == (0, "There is no shard map.\n")
    for line, message in (
        ("customer", "Give the key and its cells"),
        ("customer home,c9", "No cell is called c9"),
        ("customer home,home", "each cell once"),
    ):
        code, text = await quorate(f"cells shard {line}")
        assert code and message in text
    code, text = await quorate("cells shard customer home,c2")
    assert not code and "home has 512, c2 has 512" in text and "checkout, refer, ship." in text
    assert len(maps(shop)) == 1
    assert "\n341 buckets have changed" in (await quorate("cells shard customer home,c2,c3"))[1]
    assert "\n0 buckets have changed" in (await quorate("cells shard customer c3,c2,home"))[1]
    for line, message in (
        ("cells shard region home", "there can be only one"),
        ("cells shard --remove", "cells shard customer home"),
        ("cells remove c3", "the shard map lists it"),
    ):
        code, text = await quorate(line)
        assert code and message in text
    assert not (await quorate("cells shard customer home"))[0]
    assert await quorate("cells shard --remove") == (0, "There is no shard map.\n")
    assert maps(shop) == {None}


async def test_stored_work_is_named_and_finishes_in_its_old_cell(
    shop: Shop, quorate: Quorate
) -> None:
    customers = [f"customer{number}" for number in range(9)]
    await shop.web.app.submit_many([shop.web.ship.job(each, 1, delay="15s") for each in customers])
    await (await shop.web.ship.submit(MOVING, 2, key=MOVING, key_ttl="1h")).result()
    await (await shop.web.bounce.submit("bob")).wait()
    code, text = await quorate("cells shard customer home,c2,c3 --accept bounce")
    assert code and maps(shop) == {None}
    found = re.search(r"ship has 9 unfinished jobs, 1 kept unique key. Until (.*) UTC, a rep", text)
    until_s = datetime.fromisoformat(f"{found[1]}Z").timestamp()
    assert round((until_s - shop.cells.nodes["home"].raft.state.now_ms / 1000) / 60) == 60
    assert text.rstrip().endswith("add --accept ship")

    code, text = await quorate("cells shard customer home,c2,c3 --accept bounce --accept ship")
    assert not code and "The task bounce has 1 dead letter." in text
    misplaced = sum(shop.cell_of(each) != "home" for each in customers)
    assert f"task ship has {misplaced} unfinished jobs here" in (await quorate("problems"))[1]
    await asyncio.sleep(25)
    assert {cell for *_, cell in shop.effects("shipped")} == {"home"}
    assert "unfinished jobs here" not in (await quorate("problems"))[1]


async def test_no_change_strands_a_waiting_function(shop: Shop) -> None:
    messages, account = shop.web.app.messages, shop.web.account
    await messages.request(account.job("ann", key="old-key"), 1)
    with pytest.raises(Conflict, match="cannot be accepted"):
        await shop.shard("home", accept=["account"])
    await messages.send(ByKey(account, "old-key"), 0)
    await shop.settle()
    await shop.shard(accept=["account"])
    staying, moving = shop.customer_in("home"), shop.customer_in("c3")
    await shop.shard("home", accept=["account"])
    for customer in (staying, moving):
        await messages.request(account.job(customer, key=customer), 1)

    with pytest.raises(Conflict, match=r"no longer find \(1\).*cannot be accepted"):
        await shop.shard(accept=["account"])
    assert await messages.request(ByKey(account, moving), 1) == 2
    await messages.send(ByKey(account, moving), 0)
    await shop.settle()
    assert (await shop.shard(accept=["account"])).moved_buckets == 682
    assert await messages.request(ByKey(account, staying), 1) == 2


@pytest.mark.parametrize("has_workers", [False])
@pytest.mark.parametrize(
    ("task", "options"),
    [
        ("account", {}),
        ("account", {"delay": "1h"}),
        ("bounce", {"delay": "1h", "on_conflict": "replace"}),
        ("bounce", {"on_conflict": "in_order"}),
    ],
)
async def test_no_change_moves_the_key_of_a_job_that_has_not_started(
    shop: Shop, task: str, options: dict[str, Any]
) -> None:
    handle = await getattr(shop.web, task).submit(MOVING, key=f"job/{MOVING}", **options)
    with pytest.raises(Conflict, match=rf"{task} .* no longer find \(1\).* cannot be accepted"):
        await shop.shard(accept=[task])
    assert maps(shop) == {None}
    await handle.cancel()
    await shop.shard(accept=[task])
    assert shop.cell_of(MOVING) != "home"


@pytest.mark.parametrize("has_workers", [False])
async def test_cache_keys_and_keys_that_stay_do_not_stop_a_change(shop: Shop) -> None:
    await shop.shard()
    staying = shop.customer_in("home")
    await shop.shard("home")
    await shop.web.ship.submit(staying, 1, key=staying)
    payload = {"customer": MOVING, "order": 1}
    cached = {"unique_key": MOVING, "on_conflict": "cache", "unique_ttl_seconds": 60}
    await shop.cells.must("home", "POST", "/v1/jobs", {"name": "ship", "payload": payload} | cached)
    (work,) = (await shop.shard(accept=["ship"])).stored_work
    assert (work.unfinished_jobs, work.stranded, work.kept_keys) == (2, 0, 0)


@pytest.mark.parametrize("has_map", [False, True])
async def test_keys_that_move_wait_for_the_change_in_every_kind_of_request(
    shop: Shop, has_map: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def statuses(customer: str) -> set[int]:
        job = {"name": "ship", "payload": {"customer": customer, "order": 1}, "delay_seconds": 60}
        keyed = job | {"unique_key": f"{next(numbers)}/{customer}"}
        requests = [
            *[("/v1/jobs", keyed)] * 3,  # A repeat has a cached plan.
            ("/v1/jobs/batch", [keyed]),
            ("/v1/jobs", keyed | {"on_success": {"name": "ship", "keys": {"customer": customer}}}),
            ("/v1/messages", {"job": keyed, "payload": 1}),
            ("/v1/messages", {"task": "ship", "unique_key": keyed["unique_key"], "payload": 1}),
        ]
        await shop.cells.must("home", "POST", "/v1/jobs", job)
        return {(await shop.cells.call("home", "POST", *each)).status // 100 for each in requests}

    async def submit_meanwhile(services: Any, new: Any) -> Any:
        surveys = await survey_all(services, new)
        if services.raft.state.tables[ShardChanges].current is not None:
            staying = next(each for each in map(str, count()) if new.cell_of(each) == "home")
            meanwhile.extend([await statuses(MOVING), await statuses(staying)])
        return surveys

    numbers, meanwhile, survey_all = count(), [], shard_routes._survey_all
    if has_map:
        await shop.shard("home")
    monkeypatch.setattr(shard_routes, "_survey_all", submit_meanwhile)
    await shop.shard()
    assert meanwhile == [{5}, {2}]
    assert await statuses(MOVING) == {2}


async def test_a_request_that_found_its_cell_before_the_change_is_not_stored_after_it(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    scope_unique_keys, is_changed = job_submission.scope_unique_keys, asyncio.Event()

    async def slowly(*arguments: Any) -> None:
        await is_changed.wait()
        await scope_unique_keys(*arguments)

    await shop.shard("home")
    monkeypatch.setattr(job_submission, "scope_unique_keys", slowly)
    monkeypatch.setattr(fast_submission, "uncontested_keys", lambda *_: None)
    submission = asyncio.create_task(shop.web.ship.submit(MOVING, 1, key=MOVING))
    await asyncio.sleep(0.1)
    await shop.shard()
    is_changed.set()
    assert cell_of_job((await submission).id) == shop.cell_of(MOVING) != "home"


async def test_a_rollback_does_not_hide_a_waiting_function_from_the_map(shop: Shop) -> None:
    await shop.shard()
    far, account = shop.customer_in("c2"), shop.web.account
    await shop.web.app.messages.request(account.job(far, key=far), 100)
    earlier = shop.load().app
    del earlier.tasks["account"]
    for cell in shop.cells.nodes:
        await deploy(earlier, shop.admin.in_cell(cell), release="0", let_wait=True)
    with pytest.raises(Conflict, match=r"The task account .* cannot be accepted"):
        await shop.shard("home", accept=["account"])


async def test_both_releases_can_submit_a_task_that_gains_the_key_in_home(shop: Shop) -> None:
    await shop.shard("home")
    old, new = shop.web, shop.load(shards_receipts=True)
    with pytest.raises(Conflict, match="does not declare the shard key"):
        await new.receipt.submit("ann")
    for release, app, canary in (
        ("2", new.app, True),
        ("2", new.app, False),
        ("1", old.app, False),
    ):
        await deploy(app, shop.admin, release=release, canary=canary)
        for web in (old, new):
            assert (await web.receipt.submit("ann")).id


async def test_the_plan_names_a_limit_that_a_new_sharded_task_would_escape(shop: Shop) -> None:
    await shop.shard()
    await shop.admin.queues.change("mail", concurrency=20)
    app = shop.load().app

    @app.task(keys=CUSTOMER, queue="mail")
    async def remind(customer: str) -> None: ...

    with pytest.raises(Conflict, match="shard:remind"):
        await deploy(app, shop.admin, release="2", canary=True)
    await deploy(app, shop.admin, release="2", canary=True, accept=["shard:remind"])


async def test_growing_names_the_pauses_secrets_and_alerts_that_a_cell_lacks(
    shop: Shop, quorate: Quorate
) -> None:
    await shop.admin.queues.pause("default")
    await shop.admin.secrets.set("stripe", "x" * 20, tasks=["*"])
    await shop.admin.secrets.set("smtp", "x" * 20, tasks=["receipt"])
    assert not (await quorate("alerts set lost failures 1 --task ship"))[0]
    missing = "Missing in the cells c2, c3: the pause of the queue default, the secret stripe."
    with pytest.raises(Conflict, match=missing):
        await shop.shard()

    await quorate("queues pause default")
    for cell in ("c2", "c3"):
        await shop.admin.in_cell(cell).secrets.set("stripe", "x" * 20, tasks=["*"])
    (warning,) = (await shop.shard()).warnings
    assert warning.startswith("Missing in the cells c2, c3: the alert lost.")


async def test_a_command_for_one_queue_names_the_cells_that_it_leaves_out(
    shop: Shop, quorate: Quorate
) -> None:
    await shop.cells.tenant("red", "c2")
    notice = "covers only the cell home, and not c2, c3"
    commands = (
        "jobs cancel --queue default",
        "dlq list --queue default",
        "queues show default",
    )
    assert notice not in (await quorate(commands[1]))[1]
    await shop.shard()
    for command in commands:
        assert notice in (await quorate(command))[1], command
    assert "covers only" not in (await quorate("dlq list --queue red.default"))[1]


async def test_a_function_from_before_the_map_still_gets_its_event(shop: Shop) -> None:
    await shop.admin.task_names.pause("checkout")
    handle = await shop.web.checkout.submit("ann", "event")
    change = await shop.shard(accept=["checkout"])
    assert [(each.task, each.unfinished_jobs) for each in change.stored_work] == [("checkout", 1)]
    await shop.admin.task_names.resume("checkout")
    await asyncio.sleep(1)
    await shop.web.app.client.events.send("paid", {})
    assert await handle.result() is True


async def test_forbidden_limits_and_definitions_stop_the_change(shop: Shop) -> None:
    await shop.admin.limits.set("customer", concurrency=1)
    await shop.admin.task_names.change("ship", concurrency=5)
    body = {"id": "nightly", "name": "ship", "schedule": "0 0 * * *"}
    await shop.cells.must("home", "POST", "/v1/schedules", body)
    with pytest.raises(Conflict) as refusal:
        await shop.shard()
    for reason in (
        "the schedule nightly",
        "limits of the key customer in the cells c2, c3",
        "The task ship has a rate",
    ):
        assert reason in str(refusal.value)

    await shop.admin.schedules.delete("nightly")
    await shop.admin.task_names.change("ship", concurrency=None)
    for cell in ("c2", "c3"):
        await shop.admin.in_cell(cell).limits.set("customer", concurrency=1)
    await shop.shard()


async def test_a_cell_without_the_release_or_without_an_answer_stops_the_change(shop: Shop) -> None:
    await shop.cells.add("c4")
    with pytest.raises(Conflict, match="sharded tasks of the cell c4 differ"):
        await shop.shard()
    await shop.cells.nodes["c4"].stop()
    with pytest.raises(Conflict, match="the cell c4 was not checked"):
        await shop.shard("home", "c2")
    assert maps(shop) == {None}


async def test_a_running_client_follows_a_new_cell_after_one_forwarded_job(shop: Shop) -> None:
    await shop.shard("home", "c2")
    await (await shop.web.ship.submit("ann", 1)).result()
    await shop.shard()
    before, customer = shop.forwarded(), shop.customer_in("c3")
    handles = [await shop.web.ship.submit(customer, order) for order in range(10)]
    assert {cell_of_job(each.id) for each in handles} == {"c3"}
    assert shop.forwarded() == before + 1


async def test_a_task_gains_or_loses_the_key_only_while_the_map_lists_home(shop: Shop) -> None:
    await shop.shard()
    far = shop.customer_in("c2")
    with pytest.raises(Conflict, match="receipt would become sharded"):
        await shop.deploy("2", shards_receipts=True)
    await shop.shard("home")
    await shop.deploy("2", shards_receipts=True)
    with pytest.raises(Conflict, match="release 1 of shop"):
        await shop.shard()
    for worker in shop.workers:
        worker.stop()
    await asyncio.sleep(5)
    await shop.shard()
    body = {"name": "receipt", "payload": {"customer": far}}
    assert cell_of_job((await shop.cells.must("home", "POST", "/v1/jobs", body))["id"]) == "c2"
    with pytest.raises(Conflict, match="receipt would no longer be sharded"):
        await shop.deploy("1")
    with pytest.raises(Conflict, match="would no longer be sharded"):
        await shop.deploy("3", shard_by=None, shards_receipts=True)


@pytest.mark.parametrize("was_sharded", [False, True])
@pytest.mark.parametrize("order", ["one pool", "accounts first", "accounts last"])
async def test_workers_alone_cannot_change_the_sharding_of_a_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, order: str, was_sharded: bool
) -> None:
    minute_s = size(3, 60)
    monkeypatch.setattr(live_versions, "POOL_RESTART_MS", minute_s * 1000)
    monkeypatch.setattr(live_versions, "STARTING_MS", minute_s * 1000 // 6)
    monkeypatch.setattr(keeper, "SLOW_ROUND_MS", minute_s * 1000 // 6)

    async def start_pool(pool: str, release: str, is_sharded: bool) -> list[Worker]:
        workers = []
        for cell in cells.nodes:
            app = shop.load(key=f"{ADMIN}@{cell}", shards_accounts=is_sharded).app
            for task in {"accounts": ["ship"], "orders": ["account"]}.get(pool, ()):
                del app.tasks[task]
            workers.append(await stack.enter_async_context(Worker(app, release=release)))
            await workers[-1].registered.wait()
        return workers

    pools = ["all"] if order == "one pool" else ["accounts", "orders"]
    async with running_cells(tmp_path, "c2", has_tls=False) as cells, AsyncExitStack() as stack:
        shop = Shop(cells, stack)
        old = {pool: await start_pool(pool, "1", was_sharded) for pool in pools}
        await asyncio.sleep(minute_s)
        await shop.shard()
        for pool in reversed(pools) if order == "accounts last" else pools:
            await start_pool(pool, "2", not was_sharded)
            for worker in old[pool]:
                worker.stop()
            await asyncio.sleep(2 * minute_s)
        body = {"name": "account", "payload": {"customer": shop.customer_in("c2")}}
        job = await cells.must("home", "POST", "/v1/jobs", body)
        assert cell_of_job(job["id"]) == ("c2" if was_sharded else "home")


async def test_a_removed_task_cannot_return_with_another_sharding(shop: Shop) -> None:
    await shop.shard()
    without = shop.load().app
    del without.tasks["receipt"]
    await deploy(without, shop.admin, release="2", accept=["callers:receipt"])
    with pytest.raises(Conflict, match="receipt would become sharded"):
        await deploy(shop.load(shards_receipts=True).app, shop.admin, release="3", canary=True)
    await deploy(shop.web.app, shop.admin, release="1")


async def test_the_jobs_of_a_withdrawn_canary_keep_their_task_sharded(shop: Shop) -> None:
    def with_cart(**options: Any) -> Any:
        app = shop.load().app

        @app.task(name="cart", **options)
        async def cart(customer: str) -> None: ...

        return app

    await shop.shard()
    canary, holder = with_cart(keys=CUSTOMER), shop.admin.in_cell("c2")
    await deploy(canary, holder, release="2", canary=True)
    await canary.tasks["cart"].submit(shop.customer_in("c2"), delay="1h")
    await holder.apps.retire("shop", "2")
    with pytest.raises(Conflict, match="cart would no longer be sharded"):
        await deploy(with_cart(), holder, release="3", canary=True)


async def test_the_map_does_not_grow_under_a_canary_that_shards_another_task(shop: Shop) -> None:
    await shop.shard("home")
    await deploy(shop.load(shards_receipts=True).app, shop.admin, release="2", canary=True)
    with pytest.raises(Conflict, match="release 2 of shop: The task receipt would become sharded"):
        await shop.shard()
    await shop.admin.apps.retire("shop", "2")
    await shop.shard()


async def test_a_worker_without_shard_by_may_run_only_in_home(shop: Shop) -> None:
    await shop.shard()
    await shop.start_worker("home", "0", shard_by=None)
    worker = Worker(shop.load(key=f"{ADMIN}@c2", shard_by=None).app, release="0")
    with pytest.raises(QuorateError, match="lacks shard_by"):
        await asyncio.wait_for(worker.run(), 60)


async def test_a_promotion_outside_home_waits_only_for_the_sharded_tasks(shop: Shop) -> None:
    await shop.shard()
    app = shop.load(key=f"{ADMIN}@c2").app
    del app.tasks["audit"]
    async with Worker(app, release="2") as worker:
        await worker.registered.wait()
        view = await shop.admin.in_cell("c2").apps.promote("shop", "2")
    assert view.release == "2"


@pytest.mark.real
@pytest.mark.parametrize("cell", ["home", "c2"])
async def test_a_cell_that_is_restored_from_before_the_map_gets_it_back(
    shop: Shop, cell: str
) -> None:
    backup = await shop.cells.backup(cell)
    await shop.shard()
    (stored,) = maps(shop)
    await shop.cells.restore(cell, backup)
    await until(lambda: maps(shop) == {stored})
    for each in shop.cells.nodes:
        handle = await shop.admin.submit("ship", {"customer": shop.customer_in(each), "order": 1})
        assert cell_of_job(handle.id) == each


async def test_a_cell_is_not_removed_before_its_work_has_ended(
    shop: Shop, quorate: Quorate
) -> None:
    await shop.shard()
    customer = shop.customer_in("c3")
    await shop.web.ship.submit(customer, 1, delay="10s")
    asking = await shop.web.checkout.submit(customer, "ask")
    await (await shop.web.bounce.submit(customer)).wait()
    await shop.shard("home", accept=["ship", "checkout", "bounce"])
    for _ in range(2):  # The second time, there is no map any more.
        code, text = await quorate("cells remove c3")
        assert code and "unfinished jobs (2) or dead letters (1)" in text and "--force" in text
        await shop.admin.cells.remove_shard_map()
    await asking.cancel()
    await asyncio.sleep(12)
    assert "unfinished jobs (0) or dead letters (1)" in (await quorate("cells remove c3"))[1]
    assert shop.effects("shipped") == [(customer, 1, "c3")]
    assert not (await quorate("cells remove c3 --force"))[0]
    assert not (await quorate("cells remove c2"))[0]
    assert [each.name for each in await shop.admin.cells.list()] == ["home"]


async def test_removing_a_lost_cell_needs_force_only_once_there_was_a_map(
    shop: Shop, quorate: Quorate
) -> None:
    await shop.admin.in_cell("c2").submit("plain", {})
    assert not (await quorate("cells remove c2"))[0]
    await shop.shard("home")
    await shop.cells.nodes["c3"].stop()
    code, text = await quorate("cells remove c3")
    assert code and "does not answer" in text and "--force" in text
    assert not (await quorate("cells remove c3 --force"))[0]


async def test_a_cell_that_lacks_the_pause_of_a_task_is_told_so(
    shop: Shop, quorate: Quorate
) -> None:
    """A cell that was restored from an older backup lacks the later pauses."""
    await shop.shard()
    await shop.admin.in_cell("home").task_names.pause("ship")
    code, text = await quorate(f"cells add c2 {shop.cells.url('c2')}")
    assert not code and "Missing in the cell c2: the pause of the task ship." in text


async def test_a_sharded_client_warns_that_a_secret_changes_only_in_home(
    shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.clients.one_time_warnings._warned", set())
    await shop.shard()
    client = shop.load(key=ADMIN).app.client
    await client.in_cell("home").secrets.set("token", "a long secret value", tasks=["*"])
    assert "covers only" not in caplog.text
    await client.secrets.set("token", "another long secret value", tasks=["*"])
    assert "PUT /v1/secrets/token covers only the cell home, and not c2, c3" in caplog.text


# A worker of the lost cell would reconnect at any moment, and deploy its release to the new one.
@pytest.mark.parametrize("has_workers", [False])
async def test_an_empty_cluster_replaces_a_cell_at_its_address_and_is_told_what_it_lacks(
    shop: Shop, quorate: Quorate
) -> None:
    await shop.shard()
    pause = f"limits pause customer {shop.customer_in('c2')}"
    assert not (await quorate(pause))[0]
    for cell in shop.cells.nodes:
        await shop.admin.in_cell(cell).secrets.set("token", "a long secret value", tasks=["*"])
    lost, url = shop.cells.nodes["c2"], shop.cells.url("c2")
    await lost.stop()
    await shop.cells.cluster("elsewhere")
    for line in (f"cells add c2 {shop.cells.url('elsewhere')}", "cells shard customer home"):
        code, text = await quorate(line)
        assert code and f"at one of its addresses ({url})" in text
    await shop.cells.nodes.pop("elsewhere").stop()

    await shop.cells.cluster("c2", http=lost.settings.http, data=shop.cells.folder / "empty")
    code, text = await quorate(f"cells add c2 {url}")
    assert not code and "The cell c2 is unconfirmed." in text
    assert "is paused in home; the secret token exists in home." in text
    assert not (await quorate(pause))[0]
    await shop.admin.in_cell("c2").secrets.set("token", "a long secret value", tasks=["*"])
    code, text = await quorate(f"cells add c2 {url}")
    assert not code and "The cell c2 is ready." in text and "Deploy the application" in text
    await shop.deploy()
    code, text = await quorate(f"cells add c2 {url}")
    assert not code and "differ" not in text and "Missing" not in text
