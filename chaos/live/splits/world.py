"""The processes of a scenario: the nodes of each cell, a worker for each tenant, and commands.

Clients and workers are given only the addresses of `home`, so they must find a moved tenant's cell
by themselves.
"""

import asyncio
import json
import os
import secrets
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

from chaos.live.processes import ROOT, Child, NodeChild, loopback_places
from quorate import Client
from quorate.cli.access.certificates import Pair, issue
from quorate.errors import QuorateError
from quorate.wire.tenants import Quotas

PATIENCE_S = 120.0
TENANTS = ("red", "blue", *(f"t{number}" for number in range(8)))
PROGRAMS = ROOT / "chaos/live/programs"
VALID = timedelta(days=90)


class Start(NamedTuple):
    """The start of a job on a worker."""

    label: str
    job_id: str
    attempt: int
    at: float


async def until(what: str, condition: Callable[[], Any], every_s: float = 0.1) -> None:
    """Wait until `condition()`, or the result of awaiting it, is true."""
    give_up_at = time.monotonic() + PATIENCE_S
    while True:
        with suppress(QuorateError):
            result = condition()
            if await result if isinstance(result, Awaitable) else result:
                return
        if time.monotonic() > give_up_at:
            raise TimeoutError(f"timed out waiting for {what}")
        await asyncio.sleep(every_s)


def _write(path: Path, content: bytes) -> str:
    path.touch(0o600)
    path.write_bytes(content)
    return str(path)


class Tenant:
    """A tenant with its client, its worker and a steady load."""

    def __init__(self, name: str, key: str, client: Client, book: Path) -> None:
        self.name, self.key, self.client, self.book = name, key, client, book
        self.acks: dict[str, tuple[str, float]] = {}  # by label: the job's id, and the time
        self.refusals: list[str] = []
        self.tasks: set[asyncio.Task[None]] = set()
        self._feeding: asyncio.Task[None] | None = None
        self._numbers = count()

    def begin_load(self, per_second: float) -> None:
        async def feed() -> None:
            began = time.monotonic()
            for number in count():
                await asyncio.sleep(began + number / per_second - time.monotonic())
                task = asyncio.create_task(self._submit(f"job-{next(self._numbers)}"))
                self.tasks.add(task)
                task.add_done_callback(self.tasks.discard)

        self._feeding = asyncio.create_task(feed())
        self.tasks.add(self._feeding)

    async def _submit(self, label: str) -> None:
        try:
            self.acks[label] = (await self.client.submit("mark", label)).id, time.monotonic()
        except QuorateError as error:
            self.refusals.append(f"{label}: {error!r}")

    async def flowing(self) -> None:
        """Wait until a job that is submitted from now on has started."""
        label = f"job-{next(self._numbers)}"
        await self._submit(label)
        await until(f"a job of {self.name}", lambda: self.starts(label))

    async def end_load(self) -> None:
        """Stop submitting, and check that every acknowledged job ran exactly once."""
        assert self._feeding is not None
        self._feeding.cancel()
        self.tasks.discard(self._feeding)
        await asyncio.gather(*self.tasks)
        assert not self.refusals, self.refusals[:5]

        def have_started() -> bool:
            return self.acks.keys() <= {start.label for start in self.starts()}

        await until(f"the jobs of {self.name} to start", have_started)
        ids = [job_id for job_id, _ in self.acks.values()]

        async def have_completed() -> bool:
            found = await self.client.jobs.status_many(ids)
            return [each.status for each in found] == ["completed"] * len(ids)

        await until(f"the jobs of {self.name} to complete", have_completed, 0.5)
        runs = Counter(start.label for start in self.starts() if start.label in self.acks)
        assert not (twice := [label for label, n in runs.items() if n > 1]), f"ran twice: {twice}"

    def starts(self, label: str = "") -> list[Start]:
        rows = map(str.split, self.book.read_text().split("\n")[:-1] if self.book.exists() else ())
        found = (Start(name, job, int(attempt), float(at)) for name, job, attempt, at in rows)
        return [start for start in found if label in ("", start.label)]

    def longest_pauses_s(self, since: float, until_s: float) -> tuple[float, float]:
        """Return the longest times without an acknowledged submission, and without a start."""

        def longest(times: Iterable[float]) -> float:
            inside = sorted(at for at in times if since < at < until_s)
            return max(after - before for before, after in pairwise([since, *inside, until_s]))

        acks = (at for _, at in self.acks.values())
        return longest(acks), longest(start.at for start in self.starts())


class World:
    """Use as an async context manager, and call `start_home` first."""

    admin: Client

    def __init__(self, folder: Path, authority: Pair, rate: float, release: Path = ROOT) -> None:
        """The workers, and the clients of `submit_apart`, come from the checkout `release`."""
        folder.mkdir()
        self.release = release
        self.folder, self.rate, self._authority = folder, rate, authority
        self.store = (folder / "outputs").as_uri()
        keys = [secrets.token_hex(32), *(f"{each}={secrets.token_hex(32)}" for each in TENANTS)]
        self._key_file = _write(folder / "encryption.key", "\n".join(keys).encode())
        self._secret = {"QUORATE_CLUSTER_SECRET": secrets.token_hex(16)}
        self.cells: dict[str, list[NodeChild]] = {}
        self.workers: dict[str, Child] = {}
        self.admin_key = ""
        self._children: list[Child] = []
        self._tenants: list[Tenant] = []
        self._numbers = count(1)
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *reason: object) -> None:
        tasks = [task for tenant in self._tenants for task in tenant.tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.kill(self._children)
        await self._stack.aclose()

    async def kill(self, children: Sequence[Child]) -> None:
        await asyncio.gather(*(child.kill() for child in children if child.is_running))

    def urls(self, cell: str = "home") -> str:
        return ",".join(node.url for node in self.cells[cell])

    async def start_nodes(self, cell: str, size: int, *, joins: str = "") -> list[NodeChild]:
        """Start the nodes of a cell. With `joins`, they wait to become learners of that cell."""
        places, nodes = loopback_places(size), list[NodeChild]()
        for place in places:
            number, pair = next(self._numbers), issue(self._authority, [place.raft], [], VALID)
            cert = _write(self.folder / f"n{number}.crt", pair.certificate_pem())
            key = _write(self.folder / f"n{number}.key", pair.key_pem())
            flags = ["--raft-tls-ca", os.environ["SSL_CERT_FILE"]]
            flags += ["--encryption-key-file", self._key_file]
            for port in ("raft", "http"):
                flags += [f"--{port}-tls-cert", cert, f"--{port}-tls-key", key]
            if joins:
                flags += ["--join", "--peers", ",".join(node.node_id for node in self.cells[joins])]
            peers = () if joins else [each.raft for each in places]
            node = NodeChild(number, place, peers, self.folder, flags, self._secret)
            node.url = f"https://{place.http}"
            nodes.append(node)
        self.cells[cell] = nodes
        self._children += nodes
        await asyncio.gather(*(node.start() for node in nodes))
        return nodes

    async def start_home(self, size: int) -> None:
        self.admin_key = await self._start_cluster("home", size)
        self.admin = await self.client(self.admin_key)

    async def add_cell(self, name: str) -> None:
        key = await self._start_cluster(name, 1)
        assert (await self.admin.cells.add(name, self.urls(name), key)).status == "ready"

    async def _start_cluster(self, cell: str, size: int) -> str:
        """Start a new cluster, and return its first admin key."""
        await self.start_nodes(cell, size)
        first = await self.client("", cell)
        key = (await first.access.init()).key
        await first.close()
        return key

    async def client(self, key: str, cell: str = "home") -> Client:
        urls, store = self.urls(cell), self.store
        client = Client(urls, key=key or None, retry_seconds=PATIENCE_S, large_outputs=store)
        return await self._stack.enter_async_context(client)

    async def tenant(self, name: str, cell: str = "home") -> Tenant:
        if cell != "home":
            await self.admin.cells.place(name, cell)
        await self.admin.access.encrypt(name)
        await self.admin.access.set_quotas(name, Quotas(submissions_per_minute=None))
        key = (await self.admin.access.create("app", "admin", tenant=name)).key
        tenant = Tenant(name, key, await self.client(key), self.folder / f"{name}.book")
        self._tenants.append(tenant)
        return tenant

    async def hire(self, tenant: Tenant, queues: str = "default", key: str = "") -> None:
        """Start a worker for the tenant, and wait until it has run a job."""
        argv = ["-m", "quorate", "worker", "split_tasks:app", "--slots", "64", "--queues", queues]
        env = {"QUORATE_NODES": self.urls(), "QUORATE_KEY": key or tenant.key}
        env |= {"SPLITS_BOOK": str(tenant.book), "QUORATE_LARGE_OUTPUTS": self.store}
        self.workers[tenant.name] = await self._start(f"worker-{tenant.name}", argv, env)
        await tenant.flowing()

    async def submit_apart(self, tenant: Tenant, cell: str, count: int) -> None:
        """Run jobs from a client in its own process, which knows only the nodes of `cell`."""
        labels = [f"apart-{next(self._numbers)}" for _ in range(count)]
        env = {"QUORATE_NODES": self.urls(cell), "QUORATE_KEY": tenant.key}
        await self.finish(await self._start("client", ["-m", "split_tasks", *labels], env))
        assert [len(tenant.starts(label)) for label in labels] == [1] * count

    async def _start(self, name: str, argv: list[str], env: dict[str, str]) -> Child:
        env = {**env, "PYTHONPATH": f"{self.release}{os.pathsep}{PROGRAMS}"}
        argv = [sys.executable, "-P", *argv]  # -P keeps this checkout out of the import path.
        child = Child(f"{name}-{next(self._numbers)}", argv, self.folder, env)
        self._children.append(child)
        await child.start()
        return child

    def another(self, name: str) -> World:
        """Return a separate world with the same options."""
        return World(self.folder / name, self._authority, self.rate, self.release)

    async def begin(self, *words: str, as_operator: bool = True) -> Child:
        """Start a `quorate` command with the admin's key."""
        env = {"QUORATE_NODES": self.urls(), "QUORATE_KEY": self.admin_key, "QUORATE_JSON": "1"}
        argv = [sys.executable, "-m", "quorate", *words]
        name = f"command-{next(self._numbers)}"
        command = Child(name, argv, self.folder, env if as_operator else self._secret)
        self._children.append(command)
        await command.start()
        return command

    async def finish(self, command: Child) -> Any:
        """Wait for a command to succeed, and return the JSON that it printed last."""
        code = await asyncio.wait_for(command.wait(), 2 * PATIENCE_S)
        printed = command.log_text()
        assert code == 0, printed[-2000:]
        last = printed.strip().rpartition("\n")[2]
        return json.loads(last) if last.startswith("{") else None

    async def begin_split(self, source: str, into: str, *tenants: Tenant) -> Child:
        members = ",".join(node.node_id for node in self.cells[into])
        names = ",".join(tenant.name for tenant in tenants)
        options = ("--into", into, "--tenants", names, "--members", members)
        return await self.begin("cells", "split", source, *options)

    async def split(self, source: str, into: str, *tenants: Tenant) -> None:
        ended = await self.finish(await self.begin_split(source, into, *tenants))
        assert ended["stage"] == "done", ended

    async def leader(self) -> NodeChild:
        leader_id = (await self.admin.cluster(consistency="leader"))["leader_id"]
        return next(node for node in self.cells["home"] if node.node_id == leader_id)

    async def ask(self, cell: str, path: str) -> Any:
        """Return what one cell answers to an admin."""
        key = f"{self.admin_key}@{cell}"
        async with Client(self.urls(cell), key=key, retry_seconds=PATIENCE_S) as client:
            return await client.transport.json("GET", path)

    def require_quiet_logs(self) -> None:
        for child in self._children:
            lines = child.log_text().splitlines()
            bad = [line for line in lines if " CRITICAL " in line or " ERROR quorate" in line]
            assert not bad, f"{child.name}: {bad[0]}"
