"""Tests of outbox jobs that the cluster refuses or cannot accept yet."""

import json
import logging
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from consensus_helpers import until

from quorate import Context, JobFailed, NonRetryable, Scheduler, Worker
from quorate.cli.command_line import run
from quorate.contrib.outbox.relay import text_now
from quorate.contrib.outbox.row_claims import OutboxRow
from quorate.contrib.outbox.table import REFUSED
from quorate.outbox import Relay
from quorate.testing import eager, local_node, submitted


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_refused_job_stays_with_its_reason_and_holds_up_no_other(
    served: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    served.write(range(2))
    served.database.execute('UPDATE quorate_outbox SET job = \'{"name":"t","new":1}\' WHERE id = 1')
    served.write(range(2, 5))
    async with Relay(served.address, served.app):
        await served.emptied(1)
        assert await served.submitted() == [1, 2, 3, 4]
        assert run(["outbox", "list", served.address]) == 0
        shown = json.loads(capsys.readouterr().out)
        assert (shown["id"], shown["status"]) == (1, "refused") and "new" in shown["error"]
        served.database.execute('UPDATE quorate_outbox SET job = \'{"name":"t","payload":0}\'')
        served.database.commit()
        assert run(["outbox", "retry", served.address, "1"]) == 0
        await served.emptied()
    assert await served.submitted() == [*range(5)]


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_row_that_is_no_job_holds_up_no_other(served: Any) -> None:
    served.write(range(9))
    for row_id, text in (
        (2, 'no "run_at"'),
        (5, '{"name":"t","run_at":"soon"}'),
        (6, "[]"),
        (7, "1,2"),
    ):
        served.database.execute("UPDATE quorate_outbox SET job = ? WHERE id = ?", (text, row_id))
    served.database.commit()
    async with Relay(served.address, served.app):
        await served.emptied(4)
    assert await served.submitted() == [0, 2, 3, 7, 8]
    assert [error for (error,) in served.ask("error") if not error] == []


@pytest.mark.counts_work
@pytest.mark.real
async def test_an_oversized_payload_is_refused_with_advice(served: Any) -> None:
    served.write(range(2))
    large = json.dumps({"name": "t", "payload": "x" * (256 << 10)})
    served.database.execute("UPDATE quorate_outbox SET job = ? WHERE id = 1", (large,))
    served.database.commit()
    async with Relay(served.address, served.app):
        await served.emptied(1)
    ((told,),) = served.ask("error")
    assert "are allowed: keep the data in a table of this database, and submit its key" in told
    assert await served.submitted() == [1]


@pytest.mark.counts_work
@pytest.mark.real
async def test_jobs_wait_for_a_full_queue_with_one_line_in_the_log(
    shop: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async with local_node(queue_jobs_max=1) as url:
        shop.app.use_nodes(url)
        first = await shop.send.submit(0)
        shop.write(range(1, 2))
        with caplog.at_level(logging.WARNING, "quorate.outbox"):
            async with Relay(shop.address, shop.app):
                await until(lambda: "its maximum" in caplog.text)
                assert len(shop.ask("id")) == 1
                await first.cancel()
                await shop.emptied()
                await until(lambda: "no longer wait" in caplog.text)
        assert await shop.submitted() == [0, 1]
        await shop.app.close()
    assert len(caplog.messages) == 2


@pytest.mark.real
async def test_a_job_that_was_stored_to_await_an_upgrade_is_submitted(
    served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.contrib.outbox.relay.UPGRADE_CHECK_SECONDS", 0)
    error_of_0_9 = (
        "An argument needs its Python type, which a cluster stores from feature level 19 on. Run "
        "`quorate cluster upgrade`. The relay tries this job again every minute."
    )
    served.write(range(2))
    refuse = "UPDATE quorate_outbox SET batch = ?, error = ? WHERE id = ?"
    served.database.execute(refuse, (REFUSED, "The payload is too large.", 1))
    served.database.execute(refuse, (REFUSED, error_of_0_9, 2))
    served.database.commit()
    async with Relay(served.address, served.app):
        await served.emptied(1)
    assert await served.submitted() == [1]


@pytest.mark.real
async def test_a_row_is_refused_while_a_dead_letter_keeps_its_key(served: Any) -> None:
    @served.app.task()
    async def charge(ctx: Context, number: int) -> None:
        await ctx.run("charge", lambda: number)
        raise NonRetryable("broken")

    async with Worker(served.app):
        dead = await charge.submit(0, key="k")
        with pytest.raises(JobFailed):
            await dead.result()
    charge.submit_sync(1, key="k", outbox=served.database)
    served.write(range(2, 3))
    async with Relay(served.address, served.app):
        await served.emptied(1)
        ((error,),) = served.ask("error")
        assert f"quorate jobs retry {dead.id}" in error
        assert await served.submitted() == [0, 2]
        await served.app.client.dlq.purge([dead.id])
        assert run(["outbox", "retry", served.address, "1"]) == 0
        await served.emptied()
    assert 1 in await served.submitted()


def test_times_count_from_when_a_job_was_written() -> None:
    soon = (datetime.now(UTC) + timedelta(seconds=30)).isoformat()
    late = (datetime.now(UTC) + timedelta(days=30)).isoformat()
    for options, age_seconds, expected in (
        ({"delay_seconds": 50}, 20.0, pytest.approx(30)),
        ({"delay_seconds": 50}, 90.0, 0),
        ({"run_at": soon}, 5.0, pytest.approx(30, abs=5)),
        ({"run_at": "2020-01-01T00:00:00Z"}, 5.0, 0),
    ):
        told = json.loads(text_now(OutboxRow(1, json.dumps({"name": "t", **options}), age_seconds)))
        assert told == {"name": "t", "delay_seconds": expected}
    for text in (
        json.dumps({"name": "t", "run_at": late}),
        json.dumps({"name": "t", "payload": {"run_at": 1, "delay_seconds": 2}}),
    ):
        assert json.loads(text_now(OutboxRow(1, text, 5.0))) == json.loads(text)


@pytest.mark.parametrize("kit", [submitted, eager])
def test_the_test_kit_needs_no_transaction(kit: Any, shop: Any) -> None:
    app: Scheduler = shop.app
    with kit(app) as jobs:
        shop.send.submit_sync(1, outbox=shop.database)
        shop.send.submit_many_sync([2], outbox=shop.database)
        app.submit_sync("send", 3, outbox=shop.database)
        app.submit_many_sync([("send", 4)], outbox=shop.database)
        app.submit_sync("other", 5, outbox=shop.database)
    assert [job.payload for job in jobs] == [1, 2, 3, 4, 5]
    assert shop.ask("id") == []
