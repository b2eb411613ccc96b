"""Tests upgrades from the real earlier releases: node by node, and with all nodes stopped."""

import asyncio
import json
import secrets
import subprocess
import sys
from asyncio.subprocess import Process
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from chaos.live.processes import NODE, ROOT, Child, LocalCluster, NodeChild, loopback_places
from cluster.machine.feature_level_support import HIGHEST_LEVEL, OLDEST_SERVED_LEVEL
from quorate import Client, Conflict
from tests.e2e.conftest import FLAGS, QUICK_FAILOVER, quorate
from tests.nightly import size
from tests.releases import LAST_RELEASE, RELEASES, unpack

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(600)]

APP = "tests.e2e.upgraded_tasks"
EFFECTS = ("mail", "charge", "ship")
ORDERS_PER_SECOND = size(3, 10)  # of each customer
READY_S = 90.0  # A start is mostly imports, and test machines are busy.
STOPPED_UPGRADE = "stop every node, standby and cell"


async def launch_from(
    source: Path, argv: Sequence[str], log_path: Path, env: Mapping[str, str]
) -> Process:
    """Starts a process with the product in `source`, and with the tests of this checkout."""
    words = [str(source / "node.py") if word == str(NODE) else word for word in argv]
    with log_path.open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *words,
            stdout=log,
            stderr=log,
            cwd=source,
            env={**env, "PYTHONPATH": f"{source}:{ROOT}"},
        )


def source_of(release: str, folder: Path) -> Path:
    source = unpack(RELEASES[release], folder / release, "node.py", "cluster", "quorate")
    # Otherwise three nodes would compile the same modules at the same time.
    subprocess.run([sys.executable, "-c", "import cluster.main"], cwd=source, check=True)
    return source


async def restart(node: NodeChild, source: Path) -> None:
    assert await node.stop() == 0, node.log_text()[-2_000:]
    node.launch = partial(launch_from, source)
    await node.start()


def level_on_disk(node: NodeChild) -> int:
    return int(json.loads((node.data / "feature-level.json").read_text())["level"])


async def until_logged(cluster: LocalCluster, nodes: Sequence[NodeChild], text: str) -> None:
    async def is_logged() -> bool:
        return any(text in node.log_text() for node in nodes)

    await cluster.until(is_logged, f"the message {text!r}", READY_S)


async def until_level(cluster: LocalCluster, level: int) -> None:
    async def is_reached() -> bool:
        return {*map(level_on_disk, cluster.nodes)} == {level}

    await cluster.until(is_reached, f"level {level} on all nodes", READY_S)


@pytest.mark.parametrize(
    ("release", "cap"),
    [("0.8.0", []), pytest.param("0.9.0", ["--feature-level-max=18"], marks=pytest.mark.nightly)],
)
async def test_the_level_of_an_older_cluster_rises_only_once_no_older_node_answers(
    tmp_path: Path, release: str, cap: list[str]
) -> None:
    launch = partial(launch_from, source_of(release, tmp_path))
    async with (
        LocalCluster(tmp_path, flags=[*QUICK_FAILOVER, *cap], launch=launch) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        first, second, third = cluster.nodes
        for node in cluster.nodes:
            node.argv = [word for word in node.argv if word not in cap]
        jobs = [await client.submit("charge", key="order-7")]

        await restart(first, ROOT)
        await until_logged(cluster, [first], STOPPED_UPGRADE)
        async with Client([second.url, third.url], retry_seconds=60) as of_old_nodes:
            jobs.append(await of_old_nodes.submit("ship"))

        await restart(second, ROOT)
        await until_logged(cluster, [first, second], f"still runs on {third.raft}")
        assert all(node.is_running and level_on_disk(node) == 18 for node in cluster.nodes)
        for path in ("/readyz", "/v1/jobs?consistency=stale"):
            assert (await cluster.request("GET", path, second))[0] == 503

        await restart(third, ROOT)
        await until_level(cluster, OLDEST_SERVED_LEVEL)
        assert (await client.submit("charge", key="order-7")).id == jobs[0].id
        assert {job.job_id async for job in client.jobs.iterate()} == {job.id for job in jobs}


class Site:
    """The cell `home` on the last release, with workers and customers."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.old = source_of(LAST_RELEASE, folder)
        self.admin_key = f"qrt_0_{secrets.token_hex(32)}"
        (key_file := folder / "admin.key").write_text(self.admin_key)
        self._flags = [*FLAGS, f"--access-key-file={key_file}"]
        self._flags += [f"--cluster-secret={secrets.token_hex(16)}"]
        self.customers: list[Child] = []

    async def start(self) -> None:
        self.home = await self._cell("home", "--region=eu")
        self.admin = await self._stack.enter_async_context(Client(self.home.urls, retry_seconds=60))
        self._keys = {self.home: self.admin_key}

    async def add_standby_and_cell(self) -> None:
        """Adds a standby to `home`, and the cell `c2` with a tenant."""
        self.c2 = await self._cell("c2")
        (place,) = loopback_places(1)
        flags = [*self._flags, "--region=us", "--join"]
        peers = [node.raft for node in self.home.nodes]
        self.standby = NodeChild(4, place, peers, self.home.folder, flags, {})
        self.standby.launch = partial(launch_from, self.old)
        self.home.nodes.append(self.standby)
        await self.standby.start()
        await self.admin.members.add(self.standby.raft, learner=True)
        await self.home.ready(READY_S)
        await self.admin.cells.add("c2", self.c2.urls)
        await quorate("cells", "place", "red", "c2", "--nodes", self.home.urls)
        red = await self.admin.access.create("red", "admin", tenant="red")
        await quorate("access", "quotas", "red", "--submissions=none", "--nodes", self.home.urls)
        self._keys[self.c2] = red.key

    async def _cell(self, name: str, *flags: str) -> LocalCluster:
        (folder := self.folder / name).mkdir()
        launch = partial(launch_from, self.old)
        cell = LocalCluster(folder, flags=[*self._flags, *flags], launch=launch)
        return await self._stack.enter_async_context(cell)

    async def start_programs(self, source: Path, label: str) -> list[Child]:
        """Starts a worker and a customer for each cell, and returns the workers."""
        workers = []
        for cell, key in self._keys.items():
            env = {"E2E_FOLDER": str(self.folder), "QUORATE_NODES": cell.urls, "QUORATE_KEY": key}
            name = f"{label}-{cell.folder.name}"
            worker = ["-m", "quorate", "worker", f"{APP}:app", "--slots=50", f"--release={label}"]
            workers.append(await self._run(f"worker-{name}", worker, source, env))
            customer = ["-m", APP, name, str(ORDERS_PER_SECOND)]
            self.customers.append(await self._run(name, customer, source, env))
        return workers

    async def _run(self, name: str, words: list[str], source: Path, env: dict[str, str]) -> Child:
        child = Child(name, [sys.executable, *words], self.folder, env)
        child.launch = partial(launch_from, source)
        await child.start()
        self._stack.push_async_callback(child.kill)
        return child

    def lines(self, file: str) -> list[str]:
        path = self.folder / file
        return path.read_text().split("\n")[:-1] if path.exists() else []

    async def take_orders(self) -> None:
        """Returns once each customer has placed further orders for a second."""
        before = self._orders_by_customer()

        async def are_placed() -> bool:
            placed = self._orders_by_customer() - before
            return all(placed[each.name] >= ORDERS_PER_SECOND for each in self.customers)

        await self.home.until(are_placed, "orders of all customers", READY_S)

    def _orders_by_customer(self) -> Counter[str]:
        return Counter(order.rpartition("-")[0] for order in self.lines("orders"))

    async def finished(self, cell: LocalCluster) -> dict[str, int]:
        """Waits until the cell's jobs have ended. Without the key's suffix, `home` would answer."""
        counts: dict[str, int] = {}
        async with Client(cell.urls, key=f"{self.admin_key}@{cell.folder.name}") as client:

            async def have_ended() -> bool:
                counts.update((await client.stats())["jobs_by_status"])
                return counts["pending"] + counts["running"] == 0

            await cell.until(have_ended, "all jobs to end", READY_S)
        return counts

    async def roll(self, cell: LocalCluster, node: NodeChild, source: Path) -> None:
        await restart(node, source)
        await cell.ready(READY_S)
        await self.take_orders()

    async def assert_each_effect_happened_once(self) -> None:
        """Stops the customers, and waits for their orders."""
        (self.folder / "stop").touch()
        assert {await customer.wait() for customer in self.customers} == {0}
        for cell in self._keys:
            assert (await self.finished(cell))["failed"] == 0
        orders = self.lines("orders")
        expected = [f"{effect} {order}" for order in orders for effect in EFFECTS]
        assert Counter(self.lines("effects")) == Counter(expected)
        for cell in self._keys:
            await cell.until(partial(has_one_digest, cell), "equal states on all nodes")
        print(f"{len(orders)} orders")

    async def old_command(self, *argv: str) -> None:
        """Runs the command line of the last release."""
        command = await self._run("command", ["-m", "quorate", *argv], self.old, {})
        assert await command.wait() == 0, command.log_text()


async def test_three_nodes_and_their_workers_follow_the_upgrade_page_under_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncExitStack() as stack:
        site = Site(tmp_path, stack)
        monkeypatch.setenv("QUORATE_KEY", site.admin_key)
        await site.start()
        home, admin = site.home, site.admin
        monkeypatch.setenv("QUORATE_NODES", home.urls)
        (old_worker,) = await site.start_programs(site.old, "old")
        await site.take_orders()

        await site.old_command("cluster", "status")
        await quorate("rehearse", "--for", "2s")
        await site.old_command("cluster", "backup", str(tmp_path / "before-upgrade.tar"))
        leader = await home.leader()
        first, second = (node for node in home.nodes if node is not leader)
        await site.roll(home, first, ROOT)
        members = (await home.get("/v1/cluster?consistency=stale", first))["members"]
        levels = Counter(member["feature_levels"][-1] for member in members)
        assert levels == {HIGHEST_LEVEL: 1, OLDEST_SERVED_LEVEL: 2}
        await site.roll(home, second, ROOT)
        await site.roll(home, leader, ROOT)
        await site.old_command("cluster", "status")

        await quorate("apps", "plan", f"{APP}:app", "--release=new")
        await quorate("apps", "deploy", f"{APP}:app", "--release=new", "--canary")
        await site.start_programs(ROOT, "new")

        async def have_both_releases() -> bool:
            workers = await admin.workers.list()
            return {worker.labels["quorate.release"] for worker in workers} == {"old", "new"}

        await home.until(have_both_releases, "workers of both releases", READY_S)
        await site.take_orders()
        assert await old_worker.stop() == 0
        await quorate("apps", "promote", "shop", "new")

        await until_level(home, OLDEST_SERVED_LEVEL)
        await quorate("cluster", "upgrade", "--dry-run")
        await quorate("cluster", "upgrade")
        await until_level(home, HIGHEST_LEVEL)
        await site.take_orders()
        await site.assert_each_effect_happened_once()


@pytest.mark.nightly
async def test_cells_and_a_standby_are_upgraded_node_by_node_under_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncExitStack() as stack:
        site = Site(tmp_path, stack)
        monkeypatch.setenv("QUORATE_KEY", site.admin_key)
        await site.start()
        await site.add_standby_and_cell()
        home, c2 = site.home, site.c2
        monkeypatch.setenv("QUORATE_NODES", home.urls)
        old_workers = await site.start_programs(site.old, "old")
        await site.take_orders()

        await site.roll(home, home.nodes[0], ROOT)
        await site.start_programs(ROOT, "new")
        await site.roll(home, home.nodes[0], site.old)  # The way back is still open.
        for node in home.nodes[:-1]:
            await site.roll(home, node, ROOT)
        with pytest.raises(Conflict, match=f"{site.standby.raft} supports only feature levels"):
            await site.admin.upgrade()
        await site.roll(home, site.standby, ROOT)
        await site.admin.upgrade()
        await until_level(home, HIGHEST_LEVEL)
        for node in c2.nodes:
            await site.roll(c2, node, ROOT)
        await until_level(c2, OLDEST_SERVED_LEVEL)
        await quorate("cluster", "upgrade", "--cell", "c2")
        await until_level(c2, HIGHEST_LEVEL)
        await site.take_orders()

        await restart(c2.nodes[0], site.old)
        assert await c2.nodes[0].wait() == 1
        assert f"the data is at feature level {HIGHEST_LEVEL}" in c2.nodes[0].log_text()
        c2.nodes[0].launch = partial(launch_from, ROOT)
        await c2.start_nodes()
        assert [await worker.stop() for worker in old_workers] == [0, 0]
        await site.take_orders()

        await site.assert_each_effect_happened_once()


async def has_one_digest(cell: LocalCluster) -> bool:
    return len({(await cell.get("/v1/cluster", node))["digest"] for node in cell.nodes}) == 1
