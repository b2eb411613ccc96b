"""A function that has completed a step under a lock or a limit of 1 retains it between attempts.
For the waits of its own code, see `test_locks_across_waits`."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from typing import Any

import pytest

from quorate import Conflict, Context, NonRetryable, RetryLater, Scheduler, SyncContext
from quorate.testing import local_node, simulated
from quorate.testing.simulation.process_task_tracking import PROCESS
from quorate.testing.simulation.time_and_fault_control import World
from tests.nightly import first
from tests.quorate.application_site import Site
from tests.quorate.locks.locked_bank import Refused, check_state

GUARDS: dict[str, dict[str, Any]] = {
    "lock": {"locks": ["account"]},
    "declared task": {"concurrency": 1},
    "declared key": {"keys": {"account": "ann"}},
    "task": {},
    "key": {"keys": {"account": "ann"}},
    "queue": {},
}
all_guards = pytest.mark.parametrize("guard", GUARDS)
each_guard = pytest.mark.parametrize("guard", ["lock", "declared task", "key"])


class Account:
    """Each deposit reads and writes the balance. The first writes raise `errors`, or take that many
    seconds and change nothing."""

    def __init__(
        self,
        guard: str,
        errors: Sequence[Exception | float | None],
        app: Scheduler | None = None,
        **options: Any,
    ) -> None:
        self.app = app or Scheduler(name="bank")
        self.balance = 0
        self.events: list[str] = []
        self._guard = guard
        self._errors = [*errors]
        if guard == "declared key":
            self.app.limit("account", concurrency=1)
        self.deposit = self.app.task("deposit", **GUARDS[guard], **options)(self.function())

    def function(self) -> Any:
        async def deposit(ctx: Context, number: int) -> None:
            balance = await ctx.run("read", self.read)
            await ctx.run("write", self.write, balance + 1)

        return deposit

    async def read(self) -> int:
        self.events.append("read")
        return self.balance

    async def write(self, balance: int) -> None:
        error = self._errors.pop() if self._errors else None
        if isinstance(error, Exception):
            raise error
        if error is None:
            self.balance = balance
        else:
            await asyncio.sleep(error)

    async def submit_three(self) -> list[str]:
        client = self.app.client
        if self._guard == "task":
            await client.task_names.change("deposit", concurrency=1)
        elif self._guard == "key":
            await client.limits.set("account", concurrency=1)
        elif self._guard == "queue":
            await client.queues.change("default", concurrency=1)
        return [(await self.deposit.submit(number)).id for number in range(3)]

    @asynccontextmanager
    async def running(self, nodes: int = 1, workers: int = 1) -> AsyncIterator[World]:
        """Yields five seconds after three deposits, and afterwards waits for their end."""
        async with simulated(self.app, nodes=nodes, workers=workers) as world:
            self.job_ids = await self.submit_three()
            await world.run(5)
            check_state(world)
            yield world
            await world.settle("1d")
            check_state(world)
            assert not await self.lock_owners()
        self.statuses = [job.status for job in world.jobs]

    async def deposit_three_times(self, workers: int = 1) -> None:
        async with self.running(workers=workers):
            pass
        assert self.statuses == ["completed"] * 3

    async def lock_owners(self) -> list[str]:
        leader_locks = await self.app.client.locks.list()
        return [holder.owner for lock in leader_locks for holder in lock.holders]


# -- what retains ---------------------------------------------------------------------------------


@all_guards
@pytest.mark.parametrize("timeout", ["1h", "15s"])
async def test_a_long_backoff_loses_no_update(guard: str, timeout: str) -> None:
    account = Account(guard, [Refused(retry_after=100)] * 2, timeout=timeout)
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
async def test_a_last_try_on_another_worker_loses_no_update(guard: str) -> None:
    account = Account(guard, [OSError()], max_retries=1)
    await account.deposit_three_times(workers=2)
    assert account.balance == 3


@each_guard
@pytest.mark.parametrize("failures", [1, 13])  # The journal lists only ten free tries.
async def test_an_open_breaker_loses_no_update(guard: str, failures: int) -> None:
    account = Account(guard, [Refused()] * failures, breaker=1, probe_seconds=5, timeout="15s")
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
async def test_a_long_wait_for_a_token_loses_no_update(guard: str) -> None:
    account = Account(guard, [OSError()], rate="1/m", timeout="15s")
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
async def test_a_timeout_during_a_step_loses_no_update(guard: str) -> None:
    account = Account(guard, [100.0], timeout="15s")
    await account.deposit_three_times()
    assert account.balance == 3


@pytest.mark.parametrize("guard", ["lock", "key"])
async def test_a_stop_between_steps_loses_no_update(guard: str) -> None:
    class FailsBetweenSteps(Account):
        def function(self) -> Any:
            async def deposit(ctx: Context, number: int) -> None:
                balance = await ctx.run("read", self.read)
                if ctx.attempt == 1:
                    raise OSError
                await ctx.run("write", self.write, balance + 1)

            return deposit

    account = FailsBetweenSteps(guard, [], rate="1/10s")
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
async def test_a_plain_function_loses_no_update(guard: str) -> None:
    class InThreads(Account):
        def function(self) -> Any:
            errors = [Refused(retry_after=100)]

            def write(balance: int) -> None:
                if errors:
                    raise errors.pop()
                self.balance = balance

            def deposit(ctx: SyncContext, number: int) -> None:
                balance = ctx.run("read", lambda: self.balance)
                ctx.run("write", write, balance + 1)

            return deposit

    account = InThreads(guard, [], timeout="15s")
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
async def test_a_lost_worker_loses_no_update(guard: str) -> None:
    account = Account(guard, [100.0])
    async with account.running(workers=2) as world:
        world.kill_worker()
    assert account.balance == 3


@each_guard
async def test_a_new_leader_loses_no_update(guard: str) -> None:
    account = Account(guard, [Refused(retry_after=100)], timeout="15s")
    async with account.running(nodes=3) as world:
        await world.run(20)
        await account.app.client.task_names.pause("deposit")
        await world.run(100)
        world.kill_leader()
        await world.run(60)
        assert account.events == ["read"]
        await account.app.client.task_names.resume("deposit")
    assert account.balance == 3


@pytest.mark.usefixtures("quick_suspension")
@each_guard
async def test_a_stopping_worker_loses_no_update(guard: str) -> None:
    async with local_node() as url, AsyncExitStack() as stack:
        site = Site(url, stack)
        account = Account(guard, [Refused(retry_after=10)], site.app())
        stopping = await site.start(account.app)
        await account.submit_three()
        await asyncio.sleep(0.5)
        staying = await site.start(account.app)
        await site.stop(stopping)
        await asyncio.sleep(15)
        await site.stop(staying)
    assert account.balance == 3


@pytest.mark.parametrize("seed", first(1, range(10)))
@pytest.mark.parametrize("guard", ["lock", "key"])
async def test_a_broken_worker_kills_no_function(guard: str, seed: int) -> None:
    app = Scheduler(name="bank")
    app.limit("account", concurrency=1)
    balances = [0] * 10

    async def write(account: int, balance: int) -> None:
        await asyncio.sleep(0.2)
        if PROCESS.get().name == "worker1":
            raise OSError
        balances[account] = balance

    @app.task()
    async def deposit(ctx: Context, account: int) -> None:
        balance = await ctx.run("read", balances.__getitem__, account)
        await ctx.run("write", write, account, balance + 1)

    async with simulated(app, seed=seed, nodes=1, workers=4) as world:
        for number in range(50):
            name = str(number % 10)
            options: Any = {"locks": [name]} if guard == "lock" else {"keys": {"account": name}}
            await deposit.submit(number % 10, **options)
            await world.run(0.2)
        await world.settle()
    assert balances == [5] * 10


@pytest.mark.parametrize("seed", first(1, range(20)))
@pytest.mark.parametrize("guard", ["lock", "declared task", "declared key"])
async def test_no_mix_of_faults_loses_an_update(guard: str, seed: int) -> None:
    choices: list[Exception | float | None] = [None, None, None, Refused(20), Refused(), 30.0]
    rng = Random(seed)
    errors = rng.choices(choices, k=60)
    options = {"max_retries": 100, "timeout": "15s", "breaker": 2, "probe_seconds": 5}
    account = Account(guard, errors, rate="1/3s", **options)
    faults = {"kill_worker": "100s", "kill_leader": "200s"}
    async with simulated(account.app, seed=seed, workers=2, faults=faults) as world:
        await account.deposit.submit_many(range(20))
        await world.settle("1d")
    assert account.balance == 20


# -- what releases --------------------------------------------------------------------------------


@each_guard
async def test_a_postponed_step_releases_the_lock(guard: str) -> None:
    account = Account(guard, [RetryLater(100)])
    await account.deposit_three_times()
    assert account.balance == 1


@each_guard
@pytest.mark.parametrize("wait", ["event", "postponed job"])
async def test_a_wait_after_a_retry_releases_the_lock(guard: str, wait: str) -> None:
    class Waits(Account):
        def function(self) -> Any:
            async def deposit(ctx: Context, number: int) -> None:
                await ctx.run("read", self.read)
                await ctx.run("write", self.write, 1)
                if wait == "event":
                    await ctx.event("paid", timeout="1h")
                elif self.events.count("read") < 3:
                    raise RetryLater(3_600)

            return deposit

    account = Waits(guard, [Refused(retry_after=100)])
    async with account.running() as world:
        await world.run(120)
        assert account.events == ["read"] * 3


@each_guard
async def test_the_backoff_of_a_first_step_releases_the_lock(guard: str) -> None:
    class FailsAtOnce(Account):
        def function(self) -> Any:
            async def deposit(ctx: Context, number: int) -> None:
                await ctx.now()
                await ctx.run("write", self.write, number)

            return deposit

    account = FailsAtOnce(guard, [Refused(retry_after=100)])
    async with account.running() as world:
        assert len(world.jobs) == 2


@each_guard
async def test_the_backoff_of_an_undo_releases_the_lock(guard: str) -> None:
    class Undoes(Account):
        def function(self) -> Any:
            async def deposit(ctx: Context, number: int) -> None:
                await ctx.with_options(undo=self.write).run("read", self.read)
                if not number:
                    raise NonRetryable("no such account")

            return deposit

    account = Undoes(guard, [Refused(retry_after=100)])
    async with account.running() as world:
        assert len(world.jobs) == 2


@each_guard
@pytest.mark.parametrize("end", ["cancelled", "deadline", "expired", "dead"])
async def test_the_end_of_a_suspended_function_releases_the_lock(guard: str, end: str) -> None:
    errors: list[Exception | float] = [NonRetryable("closed")] if end == "dead" else []
    account = Account(guard, [*errors, Refused(retry_after=100)])
    time_limits: dict[str, Any] = {"deadline": "total_timeout", "expired": "queue_timeout"}
    options = {time_limits[end]: 30} if end in time_limits else {}
    async with simulated(account.app, nodes=1, workers=1) as world:
        client = account.app.client
        if guard == "key":
            await client.limits.set("account", concurrency=1)
        holder = await account.deposit.submit(0, **options)
        await account.deposit.submit(1)
        await world.run(5)
        assert account.events == ["read"]
        if end == "cancelled":
            await client.jobs.cancel(holder.id)
        elif end == "expired":
            await client.task_names.pause("deposit")
            await world.run(200)
            await client.task_names.resume("deposit")
        await world.settle("1h")
        check_state(world)
    assert [job.status == "completed" for job in world.jobs] == [False, True]


@each_guard
async def test_clean_up_passes_an_open_breaker_and_runs_before_other_jobs(guard: str) -> None:
    class CleansUp(Account):
        def function(self) -> Any:
            async def deposit(ctx: Context, number: int) -> None:
                await ctx.run("read", self.read)
                try:
                    await ctx.run("write", self.write, 1)
                finally:
                    await ctx.run("clean up", self.events.append, "clean up")

            return deposit

    account = CleansUp(guard, [Refused()], breaker=1, probe_seconds=100)
    async with account.running() as world:
        await account.app.client.jobs.cancel(account.job_ids[0])
        await world.run(2)
        assert account.events == ["read", "clean up"]


@pytest.mark.parametrize("adaptive", [False, True], ids=["fixed", "lowered to 1"])
async def test_a_backoff_gives_up_a_place_of_a_larger_limit(adaptive: bool) -> None:
    account = Account("queue", [Refused(retry_after=100)] * 2, concurrency=2, adaptive=adaptive)
    async with simulated(account.app, nodes=1, workers=1) as world:
        for number in range(3):
            await account.deposit.submit(number)
            await world.run(5)
        assert len(world.jobs) == 1


@pytest.mark.parametrize("guard", ["task", "key"])
async def test_raising_the_limit_lets_other_jobs_start(guard: str) -> None:
    account = Account(guard, [Refused(retry_after=100)])
    async with account.running() as world:
        if guard == "task":
            await account.app.client.task_names.change("deposit", concurrency=2)
        else:
            await account.app.client.limits.set("account", concurrency=2)
        await world.run(2)
        assert len(world.jobs) == 2


class Deliveries:
    """Deliveries that run one at a time. The host "dead" refuses the second step, and the host
    "bad" stops the function between its steps."""

    def __init__(self, limit: str, **options: Any) -> None:
        self.app = Scheduler(name="mail")
        self.posted: list[str] = []
        self._limit = limit

        async def deliver(ctx: Context, host: str) -> None:
            await ctx.run("render", str, host)
            if host == "bad":
                raise KeyError(host)
            await ctx.run("post", self.post, host)

        async def notify() -> None:
            self.posted.append("notice")

        concurrency = 1 if limit == "task" else None
        self.deliver = self.app.task("deliver", concurrency=concurrency, **options)(deliver)
        self.notify = self.app.task("notify")(notify)

    async def post(self, host: str) -> None:
        if host == "dead":
            raise Refused(retry_after=3_600)
        self.posted.append(host)

    @asynccontextmanager
    async def behind(self, host: str) -> AsyncIterator[World]:
        """Yields when a delivery to a healthy host has been submitted after one to `host`."""
        async with simulated(self.app, nodes=1, workers=1) as world:
            if self._limit == "queue":
                await self.app.client.queues.change("default", concurrency=1)
            for each in (host, "healthy"):
                await self.deliver.submit(each, keys={"host": each})
                await world.run(5)
            yield world
            check_state(world)


task_and_queue = pytest.mark.parametrize("limit", ["task", "queue"])


@task_and_queue
async def test_a_stopped_function_does_not_block_its_task_or_queue(limit: str) -> None:
    deliveries = Deliveries(limit)
    async with deliveries.behind("bad"):
        assert deliveries.posted == ["healthy"]


@task_and_queue
async def test_the_open_breaker_of_a_key_blocks_no_other_value(limit: str) -> None:
    deliveries = Deliveries(limit)
    deliveries.app.limit("host", breaker=1)
    async with deliveries.behind("dead"):
        assert deliveries.posted == ["healthy"]


@task_and_queue
async def test_a_later_pause_of_a_key_blocks_no_other_value(limit: str) -> None:
    deliveries = Deliveries(limit)
    async with deliveries.behind("dead") as world:
        assert not deliveries.posted
        await deliveries.app.client.limits.pause("host", "dead")
        await world.run(2)
        assert deliveries.posted == ["healthy"]


async def test_a_breaker_that_another_task_opens_blocks_no_other_value() -> None:
    deliveries = Deliveries("task")
    ping = deliveries.app.task("ping")(deliveries.post)
    deliveries.app.limit("host", breaker=2)
    async with deliveries.behind("dead") as world:
        assert not deliveries.posted
        await ping.submit("dead", keys={"host": "dead"})
        await world.run(2)
        assert deliveries.posted == ["healthy"]


@pytest.mark.parametrize("obstacle", ["breaker", "pause"])
async def test_a_blocked_task_does_not_block_its_queue(obstacle: str) -> None:
    deliveries = Deliveries("queue", breaker=1 if obstacle == "breaker" else 10)
    async with deliveries.behind("dead") as world:
        await deliveries.notify.submit()
        await world.run(2)
        if obstacle == "pause":
            await deliveries.app.client.task_names.pause("deliver")
            await world.run(2)
        assert deliveries.posted == ["notice"]


# -- what users see -------------------------------------------------------------------------------


@all_guards
async def test_why_names_the_holder(guard: str) -> None:
    account = Account(guard, [Refused(retry_after=100)])
    async with account.running():
        holder_id, waiting_id, _ = account.job_ids
        assert (await account.app.client.jobs.get(holder_id)).status == "pending"
        assert f"job {holder_id}" in str(await account.app.client.jobs.why(waiting_id))
        assert await account.lock_owners() == [f"job {holder_id}"] * (guard == "lock")


@pytest.mark.parametrize("guard", ["lock", "declared key"])
@pytest.mark.parametrize("cause", ["stopped", "paused"])
async def test_messages_name_the_step_that_frees_a_stalled_holder(guard: str, cause: str) -> None:
    class BadRelease(Account):
        is_broken = False

        def function(self) -> Any:
            async def deposit(ctx: Context, number: int) -> None:
                if self.is_broken:
                    raise KeyError(number)
                await ctx.with_options(undo=self.write).run("read", self.read)
                await ctx.run("write", self.write, 1)

            return deposit

    account = BadRelease(guard, [Refused(retry_after=100)])
    other = account.app.task("other", **GUARDS[guard])(account.read)
    async with simulated(account.app, nodes=1, workers=1) as world:
        client = account.app.client
        holder = await account.deposit.submit(0)
        await world.run(5)
        waiting = await other.submit()
        [obstacle] = (await client.jobs.why(waiting.id)).obstacles
        assert obstacle.kind == "passes"
        if cause == "stopped":
            account.is_broken = True
        else:
            await client.task_names.pause("deposit")
        await client.jobs.cancel(holder.id)
        await world.run(200)

        [obstacle] = (await client.jobs.why(waiting.id)).obstacles
        assert obstacle.kind == "operator"
        assert cause in obstacle.detail
        assert "--no-clean-up" in obstacle.detail
        if guard == "lock":
            with pytest.raises(Conflict, match="--no-clean-up"):
                await client.locks.release("account", f"job {holder.id}")
        await client.jobs.cancel(holder.id, clean_up=False)
        assert await waiting.result(timeout=5) == 0


async def test_each_attempt_gets_a_larger_fencing_token() -> None:
    account = Account("lock", [Refused(retry_after=100)] * 2)
    fences = []
    async with account.running() as world:
        for _ in range(2):
            [lock] = await account.app.client.locks.list()
            fences.append(lock.holders[0].fence)
            await world.run(100)
    assert fences[0] < fences[1]


async def test_a_deadlock_through_a_retained_place_is_detected() -> None:
    account = Account("declared task", [Refused(retry_after=10)])
    database = {"database": "main"}

    @account.app.task(keys=database, max_retries=0)
    async def report() -> None:
        await asyncio.sleep(20)  # The holder is now ready, and waits for the database.
        await (await account.deposit.submit(1)).result()

    async with simulated(account.app, nodes=1, workers=1) as world:
        await account.app.client.limits.set("database", concurrency=2)
        await account.deposit.submit(0, keys=database)
        await world.run(5)
        await report.submit()
        await report.submit()
        await world.settle("5m")
    assert "Deadlock" in {job.error_type for job in world.jobs}


@pytest.mark.parametrize(("wait", "error_type"), [(None, "Deadlock"), (60, "Conflict")])
async def test_a_cycle_through_a_retained_lock_ends(wait: int | None, error_type: str) -> None:
    class TakesSecondLock(Account):
        async def write(self, balance: int) -> None:
            await super().write(balance)
            async with self.app.lock("ledger", wait=wait):
                self.events.append("ledger")

    account = TakesSecondLock("lock", [Refused(retry_after=10)], max_retries=1)
    audit = account.app.task("audit", locks=["account"])(account.read)

    @account.app.task(locks=["ledger"], max_retries=0)
    async def report() -> None:
        await (await audit.submit()).result()

    async with simulated(account.app, nodes=1, workers=1) as world:
        await account.deposit.submit(0)
        await world.run(5)
        await report.submit()
        await world.settle("5m")
    assert error_type in {job.error_type for job in world.jobs}
