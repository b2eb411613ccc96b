"""Every way to create a job of a sharded application reaches the cell in which the job lives."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from cluster.api.http.route_table import TABLE
from cluster.policy.shard_buckets import assign_buckets
from cluster.services.base.errors import ProblemError
from quorate import (
    Argument,
    BatchRefused,
    ByKey,
    Client,
    Conflict,
    Scheduler,
    Unavailable,
    Worker,
)
from quorate.clients.job_request_builder import JobRequest
from quorate.wire.shards import BUCKETS, FORWARDED_HEADER, OMITTED_CELLS_HEADER, bucket_of
from tests.cells.cell_rig import ADMIN
from tests.cells.sharded_shop import Shop, cell_of_job, running_shop

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

CELLS = ("home", "c2", "c3")


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    async with running_shop(tmp_path, *CELLS[1:]) as running:
        yield running


def test_the_bucket_of_a_value_never_changes() -> None:
    assert [*map(bucket_of, ("abc", "7", "Zoë"))] == [703, 411, 664]


def test_a_new_cell_takes_only_its_share_of_the_buckets() -> None:
    owners = ["home"] * BUCKETS
    for count in range(2, 65):
        cells = ["home", *(f"c{number}" for number in range(2, count + 1))]
        assigned = [cells[each] for each in assign_buckets(owners, cells)]
        assert {now for was, now in zip(owners, assigned, strict=True) if was != now} == {cells[-1]}
        shares = Counter(assigned).values()
        assert max(shares) - min(shares) <= 1
        owners = assigned


async def test_the_sdk_sends_each_job_straight_to_its_cell(shop: Shop) -> None:
    customers = [f"customer{number}" for number in range(30)]
    before = shop.forwarded()
    singles = [await shop.web.ship.submit(each, 1, key=f"order-1/{each}") for each in customers]
    batch = await shop.web.app.submit_many(
        [
            shop.web.ship.job(each, order, key=f"order-{order}/{each}")
            for each in customers
            for order in (2, 3)
        ]
    )
    assert [await each.result() for each in (*singles, *batch)] == [1] * 30 + [2, 3] * 30
    assert shop.forwarded() == before
    assert shop.effects("shipped") == sorted(
        (each, order, shop.cell_of(each)) for each in customers for order in (1, 2, 3)
    )
    assert {cell for *_, cell in shop.effects("shipped")} == {*CELLS}


@pytest.mark.real
async def test_blocking_calls_are_routed_too(shop: Shop) -> None:
    customers = [shop.customer_in(cell) for cell in CELLS]

    def submit() -> list[str]:
        handles = [shop.web.ship.submit_sync(each, 1) for each in customers]
        handles += shop.web.app.submit_many_sync([shop.web.ship.job(each, 2) for each in customers])
        assert [each.result() for each in handles] == [1, 1, 1, 2, 2, 2]
        return [cell_of_job(each.id) for each in handles]

    assert await asyncio.to_thread(submit) == [*CELLS, *CELLS]


async def test_any_node_forwards_a_plain_request_whatever_cell_its_key_names(shop: Shop) -> None:
    for via in CELLS:
        for key in (ADMIN, f"{ADMIN}@c2"):
            for cell in CELLS:
                body = {"name": "ship", "payload": {"customer": shop.customer_in(cell), "order": 1}}
                answer = await shop.cells.call(via, "POST", "/v1/jobs", body, key)
                assert cell_of_job(answer.json["id"]) == cell
                assert answer.headers.get(FORWARDED_HEADER) == (None if via == cell else cell)
                batch = await shop.cells.must(via, "POST", "/v1/jobs/batch", {"jobs": [body]}, key)
                assert cell_of_job(batch["ids"][0]) == cell
            body = {"name": "receipt", "payload": {"customer": "ann"}}
            await shop.cells.must(via, "POST", "/v1/jobs/batch", {"jobs": [body]}, key)
            await shop.cells.must(via, "POST", "/v1/jobs", body, key)
    await shop.settle()
    assert shop.effects("receipt") == [("ann", "home")] * 12
    assert Counter(shop.effects("shipped")) == {(shop.customer_in(c), 1, c): 12 for c in CELLS}


async def test_a_number_and_its_text_are_the_same_value(shop: Shop) -> None:
    for number in range(8):
        for value in (number, float(number), str(number)):
            body = {"name": "ship", "payload": {"customer": value, "order": 1}, "delay_seconds": 99}
            job = await shop.cells.must("home", "POST", "/v1/jobs", body)
            assert cell_of_job(job["id"]) == shop.cell_of(str(number))


async def test_a_client_without_the_code_is_routed_by_the_nodes(shop: Shop) -> None:
    customers = [shop.customer_in(cell) for cell in CELLS]
    async with Client(shop.cells.url("home"), key=ADMIN) as client:
        payloads = [{"customer": each, "order": 1} for each in customers * 5]
        handles = await asyncio.gather(*(client.submit("ship", each) for each in payloads))
        assert [cell_of_job(each.id) for each in handles] == [*CELLS] * 5
        assert [await each.result() for each in handles] == [1] * 15

    before = shop.submitted()
    jobs = [{"name": "ship", "payload": each} for each in payloads]
    answer = await shop.cells.call("home", "POST", "/v1/jobs/batch", {"jobs": jobs})
    assert answer.refusal == (409, "spans_cells")
    assert shop.submitted() == before


async def test_the_children_and_messages_of_a_job_follow_their_own_value(shop: Shop) -> None:
    web, ann, bob = shop.web, shop.customer_in("c2"), shop.customer_in("c3")
    assert await web.app.messages.request(web.account.job(bob, key=bob), 100) == 100
    await (await web.refer.submit(ann, bob)).result()
    assert await web.app.messages.request(ByKey(web.account, bob), 1) == 106
    assert await shop.admin.messages.request(ByKey("account", bob), 1) == 107
    await shop.settle()
    assert shop.effects("shipped") == [(bob, 0, "c3")]
    assert shop.effects("receipt") == [(ann, "home")]
    assert shop.effects("referral") == [(bob, "home")]


async def test_a_limit_of_the_shard_key_reaches_all_cells(shop: Shop) -> None:
    await shop.admin.limits.set("customer", rate="1/h")
    customers = [shop.customer_in(cell) for cell in CELLS]
    await shop.web.app.submit_many(
        [shop.web.ship.job(each, n) for n in (1, 2) for each in customers]
    )
    await asyncio.sleep(5)
    assert shop.effects("shipped") == sorted((each, 1, shop.cell_of(each)) for each in customers)


async def test_a_limit_of_a_sharded_task_or_its_queue_needs_a_cell(shop: Shop) -> None:
    for resource, name in (("task_names", "ship"), ("queues", "default")):
        with pytest.raises(Conflict, match="--cell all") as refusal:
            await getattr(shop.admin, resource).change(name, concurrency=2)
        assert refusal.value.code == "spans_shards"
        await getattr(shop.admin.in_cell("c2"), resource).change(name, concurrency=2)
    await shop.admin.task_names.change("receipt", concurrency=2)


async def test_jobs_of_several_cells_are_read_by_id_but_not_listed(shop: Shop) -> None:
    client = shop.web.app.client
    handles = [await shop.web.ship.submit(shop.customer_in(each), 1, delay="1h") for each in CELLS]
    ids = [each.id for each in handles]
    assert (await client.jobs.get(ids[1])).status == "pending"
    assert [each.id for each in await client.jobs.cancel_many(ids[::-1])] == ids[::-1]
    count = partial(client.transport.json, "GET", "/v1/jobs/count")
    for call in (client.jobs.list, client.dlq.purge, client.queues.list, client.undo.list, count):
        with pytest.raises(Conflict, match="in_cell"):
            await call()
            pytest.fail(f"{call} was answered")
    assert [each.id for each in (await client.in_cell("c2").jobs.list()).items] == [ids[1]]


async def test_every_list_covers_all_cells_or_names_the_others(shop: Shop) -> None:
    await shop.cells.tenant("red", "c2")

    async def omitted(path: str, key: str = ADMIN) -> str | None:
        answer = await shop.cells.call("c3", "GET", path, key=key)
        assert answer.status < 500, path
        return answer.headers.get(OMITTED_CELLS_HEADER) if answer.status == 200 else "refused"

    paths = [
        each.path
        for each in TABLE
        if each.method == "GET" and "{" not in each.path and not (each.local or each.upgrade)
    ]
    by_path = {path: await omitted(path) for path in paths if path != "/v1/forecast"}  # It forks.
    assert {path for path, cells in by_path.items() if cells is None} == {
        *("/v1/access", "/v1/keys", "/v1/sign-on", "/v1/cells", "/v1/placements", "/v1/store"),
        *("/v1/shards", "/v1/shards/placement"),
    }
    assert by_path["/v1/cluster"] == "home, c2"
    for path in ("/v1/jobs", "/v1/dlq", "/v1/undo", "/v1/dlq?queue=default", "/v1/schedules"):
        assert await omitted(path) == "c2, c3", path
        assert await omitted(path, f"{ADMIN}@home") is None, path
    assert await omitted("/v1/dlq?queue=red.default") is None


async def test_a_map_of_only_home_refuses_a_batch_that_more_cells_would_refuse(shop: Shop) -> None:
    customers = [shop.customer_in(each) for each in CELLS]
    jobs = [{"name": "ship", "payload": {"customer": each, "order": 1}} for each in customers]
    receipt = {"name": "receipt", "payload": {"customer": "ann"}}
    await shop.shard("home")
    for batch in (jobs, jobs, [jobs[0], receipt]):
        answer = await shop.cells.call("home", "POST", "/v1/jobs/batch", batch)
        assert answer.refusal == (409, "spans_cells")
    with pytest.raises(Conflict, match="Send one batch for each customer"):
        await shop.admin.submit_many([shop.web.ship.job(each, 1) for each in customers])
    assert shop.submitted()["home"] == 0

    await shop.cells.must("home", "POST", "/v1/jobs/batch", [jobs[0]] * 2)
    await shop.cells.must("home", "POST", "/v1/jobs/batch", jobs, f"{ADMIN}@home")
    await shop.web.app.submit_many([shop.web.ship.job(each, 1) for each in customers])
    await asyncio.gather(*(shop.admin.submit("ship", each["payload"]) for each in jobs))
    assert shop.submitted()["home"] == 11


async def test_a_pause_of_a_queue_with_sharded_jobs_reaches_all_cells(shop: Shop) -> None:
    await shop.cells.add("c4")  # It lacks the application.

    def paused() -> list[set[str]]:
        return [each.raft.state.tables.controls.paused_queues for each in shop.cells.nodes.values()]

    queues = shop.web.app.client.queues
    await queues.pause("default")
    await queues.pause("of-another-application")
    assert paused() == [{"default", "of-another-application"}, *[{"default"}] * 3]
    await shop.cells.must("c2", "POST", "/v1/queues/default/resume")
    assert paused() == [{"of-another-application"}, *[set()] * 3]
    with pytest.raises(Conflict, match="in_cell"):
        await queues.get("default")


async def test_the_questions_of_a_job_are_listed_by_its_id(shop: Shop) -> None:
    handle = await shop.web.checkout.submit(shop.customer_in("c2"), "ask")
    await shop.settle()
    assert len(await shop.admin.questions.list(job_id=handle.id)) == 1
    (question,) = await shop.web.app.client.questions.list(job_id=handle.id)
    await shop.web.app.client.questions.answer(question.id, True)
    assert (await handle.result())["value"] is True


@pytest.mark.parametrize("customer", ["Acme Inc ", "x" * 150])
async def test_a_value_that_is_no_valid_limit_key_can_end_a_unique_key(
    shop: Shop, customer: str
) -> None:
    messages, account = shop.web.app.messages, shop.web.account
    await messages.request(account.job(customer, key=f"account/{customer}"), 1)
    assert await messages.request(ByKey(account, f"account/{customer}"), 1) == 2


async def test_other_applications_and_tenants_notice_nothing(shop: Shop) -> None:
    other = Scheduler(shop.cells.url("home"), name="mail", key=ADMIN)

    @other.task(queue="mail", keys={"customer": Argument("customer")})
    async def greet(customer: str) -> None: ...

    far = shop.customer_in("c2")
    async with Worker(other) as worker:
        await worker.registered.wait()
        handle = await greet.submit(far, key="greeting", locks=["smtp"])
        await handle.result()
    await other.close()
    assert cell_of_job(handle.id) == "home"

    tenants_copy = shop.load(key=await shop.cells.tenant("red", "c3"))
    handle = await tenants_copy.ship.submit(far, 1, key="any key", locks=["stock"])
    assert cell_of_job(handle.id) == "c3"
    assert len((await tenants_copy.app.client.jobs.list()).items) == 1


async def test_the_values_of_a_stopped_cell_never_go_elsewhere(shop: Shop) -> None:
    nodes = [shop.cells.url("home"), shop.cells.url("c2")]
    await shop.cells.nodes["home"].stop()
    web = shop.load(nodes=nodes, retry_seconds=3)
    here, gone = shop.customer_in("c3"), shop.customer_in("home")
    assert await (await web.ship.submit(here, 1)).result() == 1
    with pytest.raises(Unavailable):
        await web.ship.submit(gone, 1)
    with pytest.raises(BatchRefused) as refusal:
        await web.app.submit_many([web.ship.job(gone, 2), web.ship.job(here, 2)])
    assert [*refusal.value.errors] == [0]
    assert cell_of_job(refusal.value.ids[1]) == "c3"
    async with Client(nodes[1], key=ADMIN) as plain:
        request = JobRequest(name="ship", keys={"customer": here})
        assert cell_of_job((await plain.submit_request(request)).id) == "c3"


async def test_a_batch_that_reaches_a_starting_leader_can_be_repeated_as_a_whole(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request can pass the router while its node is still a follower."""
    answers = iter([None])
    runtime = shop.cells.nodes["home"].parts.cells
    monkeypatch.setattr(runtime, "unready", lambda: next(answers, ProblemError("not_ready", "")))
    jobs = [{"name": "receipt"}, {"name": "ship"}]
    answer = await shop.cells.call("home", "POST", "/v1/jobs/batch", {"jobs": jobs})
    assert answer.refusal == (503, "not_ready")
