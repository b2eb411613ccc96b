"""Plays a night of billing: a scheduled workflow charges each customer in a fan-out, some items
fail, and an operator repairs the date with random commands, each after its dry run."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

from quorate import Context, NonRetryable, Scheduler
from quorate.errors import Conflict
from tests.quorate.durable.payment_code import CHARGE
from tests.quorate.durable.payment_ledger import ChargeCode, Order, Previewed
from tests.quorate.durable.payment_previews import claim_of
from tests.quorate.observed_nodes import ObservedCluster

CUSTOMERS = (101, 102, 103)
REPAIRS = 3
RUN_S = 2


class Billing:
    def __init__(self, cluster: ObservedCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = rng = Random(f"billing {seed}")
        self._app = Scheduler(cluster.urls, name="billing")
        self._outages = {number: rng.choice([0, 0, 1, 2]) for number in CUSTOMERS}
        self.orders = {
            number: Order(number, 1, False, 0.01, Counter(charge=rng.choice([0, 0, 1])))
            for number in CUSTOMERS
        }
        self._declare(has_undo=rng.random() < 0.25, has_teardown=rng.random() < 0.5)

    def _declare(self, *, has_undo: bool, has_teardown: bool) -> None:
        flow = self._app.workflow("billing")
        code = ChargeCode(("charge",), has_undo)

        @flow.task()
        async def customers() -> list[int]:
            return [*CUSTOMERS]

        @flow.task(each=customers, max_retries=0, max_parallel=self._rng.choice([1, 3]))
        async def bill(number: int, ctx: Context) -> None:
            order = self.orders[number]
            order.job_id = ctx.job_id
            paying = ctx.with_options(undo=order.refund) if has_undo else ctx
            with order.step(CHARGE):
                await paying.run("charge", order.charge, CHARGE, 900, number, code)
            await ctx.run("invoice", self._invoice, number)

        async def disconnect() -> None:
            pass

        if has_teardown:
            flow.task(after=bill, teardown_of=customers)(disconnect)
        self._app.cron("0 3 * * *")(flow)

    async def _invoice(self, number: int) -> None:
        if self._outages[number]:
            self._outages[number] -= 1
            raise NonRetryable("the printer is down")

    async def play(self) -> None:
        self._cluster.app = self._app
        worker = await self._cluster.start_worker()
        try:
            await asyncio.sleep(RUN_S)
            day = (datetime.now(UTC) - timedelta(days=2)).date().isoformat()
            await self._app.client.schedules.backfill("billing", day, day)
            await asyncio.sleep(RUN_S)
            assert all(order.record for order in self.orders.values())
            for _ in range(REPAIRS):
                await self._repair(*await self._choose({"from": day, "to": day}))
        finally:
            worker.stop()
            await worker.task
            await self._app.close()

    async def _choose(self, dates: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        runs = (await self._app.client.workflows.list(name="billing")).items
        run = f"workflows/{max(int(each.id) for each in runs)}"
        items = {"filter": {"name": "billing.bill"}}
        commands: list[tuple[str, dict[str, Any]]] = [
            (f"{run}/retry", {}),
            (f"{run}/retry", {"keep_items": True}),
            (f"{run}/retry", {"failed_only": False}),
            (f"{run}/rerun", {"steps": ["bill"]}),
            ("schedules/billing/rerun", dates | {"only_failed": True}),
            ("schedules/billing/backfill", dates | {"skip_succeeded": True}),
            ("dlq/replay", {**items, "failed_steps": "repeat"}),
            ("dlq/replay", {**items, "from_step": self._rng.choice(["charge", "invoice"])}),
        ]
        return self._rng.choice(commands)

    async def _repair(self, path: str, body: dict[str, Any]) -> None:
        send = self._app.client.transport.json
        try:
            preview = (await send("POST", f"/v1/{path}", body | {"dry_run": True}))["preview"]
        except Conflict as refusal:
            self._cluster.world.tell(f"refused: {path} {body}: {refusal}")
            return
        self._cluster.world.tell(f"{path} {body}: {preview}")
        claims = {}
        for order in self.orders.values():
            claim = claim_of(preview, order.job_id, ["charge"])
            order.record.append(claim if claim.action else Previewed("kept", is_marked=False))
            claims[order] = claim.action, len(order.record)
        answer = await send("POST", f"/v1/{path}", body | {"confirm": preview["digest"]})
        assert answer["preview"]["work"] == preview["work"]
        await asyncio.sleep(RUN_S)
        for order, (action, position) in claims.items():
            assert action in ("", "kept") or order.record[position:], "a charge was not repeated"
