"""Tests one client on several event loops, and how long a client retries."""

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
from observed_nodes import ObservedNode

from quorate import Client, ClientClosed, OutcomeUnknown, Unavailable
from quorate.clients.connection.event_loop_local import LoopLocal
from quorate.clients.submission_batching import BatchingSubmitter
from quorate.clients.transport import FailedTry, Response, Transport
from quorate.clients.wait_for_many import LONG_POLLS_MAX
from quorate.testing.simulation.virtual_time_loop import run_virtual

THREADS = 8


@pytest.mark.counts_work
@pytest.mark.real
async def test_eight_threads_with_a_loop_each_share_a_client(
    observed: ObservedNode, caplog: pytest.LogCaptureFixture
) -> None:
    client = Client(observed.urls, retry_seconds=5)

    async def work() -> list[str]:
        handles = await asyncio.gather(*(client.submit("simulate") for _ in range(20)))
        await client.jobs.get(handles[0].id)
        return [handle.id for handle in handles]

    def thread() -> list[str]:
        return [job_id for _ in range(2) for job_id in asyncio.run(work())]

    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(THREADS) as pool:
        found = await asyncio.gather(
            *(loop.run_in_executor(pool, thread) for _ in range(THREADS)), work()
        )
    ids = [job_id for part in found for job_id in part]
    assert len(ids) == len(set(ids)) == observed.submitted == THREADS * 40 + 20
    await client.close()
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_the_next_loop_retires_the_resources_of_a_closed_loop() -> None:
    retired: list[int] = []
    numbers = iter(range(10))
    owned = LoopLocal(lambda: next(numbers), retired.append)

    async def use() -> int:
        assert owned.get() == owned.get()
        return owned.get()

    assert [asyncio.run(use()) for _ in range(3)] == [0, 1, 2]
    assert retired == [0, 1]
    assert [number for _, number in owned.take_all()] == [2]


async def test_calls_that_wait_for_an_absent_cluster_end_as_unavailable_when_the_client_closes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A web service that shuts down can then handle these calls like any outage of the cluster."""
    client = Client("http://127.0.0.1:1", retry_seconds=600)
    crowd = [client.handle("1").wait() for _ in range(LONG_POLLS_MAX + 1)]

    async def follow() -> None:
        async for _ in client.jobs.events("1"):
            pass

    first = asyncio.ensure_future(client.submit("simulate"))
    await asyncio.sleep(0)
    calls = [first, client.submit("simulate"), client.stats(), follow(), *crowd]
    waiting = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0.1)
    await client.close()
    for error in await waiting:
        assert isinstance(error, Unavailable), repr(error)
        assert "closed" in str(error)
    with pytest.raises(ClientClosed) as late:  # Not `Unavailable`, so that a retry loop ends.
        await client.submit("simulate")
    assert not isinstance(late.value, Unavailable)
    assert caplog.records == []


class Silence(Transport):
    """A transport whose nodes accept connections and never answer. Use it with virtual time."""

    def __init__(
        self, retry_seconds: float, *, first: FailedTry | None = None, try_seconds: float = 600.0
    ) -> None:
        super().__init__("http://127.0.0.1:1", retry_seconds=retry_seconds)
        self.totals: list[float] = []
        self._first = first
        self._try_seconds = try_seconds

    async def _send_and_track_node(self, *args: object, **options: object) -> Response | FailedTry:
        total = options["timeout"].total  # type: ignore[attr-defined]
        self.totals.append(total)
        if self._first is not None and len(self.totals) == 1:
            return self._first
        await asyncio.sleep(min(total, self._try_seconds))
        return FailedTry(Unavailable("no answer"), may_have_applied=True)


async def seconds_of(transport: Transport, answer_seconds: float = 10.0) -> float:
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    with pytest.raises(Unavailable):
        await transport.request("GET", "/v1/stats", answer_seconds=answer_seconds)
    return loop.time() - began_at


@pytest.mark.parametrize("retry_seconds", [10, 12, 30])
def test_a_silent_cluster_costs_no_more_than_retry_seconds(retry_seconds: float) -> None:
    seconds = run_virtual(seconds_of(Silence(retry_seconds)))
    assert retry_seconds * 0.9 <= seconds <= retry_seconds


@pytest.mark.parametrize("try_seconds", [0.01, 10.0])
def test_queued_submissions_retry_as_long_as_a_single_one(
    try_seconds: float,
) -> None:
    async def submit(client: Client, after_seconds: float) -> float:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(after_seconds)
        began_at = loop.time()
        with pytest.raises(Unavailable):
            await client.submit("simulate")
        return loop.time() - began_at

    async def run() -> list[float]:
        client = Client("http://127.0.0.1:1", retry_seconds=10)
        transport = client.transport = Silence(10, try_seconds=try_seconds)
        client._submitters = LoopLocal(lambda: BatchingSubmitter(transport))
        return await asyncio.gather(*(submit(client, n / 4) for n in range(40)))

    seconds = run_virtual(run())
    assert 8 <= min(seconds) <= max(seconds) <= 12


def test_the_time_of_a_long_poll_is_added_to_retry_seconds() -> None:
    assert 35 <= run_virtual(seconds_of(Silence(10), answer_seconds=35)) <= 45


class Outage(Transport):
    """A transport whose node holds a request for 19 s, dies, and returns after `away_seconds`."""

    def __init__(self, retry_seconds: float | None, away_seconds: float, status: int) -> None:
        super().__init__("http://127.0.0.1:1", retry_seconds=retry_seconds)
        self._away_seconds, self._status, self._back_at = away_seconds, status, 0.0

    async def _send_and_track_node(self, *args: object, **options: object) -> Response | FailedTry:
        loop = asyncio.get_running_loop()
        if not self._back_at:
            await asyncio.sleep(19)
            self._back_at = loop.time() + self._away_seconds
            return FailedTry(
                Unavailable("gone", status=self._status), may_have_applied=not self._status
            )
        if loop.time() < self._back_at:
            return FailedTry(Unavailable("cannot reach it"), may_have_applied=False)
        return Response(200, {}, b"")


@pytest.mark.parametrize("status", [0, 503])  # the asked node has died, or the leader behind it
@pytest.mark.parametrize(("retry_seconds", "away_seconds"), [(2, 0.5), (10, 5), (None, 20)])
def test_an_outage_during_a_long_poll_gets_the_full_retry_time(
    retry_seconds: float | None, away_seconds: float, status: int
) -> None:
    short, long = Outage(retry_seconds, away_seconds, status), Outage(retry_seconds, 35, status)
    assert run_virtual(short.request("GET", "/v1/jobs/1", answer_seconds=30)).status == 200
    assert run_virtual(seconds_of(long, answer_seconds=30)) <= 19 + long.effective_retry_seconds


@pytest.mark.parametrize("rest", ["; nothing was applied", ". Nothing was changed. Try again."])
def test_a_refusal_is_reported_rather_than_a_later_timeout(rest: str) -> None:
    refused = FailedTry(Unavailable(f"no quorum{rest}", status=503), may_have_applied=False)

    async def ask() -> None:
        with pytest.raises(Unavailable, match="no quorum"):
            await Silence(15, first=refused).request("GET", "/v1/stats")
        with pytest.raises(
            OutcomeUnknown,
            match=r"^no quorum; the cluster did not confirm an earlier try of the request, "
            r"which may have been applied: no answer$",
        ):
            await Silence(15, first=refused).request("POST", "/v1/jobs")

    run_virtual(ask())


def test_a_last_try_that_is_cut_short_hides_no_better_reason() -> None:
    refused = FailedTry(Unavailable("cannot reach it"), may_have_applied=False)

    async def ask() -> None:
        with pytest.raises(Unavailable, match="cannot reach it"):
            await Silence(0.5, first=refused).request("GET", "/v1/stats")

    run_virtual(ask())
