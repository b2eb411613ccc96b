"""A job that cannot be submitted holds up only its own queue and key, and keys keep their order."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from random import Random
from typing import Any

import pytest
from consensus_helpers import until

from quorate import Client, Scheduler, Unavailable
from quorate.clients.transport import Transport
from quorate.contrib.outbox import relay, relay_connection
from quorate.contrib.outbox import row_claims as claims
from quorate.contrib.outbox.database_drivers import database_at
from quorate.contrib.outbox.row_claims import Outcome, RowClaimer
from quorate.errors import error_from_problem
from quorate.outbox import Relay

pytestmark = pytest.mark.counts_work


IN_ORDER = {"key": "page", "on_conflict": "in_strict_order"}
on_servers = pytest.mark.parametrize("address", ["postgresql", "mariadb"], indirect=True)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claims, "PAUSE_MAX_SECONDS", 0.05)
    monkeypatch.setattr(claims, "REVIEW_EVERY_SECONDS", 0.02)


@asynccontextmanager
async def relays(shop: Any, count: int = 1, rows_max: int = 0) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for _ in range(count):
            each = Relay(shop.address, shop.app)
            each.rows_max = rows_max or each.rows_max
            await stack.enter_async_context(each)
        yield


@asynccontextmanager
async def emptying(shop: Any, queue: str) -> AsyncIterator[None]:
    """Makes room in a queue again and again, as a worker would."""

    async def cancel() -> None:
        while True:
            for job in (await shop.app.client.jobs.list(queue=queue, status="pending")).items:
                await shop.app.client.jobs.cancel(job.id)
            await asyncio.sleep(0.005)

    task = asyncio.create_task(cancel())
    try:
        yield
    finally:
        task.cancel()


async def limit(shop: Any, queue: str, jobs: int) -> None:
    await shop.app.client.queues.change(queue, jobs_max=jobs)


def reasons(shop: Any) -> list[tuple[str, str]]:
    with closing(RowClaimer(database_at(shop.address))) as table:
        return [(status, reason or "") for *_, status, reason in table.listing(1_000)]


def numbers_of(claim: Any) -> list[int]:
    return [json.loads(row.job)["payload"] for row in claim.rows] if claim else []


@pytest.mark.real
async def test_a_full_queue_takes_what_fits_and_holds_up_no_other_queue(any_shop: Any) -> None:
    shop = any_shop
    await limit(shop, "mail", 10)
    async with relays(shop):
        shop.write(range(100, 164))  # so that batches have grown
        await shop.emptied()
        shop.write(range(25), queue="mail")
        shop.write(range(200, 205))
        await shop.emptied(15)
        assert await shop.submitted() == [*range(10), *range(100, 164), *range(200, 205)]
        await until(lambda: any("maximum of 10" in reason for _, reason in reasons(shop)))
    async with relays(shop), emptying(shop, "mail"):  # a new relay finds the waiting rows
        await shop.emptied()
    assert [number for number in await shop.arrived() if number < 100] == [*range(25)]


@pytest.mark.real
async def test_a_backlog_larger_than_any_batch_holds_up_no_other_queue(any_shop: Any) -> None:
    shop = any_shop
    await limit(shop, "mail", 1)
    shop.send.submit_many_sync(range(2_500), outbox=shop.database, queue="mail")
    shop.write(range(-1, 0))
    async with relays(shop, 2):
        await shop.emptied(2_499)
    assert len(submitted := await shop.submitted()) == 2 and submitted[0] == -1


@pytest.mark.real
async def test_a_key_waits_for_its_job_in_a_full_queue(any_shop: Any) -> None:
    shop = any_shop
    await limit(shop, "mail", 1)
    filler = await shop.send.submit(-1, queue="mail")
    shop.write(range(1), queue="mail", **IN_ORDER)
    shop.write(range(1, 4), **IN_ORDER)
    shop.write(range(10, 12), key="other", on_conflict="in_order")
    async with relays(shop, 2):
        await shop.emptied(4)
        assert await shop.arrived() == [-1, 10, 11]
        await until(lambda: reasons(shop).count(("waiting", claims.BEHIND_KEY)) == 3)
        await filler.cancel()
        await shop.emptied()
    assert await shop.arrived() == [-1, 10, 11, 0, 1, 2, 3]


async def test_a_relay_knows_the_keys_in_lanes_that_it_has_not_seen(any_shop: Any) -> None:
    shop = any_shop
    one, other = RowClaimer(database_at(shop.address)), RowClaimer(database_at(shop.address))
    with closing(one), closing(other):
        other._review_at = float("inf")
        shop.write(range(1), queue="mail", **IN_ORDER)
        claim = one.turn(None, "a.1", 10)
        assert claim is not None
        one.record_outcome(Outcome(claim, no_room="full"))
        shop.write(range(1, 2), **IN_ORDER)
        shop.write(range(2, 3))
        assert numbers_of(other.turn(None, "b.1", 10)) == [2]


@pytest.mark.real
@pytest.mark.parametrize("cure", ["retry", "delete"])
async def test_a_refused_job_holds_up_its_key_and_no_other(any_shop: Any, cure: str) -> None:
    shop = any_shop
    shop.write(range(4), **IN_ORDER)
    shop.write(range(10, 12))
    shop.app.submit_sync("other_task", 12, outbox=shop.database, **IN_ORDER)
    shop.run("""UPDATE quorate_outbox SET job = replace(job, '"payload"', '"load"') WHERE id = 2""")
    async with relays(shop, 2):
        await shop.emptied(3)
        assert await shop.submitted() == [0, 10, 11, 12]
        await until(
            lambda: [status for status, _ in reasons(shop)] == ["refused", *["waiting"] * 2]
        )
        if cure == "delete":
            shop.run("DELETE FROM quorate_outbox WHERE id = 2")
        else:
            shop.run("""UPDATE quorate_outbox SET job = replace(job, '"load"', '"payload"')""")
            with closing(RowClaimer(database_at(shop.address))) as table:
                assert table.retry([]) == 1
        await shop.emptied()
    assert (await shop.arrived())[4:] == ([2, 3] if cure == "delete" else [1, 2, 3])


@pytest.mark.real
async def test_a_claimed_batch_holds_up_its_keys_until_it_is_taken_over(any_shop: Any) -> None:
    shop = any_shop
    shop.write(range(1), **IN_ORDER)
    with closing(RowClaimer(database_at(shop.address))) as dead:
        assert numbers_of(dead.turn(None, "dead.1", 10)) == [0]
    shop.write(range(1, 12), **IN_ORDER)
    shop.write(range(20, 22))
    async with relays(shop):
        await shop.emptied(12)
    assert await shop.arrived() == [20, 21]
    shop.run(f"UPDATE quorate_outbox SET claimed_at = '{claims.LONG_AGO}' WHERE batch = 'dead.1'")
    async with relays(shop):
        await shop.emptied()
    assert await shop.arrived() == [20, 21, *range(12)]


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_a_relay_that_stops_passes_its_batch_on_at_once(
    served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "LAST_SECONDS", 0.01)
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 3_600)
    served.write(range(3), **IN_ORDER)
    async with Relay(served.address, nodes="http://127.0.0.1:1"):
        await until(lambda: served.ask("batch")[0] != ("",))
    async with relays(served):
        await served.emptied()
    assert await served.arrived() == [0, 1, 2]


@pytest.mark.real
async def test_keys_keep_their_order_among_relays_that_are_slow_and_lose_answers(
    any_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, rng, request = any_shop, Random(46), Transport.request

    async def unreliably(transport: Transport, *asked: Any, **more: Any) -> Any:
        if "X-Quorate-Key-Number" not in (more.get("headers") or {}):
            return await request(transport, *asked, **more)
        await asyncio.sleep(rng.choice((0, 0, 0.02)))
        if rng.random() < 0.1:
            raise error_from_problem(429, {"code": "queue_full"})
        answer = await request(transport, *asked, **more)
        if rng.random() < 0.1:
            raise Unavailable("the connection broke")
        return answer

    monkeypatch.setattr(Transport, "request", unreliably)
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 0.01)  # relays take over each other's batches
    monkeypatch.setattr(relay, "POLL_SECONDS", 0.03)
    monkeypatch.setattr(relay, "TROUBLE_PAUSE_MIN_SECONDS", 0.01)
    monkeypatch.setattr(claims, "LANES_BY_INDEX", 1)
    async with relays(shop, 3, rows_max=7):
        for number in range(150):
            shop.write(
                range(number, number + 1),
                key=f"key-{number % 5}",
                on_conflict="in_order",
                queue=rng.choice(("default", "default", "mail", "bulk")),
                priority=rng.randint(1, 10),
            )
            await asyncio.sleep(0.001)
        await shop.emptied()
    arrived = await shop.arrived()
    for key in range(5):
        assert [number for number in arrived if number % 5 == key] == [*range(key, 150, 5)]


@on_servers
@pytest.mark.real
async def test_a_long_transaction_holds_up_nothing_and_keeps_its_place(any_shop: Any) -> None:
    shop = any_shop
    with closing(shop.connect()) as slow, closing(RowClaimer(database_at(shop.address))) as table:
        shop.send.submit_sync(-2, outbox=slow, **IN_ORDER)
        shop.send.submit_many_sync(range(1_500), outbox=shop.database)
        shop.database.commit()
        for number in (1, 2):
            claim = table.turn(None, f"a.{number}", 1_000)
            assert claim is not None
            table.record_outcome(Outcome(claim))
        slow.commit()
        shop.write(range(-1, 0), **IN_ORDER)
        table._full_scan_at = float("inf")  # the relay looks only at recent ids
        assert numbers_of(table.turn(None, "a.3", 1_000)) == [-2, -1]


@on_servers
@pytest.mark.real
async def test_rows_that_a_frozen_relay_has_locked_hold_up_only_their_keys(any_shop: Any) -> None:
    shop = any_shop
    shop.write(range(3), **IN_ORDER)
    shop.write(range(10, 12))
    with closing(shop.connect()) as frozen:
        frozen.cursor().execute("SELECT id FROM quorate_outbox WHERE id = 1 FOR UPDATE")
        async with relays(shop):
            await shop.emptied(3)
            frozen.rollback()
            await shop.emptied()
    assert await shop.arrived() == [10, 11, 0, 1, 2]


@pytest.mark.real
@pytest.mark.parametrize(
    ("status", "code", "detail", "state"),
    [
        (403, "forbidden", "this key is not for queue 'mail', but for default", "waiting"),
        (403, "forbidden", "this key may not run commands", "refused"),
        (429, "quota_exceeded", "quota jobs of red is 3", "waiting"),
        (503, "memory_full", "queue 'mail' has a large part of them", "waiting"),
        (500, "internal", "a fault of the node", "waiting"),
    ],
)
async def test_whatever_the_cluster_answers_to_one_job_the_others_pass(
    served: Any, monkeypatch: pytest.MonkeyPatch, status: int, code: str, detail: str, state: str
) -> None:
    request = Transport.request

    async def refusing(transport: Transport, *asked: Any, **more: Any) -> Any:
        if b'"mail"' in ((asked[2] if len(asked) > 2 else None) or b""):
            raise error_from_problem(status, {"code": code, "detail": detail})
        return await request(transport, *asked, **more)

    monkeypatch.setattr(Transport, "request", refusing)
    served.write(range(4))
    served.write(range(-1, 0), queue="mail")
    served.write(range(4, 8))
    async with relays(served):
        await served.emptied(1)
        await until(
            lambda: [(s, detail in reason) for s, reason in reasons(served)] == [(state, True)]
        )
    assert await served.submitted() == [*range(8)]


@pytest.mark.real
async def test_a_reason_that_the_database_cannot_store_holds_up_nothing(any_shop: Any) -> None:
    shop = any_shop
    with closing(shop.database.cursor()) as cursor:
        mark = database_at(shop.address).dialect.mark
        for job in ({"name": "t", "\0 é%": 1}, {"name": "t", "x" * 70_000: 1}):
            statement = f"INSERT INTO quorate_outbox (job, size) VALUES ({mark}, 1)"
            cursor.execute(statement, (json.dumps(job),))
    shop.write(range(2))
    async with relays(shop):
        await shop.emptied(2)
    assert [status for status, _ in reasons(shop)] == ["refused"] * 2


@pytest.mark.real
async def test_rows_with_values_of_any_type_hold_up_nothing(served: Any) -> None:
    deep = '{"name":"t","unique_key":' + "[" * 50_000 + "]" * 50_000 + "}"
    for job in ("x'ff00'", "CAST(x'22ff22' AS text)", "7", f"'{deep}'"):
        served.run(f"INSERT INTO quorate_outbox (job, size, written_at) VALUES ({job}, 'x', 'y')")
    served.write(range(2))
    async with relays(served):
        await served.emptied(4)
    assert [status for status, _ in reasons(served)] == ["refused"] * 4
    assert await served.submitted() == [0, 1]


async def keys_of_a_tenant(shop: Any, *queues: list[str], **quotas: int) -> list[str]:
    """Turns access control on. The shop gets the tenant's admin key, and each list of queues gets a
    key of its own."""
    ask = shop.app.client.transport.json
    first = await ask("POST", "/v1/access/init", {})
    async with Client(shop.app.nodes, key=first["key"]) as admin:
        ask = admin.transport.json
        own = await ask("POST", "/v1/keys", {"name": "k", "role": "admin", "tenant": "red"})
        if quotas:
            await ask("PUT", "/v1/tenants/red", quotas)
        fields = {"name": "k", "role": "submitter", "tenant": "red"}
        made = [await ask("POST", "/v1/keys", {**fields, "queues": each}) for each in queues]
    await shop.app.close()
    shop.app = Scheduler(shop.app.nodes, name="shop", key=own["key"])
    return [each["key"] for each in made]


@pytest.mark.real
async def test_a_backlog_larger_than_the_quota_of_a_tenant_is_submitted(served: Any) -> None:
    served.write(range(25))
    await keys_of_a_tenant(served, jobs=4)
    async with relays(served):
        await served.emptied(21)
        async with emptying(served, "default"):
            await served.emptied()
    assert await served.arrived() == [*range(25)]


@pytest.mark.real
async def test_relays_with_keys_for_different_queues_share_an_outbox(served: Any) -> None:
    for number in range(20):
        served.write(range(number, number + 1), queue=("default", "mail")[number % 2])
    default, mail = await keys_of_a_tenant(served, ["default"], ["mail"])
    async with Relay(served.address, served.app, key=default):
        await served.emptied(10)
        assert await served.submitted() == [*range(0, 20, 2)]
        async with Relay(served.address, served.app, key=mail):
            await served.emptied()
    assert await served.submitted() == [*range(20)]


@on_servers
@pytest.mark.real
async def test_a_batch_that_stays_locked_does_not_stop_its_relay(
    any_shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when a frozen server process still holds the locks of the relay's previous connection."""
    shop, hand_over = any_shop, relay.hand_over
    monkeypatch.setattr(relay_connection, "LOCK_SECONDS", 0.1)
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 0)
    monkeypatch.setattr(relay, "POLL_SECONDS", 0.02)
    frozen = shop.connect()

    async def lock_once(*arguments: Any) -> Outcome:
        frozen.cursor().execute("SELECT id FROM quorate_outbox WHERE id = 1 FOR UPDATE")
        monkeypatch.setattr(relay, "hand_over", hand_over)
        return await hand_over(*arguments)

    monkeypatch.setattr(relay, "hand_over", lock_once)
    shop.write(range(5))
    with closing(frozen):
        async with relays(shop):
            await shop.emptied(1)
            frozen.rollback()
            await shop.emptied()
    assert await shop.submitted() == [*range(5)]
