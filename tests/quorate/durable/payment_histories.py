"""Plays a random history of a shop on a simulated cluster.

1. Two or three changed releases are rolled out, and some are rolled back. Meanwhile orders arrive,
   customers send messages, workers are killed, and the operator cancels and repairs jobs.
2. The provider stops timing out, and every release gets a worker. The operator retries the dead
   letters, and then cancels the orders that have not ended.
3. If no release can end a cancelled order, a last one declares all changes.

Half of the histories use `apps deploy`. `test_payment_model` judges them.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress
from random import Random
from typing import Any
from uuid import UUID

from quorate import Context, EndedJob, Scheduler
from quorate.application.manifest import manifest_of
from quorate.errors import Conflict, NotFound
from quorate.wire.applications import DeployRequest
from tests.quorate.durable.payment_code import (
    CHARGE,
    TOPICS,
    TRIES,
    Release,
    Style,
    changed_release,
    first_release,
    rescuing_release,
)
from tests.quorate.durable.payment_ledger import ChargeCode, Order
from tests.quorate.durable.payment_operator import ADDRESS, UNFINISHED, Case, Operator
from tests.quorate.observed_nodes import ObservedCluster, ObservedWorker

NAME = "shop"
SETTINGS = {
    "worker_ttl_seconds": 3,
    "worker_return_seconds": 15,  # A last attempt waits this long for its lost worker.
    "deploy_wait_seconds": 1,
    "release_wait_seconds": 2,
}
ORDERS = 2  # that arrive under each release
ACTIONS = 6  # of customers and the operator under each release
LAST_ROUNDS = 10
RESCUE_ROUND = 4
ROUND_S = 3
STYLE_PERIOD = 11
# By the remainder of the seed. The other histories use `Style.STEP_KEY`.
STYLES = {
    2: Style.CALLED_TASK,
    4: Style.CALLED_TASK,
    6: Style.RANDOM_KEY,
    7: Style.PUBLIC_ID,
    8: Style.REFUND_IN_HANDLER,
    10: Style.REFUND_AFTER_CHECK,
}


class Shop:
    def __init__(self, cluster: ObservedCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = Random(seed)
        self._code_rng = Random(f"code {seed}")
        self._uses_deploy = seed % 2 == 0
        self._style = STYLES.get(seed % STYLE_PERIOD, Style.STEP_KEY)
        self._stack = AsyncExitStack()
        self._client = cluster.app.client
        self._operator = Operator(self._client, self._rng, self._tell, self._style)
        self._apps: dict[Release, Scheduler] = {}
        self._workers: dict[Release, ObservedWorker] = {}
        self._orders: dict[int, Order] = {}
        self._cases: list[Case] = []
        self.statuses: dict[Order, str] = {}  # at the end

    def _tell(self, text: str) -> None:
        self._cluster.world.tell(text)

    async def play(self) -> None:
        async with self._stack:
            current = first_release(self._code_rng, self._style)
            await self._roll_out(current)
            for number in range(2, self._code_rng.choice([4, 5])):
                previous = current
                current = changed_release(self._code_rng, previous, number)
                await self._roll_out(current)
                if self._code_rng.random() < 0.35:
                    current = previous
                    await self._roll_out(current)
            await self._settle()
            await self._operator.wait_for_refunds()

    # -- releases and workers ----------------------------------------------------------------------

    def _declare(self, release: Release) -> Scheduler:
        self._tell(f"{release.name} has the options {release.options}:\n{release.source()}")
        self._operator.charge_names |= release.charge_names
        app = Scheduler(self._cluster.urls, name=NAME)
        self._stack.push_async_callback(app.close)
        pay = self._declare_payment(app, release) if self._style is Style.CALLED_TASK else None
        fulfil = app.task(**release.options)(release.function(self._orders, pay))

        @app.task(max_retries=1)
        async def checkout(ctx: Context, number: int, address: str) -> None:
            await ctx.call("fulfil", fulfil, number, address)

        return app

    def _declare_payment(self, app: Scheduler, release: Release) -> object:
        async def charge(
            ctx: Context, number: int, cents: int, reference: UUID, code: ChargeCode
        ) -> tuple[int, int]:
            order = self._orders[number]
            return number, await order.charge(CHARGE, cents, reference, code, ctx.public_id)

        pay = app.task(name="pay", max_retries=TRIES - 1)(charge)

        async def refund(job: EndedJob, ctx: Context) -> None:
            number, receipt = job.output
            await self._orders[number].refund(receipt, ctx.public_id)

        if release.has_undo:
            pay.undo(refund)
        else:
            app.task()(refund)  # Older orders may need it.
        return pay

    async def _deploy(self, release: Release) -> None:
        """Makes a release current. No finding of the plan stops it."""
        if release not in self._apps:
            self._apps[release] = self._declare(release)
        self._tell(f"roll out {release.name}")
        if self._uses_deploy:
            manifest = manifest_of(self._apps[release], release.name)
            await self._client.apps._deploy(NAME, DeployRequest(manifest, [], False, []))
        await self._start_worker(release)

    async def _roll_out(self, release: Release) -> None:
        await self._deploy(release)
        for old in [each for each in self._workers if each != release]:
            if self._rng.random() < 0.8:
                await self._end_worker(old, is_killed=self._rng.random() < 0.3)
        actions = [self._place_order] * ORDERS + [self._act] * ACTIONS
        self._rng.shuffle(actions)
        for action in actions:
            await action(release)
            if any(each.kind == "confirm" for each in release.statements):
                await self._answer_questions()
            await asyncio.sleep(self._rng.choice([0.05, 0.3, 1.5]))

    async def _start_worker(self, release: Release) -> None:
        if release not in self._workers:
            self._tell(f"start a worker of {release.name}")
            self._cluster.app = self._apps[release]
            options = {"release": release.name, "grace": self._rng.choice([0, 2]), "slots": 20}
            self._workers[release] = await self._cluster.start_worker(**options)

    async def _end_worker(self, release: Release, *, is_killed: bool) -> None:
        worker = self._workers.pop(release)
        self._tell(f"{'kill' if is_killed else 'stop'} the worker of {release.name}")
        if is_killed:
            self._cluster.kill_worker(worker)
        else:
            worker.stop()
            await worker.task

    # -- orders ------------------------------------------------------------------------------------

    async def _place_order(self, release: Release) -> None:
        rng = self._rng
        timeouts = Counter(
            charge=rng.choice([0, 0, 0, 1, 2, 2, 4]),
            ship=rng.choice([0, 0, 0, 0, 1, 2]),
            refund=rng.choice([0, 0, 0, 1, 2]),
        )
        order = Order(
            number=len(self._orders) + 1,
            newest_release=len(self._apps),
            has_bad_coupon=rng.random() < 0.5,
            answer_s=rng.choice([0.01, 0.01, 0.7]),
            timeouts=timeouts,
        )
        self._orders[order.number] = order
        address = rng.choice([ADDRESS, ADDRESS, "nowhere"])
        case = Case(order, {"number": order.number, "address": address})
        origin = rng.choice(["sdk", "sdk", "http", "http", "template", "workflow", "caller"])
        await self._submit(self._apps[release], case, origin)
        self._cases.append(case)
        self._tell(f"order {order.number} by {origin}: job {order.job_id}, {address}, {timeouts}")

    async def _submit(self, app: Scheduler, case: Case, origin: str) -> None:
        order, client = case.order, self._client
        metadata = {"order": str(order.number)}
        job: dict[str, Any] = {"name": "fulfil", "payload": case.payload, "metadata": metadata}
        match origin:
            case "sdk":
                handle = await app.tasks["fulfil"].submit(**case.payload, metadata=metadata)
                order.job_id = handle.id
            case "http":
                order.job_id = (await client.transport.json("POST", "/v1/jobs", job))["job_id"]
            case "template":
                case.template = f"order-{order.number}"
                correct = case.payload | {"address": ADDRESS}
                await client.templates.set(case.template, job=job | {"payload": correct})
                await client.templates.set(case.template, job=job | {"priority": 1})
                order.job_id = (await client.templates.submit(case.template)).id
            case "workflow":
                run = await client.workflows.submit("orders", [job | {"id": "fulfil"}])
                case.run_id = run.id
            case _:
                handle = await app.tasks["checkout"].submit(**case.payload, metadata=metadata)
                case.caller_id = handle.id

    async def _act(self, release: Release) -> None:
        rng = self._rng
        if not (cases := [each for each in self._cases if each.order.job_id]):
            return
        match rng.choice(["repair"] * 5 + ["command"] * 4 + ["message"] * 2 + ["crash"]):
            case "repair":
                dead = {each.job_id for each in (await self._client.dlq.list()).items}
                if cases := [each for each in cases if each.order.job_id in dead]:
                    await self._operator.act(rng.choice(cases))
            case "command":
                await self._operator.act(rng.choice(cases))
            case "message":
                text = rng.choice(["go on", "go on", "withdraw"])
                await self._send(rng.choice(cases).order, text, rng.choice(TOPICS))
            case _ if rng.random() < 0.4:
                await self._end_worker(release, is_killed=True)
                await self._start_worker(release)

    async def _send(self, order: Order, text: str, topic: str) -> None:
        self._tell(f"order {order.number}: the customer sends {text!r} to {topic}")
        with suppress(Conflict, NotFound):
            await self._client.messages.send(order.job_id, text, topic=topic)

    async def _answer_questions(self) -> None:
        for question in await self._client.questions.list():
            is_approved = self._rng.random() < 0.7
            self._tell(f"the question of job {question.job_id} gets the answer {is_approved}")
            with suppress(Conflict, NotFound):
                await self._client.questions.answer(question.id, is_approved)

    # -- the end -----------------------------------------------------------------------------------

    async def _settle(self) -> None:
        self._tell("the provider recovers")
        for order in self._orders.values():
            order.timeouts.clear()
        for release in self._apps:
            await self._start_worker(release)
        await asyncio.sleep(ROUND_S)
        cases = [each for each in self._cases if each.order.job_id]
        for number in range(LAST_ROUNDS):
            cases = [each for each in cases if await self._help_to_end(each, number)]
            if not cases:
                return
            if number == RESCUE_ROUND:
                await self._deploy(rescuing_release(self._apps, self._style))
            await asyncio.sleep(ROUND_S)

    async def _help_to_end(self, case: Case, round_number: int) -> bool:
        """Returns whether the order may still change."""
        status = await self._operator.status(case)
        self.statuses[case.order] = status
        if status == "failed" and round_number == 0:
            await self._operator.retry_plainly(case)
            return True
        if status in UNFINISHED and round_number == 1:
            await self._operator.cancel_plainly(case)
        elif status in UNFINISHED and round_number == RESCUE_ROUND + 1:
            await self._operator.resume_plainly(case)  # A stopped job may wait for ten minutes.
        return status in UNFINISHED
