"""Tests that each outbox job is submitted exactly once, whatever happens to the relays."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from quorate import PayloadTooLarge, Unavailable
from quorate.clients.transport import Transport
from quorate.contrib.outbox import relay, relay_connection
from quorate.contrib.outbox import row_claims as claims
from quorate.outbox import Relay

pytestmark = [pytest.mark.counts_work, pytest.mark.real]


JOBS = 3


class Killed(BaseException):
    """Simulates kill -9, because the relay does not catch it."""


class Steps:
    """Kills the relay at a chosen point before or after a SQL statement or a request."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.left = -1  # points until the kill; negative means never
        execute, request = relay_connection.execute_retrying_locks, Transport.request

        def watched_execute(*asked: Any) -> None:
            self._step()
            execute(*asked)
            self._step()

        async def watched_request(transport: Transport, *asked: Any, **more: Any) -> Any:
            if "X-Quorate-Key-Number" not in (more.get("headers") or {}):
                return await request(transport, *asked, **more)
            self._step()
            answer = await request(transport, *asked, **more)
            self._step()
            return answer

        patch.setattr(relay_connection, "execute_retrying_locks", watched_execute)
        patch.setattr(Transport, "request", watched_request)

    def _step(self) -> None:
        self.left -= 1
        if self.left == 0:
            raise Killed


async def test_a_relay_may_be_killed_at_any_step(served: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 0)
    steps, killed, rounds = Steps(monkeypatch), True, 0
    while killed:
        first, rounds, killed = rounds * JOBS, rounds + 1, False
        served.write(range(first, first + JOBS))
        served.send.submit_sync(-rounds, outbox=served.database, key="one", on_conflict="reject")
        served.database.commit()
        steps.left = rounds
        dying = Relay(served.address, served.app)
        serving = asyncio.ensure_future(dying.run())
        emptied = asyncio.ensure_future(served.emptied(rounds - 1))  # refused rows stay
        await asyncio.wait({serving, emptied}, return_when=asyncio.FIRST_COMPLETED)
        dying.stop()
        with suppress(Killed):
            await serving
        killed, steps.left = steps.left <= 0, -1
        async with Relay(served.address, served.app):
            await emptied
    assert rounds > 20
    assert await served.submitted() == [-1, *range(rounds * JOBS)]
    assert [error for (error,) in served.ask("error") if "unique_key is taken" not in error] == []


async def test_relays_may_steal_each_others_batches(served: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 0)
    monkeypatch.setattr(relay, "POLL_SECONDS", 0.01)
    served.write(range(100))
    one, other = Relay(served.address, served.app), Relay(served.address, served.app)
    one.rows_max = other.rows_max = 7
    async with one, other:
        served.write(range(100, 300))
        await served.emptied()
    assert await served.submitted() == [*range(300)]


async def test_a_proxy_that_refuses_what_was_accepted_makes_no_job_twice(
    served: Any, monkeypatch: Any
) -> None:
    """The answer to the first try is lost, and a proxy refuses the retry as too large."""
    request, lost = Transport.request, []

    async def by_a_proxy(transport: Transport, *asked: Any, **more: Any) -> Any:
        body = (asked[2] if len(asked) > 2 else None) or b""
        if len(body) > 150 and not lost:
            lost.append(await request(transport, *asked, **more))
            raise Unavailable("the connection broke")
        if len(body) > 150:
            raise PayloadTooLarge("too large for this proxy", status=413)
        return await request(transport, *asked, **more)

    monkeypatch.setattr(Transport, "request", by_a_proxy)
    served.write(range(20))
    async with Relay(served.address, served.app):
        await served.emptied()
        served.write(range(20, 40))
        served.write(range(1), tags=["x" * 90, "y" * 90])
        await served.emptied(1)
    assert await served.submitted() == [*range(40)]
    ((error,),) = served.ask("error")
    assert "too large for this proxy" in error


async def test_a_batch_that_is_sent_again_does_not_take_the_key_of_its_dead_job(
    served: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(claims, "CLAIM_SECONDS", 0)
    request = Transport.request

    async def request_and_die(transport: Transport, *asked: Any, **more: Any) -> Any:
        answer = await request(transport, *asked, **more)
        if "X-Quorate-Key-Number" in (more.get("headers") or {}):
            raise Killed
        return answer

    served.write(range(1), key="k")
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(Transport, "request", request_and_die)
        await Relay(served.address, served.app).run()
    (job,) = (await served.app.client.jobs.list()).items
    await served.app.client.jobs.cancel(job.id)
    assert len(served.ask("id")) == 1
    async with Relay(served.address, served.app):
        await served.emptied()
        assert await served.submitted() == [0]
        served.write(range(1, 2), key="k")
        await served.emptied()
    assert await served.submitted() == [0, 1]
