"""A random program has the same effects and the same refusals on one cell and on four.

Each cell has three simulated nodes. The program kills leaders, stops whole cells, deploys and rolls
back. Its callers repeat the requests that find a cell unavailable, and its effects are idempotent.

A second program changes the shard map while jobs with unique keys arrive.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import pytest

from chaos.sim.harness import Simulation, run_simulation, shut_down, simulated_cluster
from cluster.machine import invariants
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.services.jobs import moving_keys
from cluster.services.jobs.shard_placement import Shards
from quorate import (
    BatchRefused,
    BeginAgain,
    ByKey,
    Client,
    Conflict,
    Context,
    JobFailed,
    OutcomeUnknown,
    Scheduler,
    Unavailable,
    Worker,
)
from quorate.deploys.deploying import deploy
from quorate.testing.simulation.cluster import NODE_SETTINGS, Cluster, Quorum
from quorate.testing.simulation.global_patches import simulated_environment
from quorate.testing.simulation.node import LazyStorage, MemoryHistory
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.replicated_log import SimRaftGroup
from quorate.testing.simulation.worker import SimulatedWorker
from quorate.worker import ResultsUndelivered
from tests.cells.cell_rig import ADMIN
from tests.cells.sharded_shop import CUSTOMER, cell_of_job
from tests.nightly import size

STEPS = 30
CUSTOMERS = ("ann", "bob", "Zoë", "7", "customer1", "customer2", "customer3", "a/b")
REQUESTS = ("ship", "ship", "batch", "plain", "deposit", "refer", "move", "move", "link", "clone")
FAULTS = ("kill_leader", "stop_cell", "deploy", "roll_back")
MOVES = ("ship", "receipt", "event", "again", "none")
PATIENCE_S = size(60, 300)
ROUNDS = size(24, 60)
CHANGE_S = 0.08  # about as long as a change of the map takes


class Step(NamedTuple):
    """`choice` is a random number that selects among the variants of a kind."""

    kind: str
    number: int
    customer: str
    other: str
    choice: int


def random_program(seed: int) -> list[Step]:
    rng = Random(seed)
    kinds = rng.choices(REQUESTS, k=STEPS)
    places = sorted(rng.sample(range(1, STEPS), len(FAULTS)), reverse=True)
    faults = rng.sample(FAULTS, len(FAULTS))
    if faults.index("deploy") < faults.index("roll_back"):  # The last fault is inserted first.
        faults.reverse()
    for place, fault in zip(places, faults, strict=True):
        kinds.insert(place, fault)
    steps = []
    for number, kind in enumerate(kinds):
        customer = rng.choice(CUSTOMERS)
        other = rng.choice((customer, rng.choice(CUSTOMERS[:-1])))
        steps.append(Step(kind, number, customer, other, rng.randrange(600)))
    return steps


def make_shop(run: Run, **options: Any) -> SimpleNamespace:
    app = Scheduler(name="shop", shard_by="customer", retry_seconds=5, **options)

    def record(ctx: Context, customer: str | None, *effect: Any) -> None:
        run.effects.add((customer, *effect))
        if cell_of_job(ctx.job_id) != run.cell_of(customer):
            run.fail(f"{effect} of {customer} ran in {cell_of_job(ctx.job_id)}")

    @app.task(keys=CUSTOMER)
    async def ship(ctx: Context, customer: str | int, order: int) -> int:
        record(ctx, str(customer), "shipped", order)
        return order

    @app.task()
    async def receipt(ctx: Context, order: int) -> None:
        record(ctx, None, "receipt", order)

    @app.task(keys=CUSTOMER)
    async def account(ctx: Context, customer: str) -> None:
        for turn in count():
            message = await ctx.receive(("deposit", turn), int, timeout="30d")
            run.accounts[customer].add(ctx.job_id)
            record(ctx, customer, "deposit", message.payload)

    @app.task(keys=CUSTOMER)
    async def refer(customer: str, friend: str, order: int) -> None:
        await repeated(partial(app.messages.send, account.job(friend, key=friend), order))
        await repeated(partial(ship.submit, friend, order))
        await repeated(partial(receipt.submit, order))
        await repeated(partial(app.client.events.send, "referred", order))

    @app.on("referred")
    @app.task()
    async def count_referral(ctx: Context, event: str, body: Any) -> None:
        record(ctx, None, "referral", body)

    @app.task(keys=CUSTOMER)
    async def checkout(ctx: Context, customer: str, move: str, other: str, order: int) -> None:
        if move == "ship":
            await ctx.call("ship", ship, other, order)
        if move == "receipt":
            await ctx.call("receipt", receipt, order)
        if move == "event":
            await ctx.event("paid", timeout="1s")
        if move == "again":
            raise BeginAgain({"customer": other, "move": "none", "other": "", "order": order})
        record(ctx, customer, "checked out", order)

    return SimpleNamespace(app=app, **app.tasks)


async def repeated(call: Callable[[], Awaitable[Any]]) -> Any:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                return await call()
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(1)
            except BatchRefused as error:
                if all(isinstance(each, Conflict) for each in error.errors.values()):
                    raise
                await asyncio.sleep(1)


class Run(Simulation):
    """One program on one number of cells. Its methods with a `Step` are the kinds of steps."""

    def __init__(self, cluster: Cluster[LazyStorage], seed: int, cells: int) -> None:
        super().__init__(cluster.loop, echo=False)
        self.cluster = cluster
        self.effects = set[tuple[Any, ...]]()
        self.refusals = set[tuple[int, str]]()
        self.accounts = defaultdict[str, set[str]](set)  # The ids of each customer's accounts.
        self.jobs_by_key = defaultdict[str, set[str]](set)
        self.processes: list[SimulatedProcess] = []
        self.workers: list[SimulatedWorker] = []
        rng = Random(seed)
        cluster.loop.network.latency_s = partial(rng.uniform, 0.0005, 0.01)
        (key_file := cluster.folder / "admin.key").write_text(ADMIN)
        settings = NODE_SETTINGS | {"access_key_file": key_file}
        self.cells = {}
        for name in ("home", *(f"c{number}" for number in range(2, cells + 1))):
            group = SimRaftGroup(cast(Any, Quorum(cluster.loop)), rng, 3)
            storage = partial(LazyStorage, group, list[MemoryHistory]())
            self.cells[name] = cluster.add_nodes(f"{name}-", 3, storage, **settings)
        self.urls = [node.url for node in cluster.members[:6]]

    def has_ordered(self, message: str) -> bool:
        return "is sharded by" in message

    def cell_of(self, customer: str | None) -> str:
        return "home" if customer is None else self.map.cell_of(customer)

    async def run(self, program: list[Step]) -> None:
        await self._set_up()
        async with asyncio.TaskGroup() as callers:
            for step in program:
                if step.kind in FAULTS:
                    await getattr(self, step.kind)(step)
                else:
                    callers.create_task(self._request(step))
                await asyncio.sleep(step.choice % 5 * 0.02)
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.sleep(1)
            while not await repeated(self._is_idle):  # noqa: ASYNC110  (no real time passes)
                await asyncio.sleep(1)
        for nodes in self.cells.values():
            invariants.check_invariants(self.cluster.leader(nodes).raft.state)
        for subject, ids in (*self.accounts.items(), *self.jobs_by_key.items()):
            assert len(ids) == 1, f"the unique key {subject} has the jobs {ids}"

    async def _set_up(self) -> None:
        for node in self.cluster.members:
            node.boot()
        await asyncio.sleep(3)
        self.admin = Client(self.urls[:3], key=ADMIN)
        for name, nodes in [*self.cells.items()][1:]:
            await self.admin.cells.add(name, [node.url for node in nodes])
        await self._release("1")
        await self.admin.cells.shard("customer", [*self.cells])
        self.map = shard_map(self.cluster.leader(self.cells["home"]).raft.state)
        self.web = make_shop(self, nodes=self.urls, key=ADMIN)

    async def _is_idle(self) -> bool:
        found = [await self.admin.in_cell(each).queues.list() for each in self.cells]
        return not any(queue.ready or queue.running for each in found for queue in each)

    async def _request(self, step: Step) -> None:
        try:
            await repeated(partial(getattr(self, step.kind), step))
        except BatchRefused as refusal:
            self.refusals.update((step.number, f"{i}: {e}") for i, e in refusal.errors.items())
        except Conflict as refusal:
            assert refusal.code == "spans_shards", refusal
            self.refusals.add((step.number, str(refusal)))
        except JobFailed as failure:
            assert "is sharded by" in str(failure), failure
            self.refusals.add((step.number, str(failure).partition("The task")[2]))

    # -- requests --------------------------------------------------------------------------------

    async def ship(self, step: Step) -> None:
        """Several steps share each order, and so its unique key."""
        order = step.choice % 3
        key = (f"{order}/{step.other}", f"{order}/{step.other}", f"order-{order}")[step.number % 3]
        customer = 7 if step.customer == "7" else step.customer
        handle = await self.web.ship.submit(customer, -order, key=key, key_ttl="1h")
        self.jobs_by_key[key].add(handle.id)
        assert await handle.result() == -order

    async def batch(self, step: Step) -> None:
        jobs = [self.web.ship.job(each, step.number) for each in CUSTOMERS[: step.choice % 9]]
        await self.web.app.submit_many([*jobs, self.web.receipt.job(step.number)])

    async def plain(self, step: Step) -> None:
        """A client without the application's code, which knows the nodes of only one cell."""
        urls = [node.url for node in self._cell_for(step)]
        async with Client(urls, key=ADMIN, retry_seconds=5) as client:
            if step.choice % 3 == 0:
                await client.submit("receipt", {"order": step.number})
            key = f"plain-{step.number}/{step.other}"
            payload = {"customer": step.customer, "order": step.number}
            handle = await client.submit("ship", payload, key=key, key_ttl="1h")
            self.jobs_by_key[key].add(handle.id)
            assert await handle.result() == step.number

    async def deposit(self, step: Step) -> None:
        messages, account = self.web.app.messages, self.web.account
        await messages.send(account.job(step.customer, key=step.other), step.number)
        await self.admin.messages.send(ByKey("account", step.other), -step.number)

    async def refer(self, step: Step) -> None:
        friend = step.other.replace("/", "")
        await (await self.web.refer.submit(step.customer, friend, step.number)).result()

    async def move(self, step: Step) -> None:
        move = MOVES[step.choice % len(MOVES)]
        handle = await self.web.checkout.submit(step.customer, move, step.other, step.number)
        await handle.result()

    async def link(self, step: Step) -> None:
        ship, receipt = self.web.ship, self.web.receipt
        if step.choice % 4 == 0:
            first = await ship.submit(step.customer, step.number)
            await receipt.submit(step.number, depends_on=[first.id])
        elif step.choice % 4 == 1:
            await ship.submit(step.customer, step.number, locks=["stock"])
        else:
            follow_up = ship.job(step.other, -step.number)
            await ship.submit(step.customer, step.number, on_success=follow_up)

    async def clone(self, step: Step) -> None:
        handle = await self.web.ship.submit(step.customer, step.number, delay="1d")
        payload = {"customer": step.other, "order": step.number}
        await self.web.app.client.jobs.clone(handle.id, payload=payload)

    # -- faults and deploys ----------------------------------------------------------------------

    def _cell_for(self, step: Step) -> list[Any]:
        return [*self.cells.values()][step.choice % len(self.cells)]

    async def kill_leader(self, step: Step) -> None:
        if (leader := self.cluster.leader(self._cell_for(step))) is not None:
            leader.crash()
            self.cluster.later(1 + step.choice % 5, leader.boot)

    async def stop_cell(self, step: Step) -> None:
        for node in self._cell_for(step):
            node.crash()
            self.cluster.later(2 + step.choice % 9, node.boot)

    async def deploy(self, step: Step) -> None:
        await self._release("2")

    async def roll_back(self, step: Step) -> None:
        await self._release("1")

    async def _release(self, release: str) -> None:
        """Deploys to one cell after another, and replaces the workers."""
        earlier, self.workers = self.workers, []
        for cell in self.cells:
            app = make_shop(self, nodes=self.urls, key=f"{ADMIN}@{cell}").app
            await repeated(partial(deploy, app, self.admin.in_cell(cell), release=release))
            process = SimulatedProcess(f"worker{len(self.processes)}")
            worker = process.context.copy().run(ReleasedWorker, app, process, self, release)
            process.spawn(worker.run())
            self.processes.append(process)
            self.workers.append(worker)
        for worker in self.workers:
            await worker.registered.wait()
        for worker in earlier:
            worker.stop()


class ChangingMap(Run):
    """In each round, one keyed job races a change that moves its customer. Some rounds also kill a
    leader. Whether the change is refused or not, the key must still find that job."""

    async def race(self, seed: int) -> None:
        rng = Random(seed)
        await self._set_up()
        for number in range(ROUNDS):
            cells = [*{*self.cells} - {*await repeated(self._listed_cells)}] or ["home"]
            submit = partial(self._keyed_job, number)
            step = Step("kill_leader", number, "", "", rng.randrange(600))
            fault = partial(self.kill_leader, step) if number % 4 == 3 else self._listed_cells
            first, *_ = await asyncio.gather(
                after(rng.uniform(0, CHANGE_S), submit),
                after(0, partial(self._change, cells)),
                after(rng.uniform(0, CHANGE_S), fault),
            )
            assert await repeated(submit) == first, f"the key of round {number} has two jobs"
            await repeated(partial(self.admin.jobs.cancel, first, clean_up=False))
            await asyncio.sleep(6)

    async def _listed_cells(self) -> list[str]:
        return [each.name for each in (await self.admin.cells.shard_map()).cells]

    async def _change(self, cells: list[str]) -> None:
        try:
            await self.admin.cells.shard("customer", cells, accept=["ship", "account"])
        except Conflict:
            self.effects.add(("refused",))
        else:
            self.effects.add(("changed",))

    async def _keyed_job(self, number: int) -> str:
        key = f"{number}/{CUSTOMERS[1]}"
        if number % 2:
            job = self.web.account.job(CUSTOMERS[1], key=key, delay="1d")
            return str((await self.web.app.messages.send(job, 1)).job_id)
        return str((await self.web.ship.submit(CUSTOMERS[1], number, key=key, delay="1d")).id)


async def after(seconds: float, call: Callable[[], Awaitable[Any]]) -> Any:
    await asyncio.sleep(seconds)
    return await repeated(call)


class ReleasedWorker(SimulatedWorker):
    def __init__(self, app: Scheduler, process: SimulatedProcess, run: Run, release: str) -> None:
        Worker.__init__(self, app, name=process.name, release=release)
        self.process = process
        self._thread_scheduler = run.cluster.turns

    async def run(self) -> None:
        with suppress(ResultsUndelivered):  # It was stopped while its cell was down.
            await super().run()


def simulated(kind: type[Run], seed: int, cells: int, story: Callable[[Any], Any]) -> Run:
    with (
        simulated_cluster() as cluster,
        simulated_environment(cluster.clock, cluster.turns, seed),
    ):
        run = kind(cluster, seed, cells)
        failures = run_simulation(
            run, story(run), run.failures.copy, lambda: shut_down(cluster, *run.processes)
        )
    assert not failures, "; ".join(failures)
    return run


def outcome_of(seed: int, cells: int) -> tuple[set[Any], set[Any]]:
    """Returns the effects and the refusals of one program."""
    run = simulated(Run, seed, cells, lambda run: run.run(random_program(seed)))
    return run.effects, run.refusals


@pytest.mark.oracle
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(each, marks=pytest.mark.nightly) for each in range(1, 300))]
)
def test_one_cell_and_four_cells_agree(seed: int) -> None:
    effects, refusals = outcome_of(seed, cells=1)
    assert outcome_of(seed, cells=4) == (effects, refusals)
    assert refusals and Counter(each[1] for each in effects)["shipped"]


def test_the_program_notices_a_node_that_keeps_a_foreign_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Shards, "require_here", lambda self, cell: None)
    with pytest.raises(AssertionError):
        outcome_of(0, cells=4)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(each, marks=pytest.mark.nightly) for each in range(1, 50))]
)
def test_no_keyed_job_slips_between_the_check_and_the_change(seed: int) -> None:
    run = simulated(ChangingMap, seed, 2, lambda run: run.race(seed))
    assert ("changed",) in run.effects


def test_the_race_notices_a_cell_that_holds_back_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moving_keys, "_require_staying", lambda *_: None)
    with pytest.raises(AssertionError, match="has two jobs"):
        simulated(ChangingMap, 0, 2, lambda run: run.race(0))
