"""Acts as the application's users: submits the jobs of a plan, opens gates, and cancels orders."""

import asyncio
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from chaos.long_waits import ledger
from chaos.long_waits.application import app
from chaos.long_waits.async_tasks import checkout
from chaos.long_waits.checks import Violation, violations_of
from chaos.long_waits.declarations import customer_keys, send_event, task_for
from chaos.long_waits.explanations import (
    Explanations,
    describe_problems,
    problem_kinds,
    unfinished_jobs,
)
from chaos.long_waits.plan import GATES, LONG_SLEEP_S, Deposit, Item, Load, Order, Pace, Wait
from quorate import Conflict, NotFound

POLL_S = 0.1
# What `why` must say about a closed gate. A job that tries again may first wait for its guard.
CAUSES = {
    "question": "an answer to question",
    "event": "event {name}",
    "message": "a message with topic {name}",
    "retry_later": "{name}|is held by|concurrency limit",
    "breaker": "circuit breaker of service {name}",
    "sleep": "it sleeps",
}
# Every effect has an undo, and all code is correct, so an idle cluster has none of these problems.
NEVER_LEFT = (
    "work_not_undone",
    "undos_overdue",
    "undo_failed",
    "lock_retained",
    "functions_stopped",
)
# The exception is the step that ends a wait. It has no undo, and can complete as its job is ended.
ONLY_A_WAIT = re.compile(r"completed steps \(\S+-wait-\d+\)")


class Workload:
    def __init__(self, plan: Sequence[Item], pace: Pace) -> None:
        self.plan = plan
        self._pace = pace
        self._client = app.client
        self._statuses: dict[str, str] = {}
        self._order_ids: dict[str, str] = {}
        self._given_up: set[str] = set()  # the orders whose undos are due
        self.violations: list[Violation] = []
        self.counts = Counter[str]()  # what has happened, which shows that the checks had work

    @property
    def exit_s(self) -> float:
        """How long a stopping worker may take. Its jobs may stand in line for `app.lock`."""
        return self._pace.patience_s + self._waits_s

    @property
    def _waits_s(self) -> float:
        """How long the jobs can take if their locks make them all run one after the other."""
        waits = [wait for each in self.plan if not isinstance(each, Load) for wait in each.waits]
        sweep_s = self._pace.sweep_s
        return sum(wait.seconds + sweep_s for wait in waits if wait.seconds != LONG_SLEEP_S)

    async def run(self) -> None:
        pace = self._pace
        explanations = Explanations(self._client, pace, self._owed_refunds, self.violations.append)
        try:
            async with (
                asyncio.timeout(pace.spread_s + self._waits_s + 3 * pace.patience_s),
                asyncio.TaskGroup() as tasks,
            ):
                watcher = tasks.create_task(explanations.watch())
                await asyncio.wait([tasks.create_task(self._play(each)) for each in self.plan])
                await until(self._is_idle)
                watcher.cancel()
        except TimeoutError:
            await self._report_unfinished()
        else:
            await self._check_idle_cluster()
        self.violations += violations_of(self.plan, self._statuses)

    async def _play(self, item: Item) -> None:
        await asyncio.sleep(item.start_s)
        match item:
            case Deposit():
                await self._deposit(item)
            case Order():
                await self._order(item)
            case Load():
                await self._follow(item, await task_for("load", item.style, None).submit(item))

    async def _follow(self, item: Item, handle: Any, *actions: Coroutine[Any, Any, Any]) -> None:
        """Runs the actions until the item's job or workflow has ended."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in actions]
            status = self._statuses[item.name] = (await handle.wait()).status
            self.counts[f"{type(item).__name__.lower()}s {status}"] += 1
            for task in tasks:
                task.cancel()

    async def _deposit(self, deposit: Deposit) -> None:
        name = "deposit" if deposit.has_steps else "deposit_without_steps"
        keys = {"account": deposit.account} if deposit.guard == "key" else {}
        locks = [deposit.account] if deposit.guard == "locks" else None
        task = task_for(name, deposit.style, deposit.between, **keys)
        handle = await task.with_options(locks=locks, priority=deposit.priority).submit(deposit)
        actions = [self._open_later(deposit.before, locks), self._open_later(deposit.between)]
        if deposit.cancel_after_s is not None:
            actions.append(_cancel_after(handle, deposit.cancel_after_s))
        await self._follow(deposit, handle, *actions)

    async def _order(self, order: Order) -> None:
        if order.form == "workflow":
            handle = await checkout.submit(order)
        else:
            task = task_for("order", order.style, None, **customer_keys(order))
            if order.lock is not None:
                task = task.with_options(locks=[order.lock])
            if order.ending == "deadline":
                task = task.with_options(total_timeout=order.end_after_s)
            handle = await task.submit(order)
        self._order_ids[order.name] = handle.id
        actions = [self._open_later(order.after_charge)]
        if not order.must_not_ship:
            actions.append(self._open_later(order.before_shipping))
        if order.ending == "cancel_any_time":
            actions.append(_cancel_after(handle, order.end_after_s))
        elif order.ending == "cancel":
            actions.append(self._cancel_in_wait(order, handle))
        await self._follow(order, handle, *actions)
        if self._statuses[order.name] != "completed":
            await self._expect_refund(order)
        for wait in (order.after_charge, order.before_shipping):
            await self._open(wait)  # A call that still waits would go on now.

    async def _cancel_in_wait(self, order: Order, handle: Any) -> None:
        wait = order.before_shipping
        await self._await_wait(wait)
        is_cancelled = await _cancel_after(handle, 0)
        self.counts["cancellations in a wait"] += order.must_not_ship
        if is_cancelled and order.form == "workflow":  # A workflow ends only after its undos.
            await self._expect_refund(order)
            await self._open(wait)

    async def _expect_refund(self, order: Order) -> None:
        """The gates are still closed, so the refund must not depend on them."""
        self._given_up.add(order.name)

        async def is_refunded() -> bool:
            return not _is_owed_refund(order.name)

        if not await self._within_patience(is_refunded):
            why = await self._client.jobs.why(self._order_ids[order.name])
            problems = await describe_problems(self._client)
            text = f"`why` says {why.explanation!r}, and {problems}: {order}"
            self.violations.append(Violation("no refund while its call waits", text))

    def _owed_refunds(self) -> list[str]:
        return [self._order_ids[name] for name in sorted(self._given_up) if _is_owed_refund(name)]

    # -- gates -----------------------------------------------------------------------------------

    async def _open_later(self, wait: Wait | None, locks: list[str] | None = None) -> None:
        """With `locks`, an event comes from a job that needs the locks of the waiting function."""
        if wait is None or wait.kind not in GATES:
            return
        await self._await_wait(wait)
        await asyncio.sleep(wait.seconds)
        if locks and wait.kind == "event" and not wait.callees:
            await send_event.with_options(locks=locks).submit(wait.name)
        else:
            await self._open(wait)

    async def _await_wait(self, wait: Wait) -> None:
        """Waits until a job is in this wait. If the wait is endless, its cause must be named."""

        async def has_begun() -> bool:
            return bool(ledger.entries(wait.name, "began"))

        await until(has_begun)
        if not wait.is_endless:
            return
        job_id = ledger.entries(wait.name, "began")[0].who
        cause = re.compile(CAUSES[wait.kind].format(name=wait.name))

        async def is_named() -> bool:
            why = await self._client.jobs.why(job_id)
            if why.status not in ("pending", "running"):
                return True
            if not cause.search(why.explanation):
                return False
            return wait.kind != "breaker" or "breaker_open" in await problem_kinds(self._client)

        if await self._within_patience(is_named):
            self.counts[f"named waits: {wait.kind}"] += 1
        else:
            why = await self._client.jobs.why(job_id)
            text = f"`why` says {why.explanation!r}, and {await describe_problems(self._client)}"
            self.violations.append(Violation("unexplained wait", f"{text}: {wait}"))

    async def _open(self, wait: Wait | None) -> None:
        if wait is None or wait.kind not in GATES:
            return
        ledger.add(wait.name, "opened")
        for began in ledger.entries(wait.name, "began")[:1]:
            with suppress(Conflict, NotFound):  # The job has ended, or has got its answer.
                if wait.kind == "event":
                    await self._client.events.send(wait.name)
                elif wait.kind == "message":
                    await self._client.messages.send(began.who, topic=wait.name)
                elif wait.kind == "question":
                    for question in await self._client.questions.list(job_id=began.who):
                        await self._client.questions.answer(question.id, True)

    # -- the end ---------------------------------------------------------------------------------

    async def _is_idle(self) -> bool:
        counts = (await self._client.stats())["jobs_by_status"]
        return not counts["pending"] and not counts["running"]

    async def _check_idle_cluster(self) -> None:
        async def has_no_locks() -> bool:
            return not await self._client.locks.list()

        if not await self._within_patience(has_no_locks):
            self.violations.append(Violation("lock left", str(await self._client.locks.list())))
        for problem in await self._client.problems.list():
            if problem.kind in NEVER_LEFT and not ONLY_A_WAIT.search(problem.text):
                self.violations.append(Violation("false alarm", problem.text))

    async def _report_unfinished(self) -> None:
        lines = [
            f"{job.name} {job.id}: {(await self._client.jobs.why(job.id)).explanation}"
            for job in await unfinished_jobs(self._client)
        ]
        text = "\n    ".join([await describe_problems(self._client), *lines])
        self.violations.append(Violation("not ended", text))

    async def _within_patience(self, condition: Callable[[], Awaitable[bool]]) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._pace.patience_s):
                await until(condition)
                return True
        return await condition()


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Polls less often the longer it waits."""
    began_s = time.monotonic()
    while not await condition():  # noqa: ASYNC110 -- other processes change the condition
        await asyncio.sleep(POLL_S + (time.monotonic() - began_s) / 10)


def _is_owed_refund(order: str) -> bool:
    return bool(ledger.entries(order, "charge")) and not ledger.entries(order, "refund")


async def _cancel_after(handle: Any, seconds: float) -> bool:
    """Returns False if the job or workflow has ended before."""
    await asyncio.sleep(seconds)
    try:
        await handle.cancel()
    except Conflict:
        return False
    return True
