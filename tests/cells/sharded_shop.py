"""An application that is sharded by customer, and a rig that runs it on several cells."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.stored.cells.tables import ID_RANGE_BITS
from quorate import Argument, BeginAgain, Client, Context, Scheduler, Worker
from quorate.deploys.deploying import deploy
from tests.cells.cell_rig import ADMIN, Cells, running_cells, until

CUSTOMER = {"customer": Argument("customer")}
Ledger = Counter[tuple[Any, ...]]


def cell_of_job(job_id: object) -> str:
    number = int(str(job_id)) >> ID_RANGE_BITS
    return f"c{number + 1}" if number else "home"


def make_shop(
    ledger: Ledger, *, shards_receipts: bool = False, shards_accounts: bool = True, **options: Any
) -> SimpleNamespace:
    """Returns the application and its tasks. Each effect in `ledger` ends with its cell."""
    app = Scheduler(**{"name": "shop", "shard_by": "customer"} | options)

    def record(ctx: Context, *effect: Any) -> None:
        ledger[*effect, cell_of_job(ctx.job_id)] += 1

    @app.task(keys=CUSTOMER)
    async def ship(ctx: Context, customer: str, order: int) -> int:
        record(ctx, "shipped", customer, order)
        return order

    @app.task(keys=CUSTOMER if shards_receipts else None)
    async def receipt(ctx: Context, customer: str) -> None:
        record(ctx, "receipt", customer)

    @app.task(keys=CUSTOMER if shards_accounts else None)
    async def account(ctx: Context, customer: str) -> int:
        balance = 0
        for turn in count():
            message = await ctx.receive(("cents", turn), int, timeout="30d")
            if message is None or not message.payload:
                break
            balance += message.payload
            await ctx.reply(message, balance)
        return balance

    @app.task(keys=CUSTOMER)
    async def refer(customer: str, friend: str) -> None:
        await app.messages.send(account.job(friend, key=friend), 5)
        await ship.submit(friend, 0)
        await receipt.submit(customer)
        await app.client.events.send("referred", {"customer": friend})

    @app.on("referred")
    @app.task()
    async def count_referral(ctx: Context, event: str, body: Any) -> None:
        record(ctx, "referral", body["customer"])

    @app.task(keys=CUSTOMER, max_retries=0)
    async def checkout(ctx: Context, customer: str, move: str = "", other: str = "") -> Any:
        return await make_move(ctx, move, other)

    @app.task(max_retries=0)
    async def audit(ctx: Context, move: str, other: str) -> Any:
        return await make_move(ctx, move, other)

    async def make_move(ctx: Context, move: str, other: str) -> Any:
        if move == "ship":
            return await ctx.call("ship", ship, other, 1)
        if move == "receipt":
            return await ctx.call("receipt", receipt, other)
        if move == "event":
            return await ctx.event("paid", timeout="5s") is not None
        if move == "ask":
            return await ctx.ask("ship it?", bool, timeout="1d")
        if move == "again":
            raise BeginAgain({"customer": other})
        return "done"

    @app.task(keys=CUSTOMER, max_retries=0)
    async def bounce(customer: str, order: int = 0) -> None:
        raise ValueError("the address is unknown")

    return SimpleNamespace(app=app, **app.tasks)


class Shop:
    """The shop on running cells. `web` is the copy that a web process would import."""

    def __init__(self, cells: Cells, stack: AsyncExitStack) -> None:
        self.cells = cells
        self.ledger = Ledger()
        self.workers: list[Worker] = []
        self._stack = stack
        self.admin = Client(cells.url("home"), key=ADMIN)
        stack.push_async_callback(self.admin.close)
        self.web = self.load()

    def load(self, **options: Any) -> SimpleNamespace:
        usual = {"nodes": self.cells.url("home"), "key": ADMIN}
        copy = make_shop(self.ledger, **usual | options)
        self._stack.push_async_callback(copy.app.close)
        return copy

    async def deploy(self, release: str = "1", accept: Sequence[str] = (), **options: Any) -> None:
        for cell in self.cells.nodes:
            client = self.admin.in_cell(cell)
            await deploy(self.load(**options).app, client, release=release, accept=accept)

    async def start_worker(self, cell: str, release: str = "1", **options: Any) -> Worker:
        app = self.load(key=f"{ADMIN}@{cell}", **options).app
        worker = await self._stack.enter_async_context(Worker(app, release=release))
        await worker.registered.wait()
        self.workers.append(worker)
        return worker

    async def start_workers(self) -> None:
        for cell in self.cells.nodes:
            await self.start_worker(cell)

    async def shard(self, *names: str, accept: Sequence[str] = ()) -> Any:
        return await self.admin.cells.shard("customer", names or [*self.cells.nodes], accept=accept)

    def cell_of(self, customer: str) -> str:
        return shard_map(self.cells.nodes["home"].raft.state).cell_of(customer)

    def customer_in(self, cell: str, skip: int = 0) -> str:
        names = (name for number in count() if self.cell_of(name := f"customer{number}") == cell)
        return [next(names) for _ in range(skip + 1)][-1]

    def effects(self, kind: str) -> list[tuple[Any, ...]]:
        return sorted(each[1:] for each in self.ledger.elements() if each[0] == kind)

    def submitted(self) -> dict[str, int]:
        return {name: node.raft.state.totals.submitted for name, node in self.cells.nodes.items()}

    def forwarded(self) -> int:
        routers = (node.parts.cells._router for node in self.cells.nodes.values())
        return sum(router.forwarded.total() for router in routers)

    async def settle(self) -> None:
        """Waits until no job is ready or running."""
        await asyncio.sleep(1)

        async def is_idle() -> bool:
            found = [await self.admin.in_cell(each).queues.list() for each in self.cells.nodes]
            return not any(queue.ready or queue.running for each in found for queue in each)

        await until(is_idle)


@asynccontextmanager
async def running_shop(
    folder: Path, *cells: str, is_sharded: bool = True, has_workers: bool = True
) -> AsyncIterator[Shop]:
    """Deploys the shop to `home` and these cells."""
    async with running_cells(folder, *cells, has_tls=False) as running, AsyncExitStack() as stack:
        shop = Shop(running, stack)
        await shop.deploy()
        if has_workers:
            await shop.start_workers()
        if is_sharded:
            await shop.shard()
        yield shop
