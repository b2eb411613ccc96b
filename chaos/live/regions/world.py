"""A cluster of real processes in several regions, with TLS, a tenant, encryption and an outbox.

Every node is reached through two proxies, for Raft and for HTTP. A proxy looks up which process has
dialled it. Between processes of different regions it delays the data, or holds it back while the
regions are cut off from each other. The driver and its clients belong to no region.
"""

import asyncio
import json
import os
import re
import secrets
import shutil
import sqlite3
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from datetime import timedelta
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

from chaos.live.network.sockets import holds, inode_between
from chaos.live.processes import ROOT, WORKER, Child, NodeAddress, NodeChild, free_ports
from chaos.live.programs import region_tasks
from quorate import Client
from quorate.cli.access.certificates import Pair, issue, make_authority
from quorate.errors import QuorateError
from quorate.wire.tenants import Quotas

PATIENCE_S = 180.0  # Only a failed run waits this long. `scenarios.LIMITS` has the goals.
REPEATS_MAX = 5
# Refusals that an operator answers by repeating the command.
TRANSIENT = re.compile(r"try again|repeat the command|no leader at the moment|is not finished")
TENANT = "red"
VALID = timedelta(days=90)
CHUNK_BYTES = 1 << 18
CHUNKS_HELD_MAX = 512


class Ack(NamedTuple):
    """An acknowledged submission. A job that went through the outbox has no id."""

    label: str
    job_id: str
    sent_at: float
    at: float


class Start(NamedTuple):
    """The start of a job on a worker."""

    label: str
    job_id: str
    attempt: int
    at: float


class CommandError(Exception):
    """A `quorate` command failed. The message is its error output."""


def trust_new_authority(folder: Path) -> Pair:
    """Create a CA and make the child processes trust it."""
    authority = make_authority(2 * VALID)
    (folder / "ca.crt").write_bytes(authority.certificate_pem())
    os.environ["SSL_CERT_FILE"] = str(folder / "ca.crt")
    return authority


class Network:
    """The proxies. `region_of_pid` returns the region of each process that has one."""

    def __init__(self, one_way_s: float, region_of_pid: Callable[[], Mapping[int, str]]) -> None:
        self._one_way_s = one_way_s
        self._region_of_pid = region_of_pid
        self._whole = asyncio.Event()
        self._whole.set()
        self._servers: list[asyncio.Server] = []
        self._calls: set[asyncio.Task[Any]] = set()

    def cut(self) -> None:
        self._whole.clear()

    def heal(self) -> None:
        self._whole.set()

    async def listen(self, address: str, behind: str, region: str) -> None:
        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._calls.add(task)
            with suppress(OSError, asyncio.CancelledError):
                await self._connect(reader, writer, _port(behind), region)
            writer.transport.abort()
            self._calls.discard(task)

        self._servers.append(await asyncio.start_server(accepted, "127.0.0.1", _port(address)))

    async def _connect(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int, region: str
    ) -> None:
        inode = inode_between(*(writer.get_extra_info(n)[1] for n in ("peername", "sockname")))
        if not inode:  # The dialler has given up already.
            return
        is_far = any(
            holds(pid, inode) for pid, own in self._region_of_pid().items() if own != region
        )
        if is_far and not self._whole.is_set():
            # As in a real partition, the node never sees this attempt to connect.
            await _until_first(_discard(reader), self._whole.wait())
            return
        back, forth = await asyncio.open_connection("127.0.0.1", port)
        with closing(forth):
            carry = self._carry_far if is_far else _carry
            await _until_first(carry(reader, forth), carry(back, writer))

    async def _carry_far(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Delay each chunk without delaying the next one further, as a long cable does."""
        held: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_HELD_MAX)

        async def take() -> None:
            with suppress(OSError):
                while data := await reader.read(CHUNK_BYTES):
                    await held.put((time.monotonic() + self._one_way_s, data))
            await held.put((0.0, b""))
            await asyncio.Event().wait()

        async def give() -> None:
            while True:
                due, data = await held.get()
                await asyncio.sleep(due - time.monotonic())
                await self._whole.wait()
                if not data:
                    return
                writer.write(data)
                await writer.drain()

        await _until_first(take(), give())

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)


async def _carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(CHUNK_BYTES):
        writer.write(data)
        await writer.drain()


async def _discard(reader: asyncio.StreamReader) -> None:
    while await reader.read(CHUNK_BYTES):
        pass


async def _until_first(*works: Awaitable[object]) -> None:
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _write(path: Path, content: bytes) -> str:
    path.touch(0o600)
    path.write_bytes(content)
    return str(path)


class World:
    """Use as an async context manager. The nodes of `voters` start the cluster, and the nodes of
    `standby` join it as learners. Each of these lists names the region of one node."""

    def __init__(
        self,
        folder: Path,
        authority: Pair,
        voters: Sequence[str] = ("eu",) * 3,
        standby: Sequence[str] = ("us",) * 3,
        *,
        round_trip_s: float = 0.15,
        flags: Sequence[str] = (),
    ) -> None:
        folder.mkdir()
        self.folder = folder
        self.network = Network(round_trip_s / 2, self._region_of_pid)
        self._admin_key = ""
        self._ca_file = os.environ["SSL_CERT_FILE"]
        keys = f"{secrets.token_hex(32)}\n{TENANT}={secrets.token_hex(32)}\n"
        self.key_file = _write(folder / "encryption.key", keys.encode())
        self.region: dict[Child, str] = {}
        regions = [*voters, *standby]
        ports = [f"127.0.0.1:{port}" for port in free_ports(4 * len(regions))]
        self._places = [
            NodeAddress(raft, http, (), raft_proxy, http_proxy)
            for raft, http, raft_proxy, http_proxy in zip(*[iter(ports)] * 4, strict=True)
        ]
        self._peers = [place.advertise for place in self._places]
        self._voters = len(voters)
        self.nodes: list[NodeChild] = []
        for number, (place, region) in enumerate(zip(self._places, regions, strict=True)):
            own = [*flags, "--region", region, *self._tls_flags(authority, place, number)]
            own += ["--encryption-key-file", self.key_file, "--backup-folder", f"{folder}/backups"]
            own += ["--join"] * (number >= len(voters))
            node = NodeChild(number + 1, place, self._peers[: len(voters)], folder, own, {})
            node.url = f"https://{place.advertise_http}"
            self.nodes.append(node)
            self.region[node] = region
        self.urls = ",".join(node.url for node in self.nodes)
        self.acks: list[Ack] = []
        self.refusals: list[str] = []
        self.repeated_commands = self.replaced_voters = 0
        self._moved = count(1)
        self._fenced_folders: list[Path] = []  # of new voters, for the next `cluster lost`
        self._load: set[asyncio.Task[None]] = set()
        self._feeding: asyncio.Task[None] | None = None
        self._stack = AsyncExitStack()

    def _tls_flags(self, authority: Pair, place: NodeAddress, number: int) -> list[str]:
        pair = issue(authority, [place.advertise], [], VALID)
        cert = _write(self.folder / f"n{number + 1}.crt", pair.certificate_pem())
        key = _write(self.folder / f"n{number + 1}.key", pair.key_pem())
        flags = ["--raft-tls-ca", self._ca_file]
        for port in ("raft", "http"):
            flags += [f"--{port}-tls-cert", cert, f"--{port}-tls-key", key]
        return flags

    def _region_of_pid(self) -> dict[int, str]:
        return {child.pid: region for child, region in self.region.items() if child.is_running}

    def of(self, region: str) -> list[NodeChild]:
        return [node for node in self.nodes if self.region[node] == region]

    # -- life ------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        try:
            await self._start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def _start(self) -> None:
        for node, place in zip(self.nodes, self._places, strict=True):
            await self.network.listen(place.advertise, place.raft, self.region[node])
            await self.network.listen(place.advertise_http, place.http, self.region[node])
            await node.start()
        async with Client(
            self.nodes[0].url, tls_ca=self._ca_file, retry_seconds=PATIENCE_S
        ) as first:
            self._admin_key = (await first.access.init()).key
        self.admin = await self._client(self._admin_key)
        await self.admin.access.encrypt(TENANT)
        await self.admin.access.set_quotas(TENANT, Quotas(submissions_per_minute=None))
        await self.admin.secrets.set("password", "not for the log", tasks=["*"])
        self._key = (await self.admin.access.create("app", "admin", tenant=TENANT)).key
        for node in self.nodes[self._voters :]:
            await self.command("cluster", "add", node.node_id, "--learner")
        await self.until_whole()
        self.client = await self._client(self._key)
        self._outbox = self.folder / "outbox.db"
        await self.command("outbox", "create", f"sqlite:///{self._outbox}")
        for region in dict.fromkeys(self.region.values()):
            await self._hire(region)

    async def _client(self, key: str) -> Client:
        client = Client(self.urls, key=key, tls_ca=self._ca_file, retry_seconds=PATIENCE_S)
        return await self._stack.enter_async_context(client)

    def _client_of(self, node: NodeChild) -> Client:
        return Client(node.url, key=self._admin_key, tls_ca=self._ca_file, retry_seconds=0)

    async def _hire(self, region: str) -> None:
        argv = [*WORKER, "chaos.live.programs.region_tasks:app", "--name", region, "--slots", "64"]
        argv += ["--queues", "default", "--outbox", f"sqlite:///{self._outbox}"]
        env = {"QUORATE_NODES": self.urls, "QUORATE_KEY": self._key}
        env["REGIONS_BOOK"] = str(self.folder / "book")
        worker = Child(f"worker-{region}", argv, self.folder, env)
        self.region[worker] = region
        await worker.start()

        async def is_known() -> bool:
            found = await self.client.transport.json("GET", "/v1/workers")
            return any(each["name"] == region for each in found["items"])

        await self.until(f"the worker in {region}", is_known)

    async def __aexit__(self, *reason: object) -> None:
        tasks = [*self._load, *filter(None, [self._feeding])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.kill(list(self.region))
        await self._stack.aclose()
        await self.network.close()

    async def kill(self, children: Sequence[Child]) -> None:
        await asyncio.gather(*(child.kill() for child in children if child.is_running))

    # -- the operator ----------------------------------------------------------------------------

    async def command(self, *words: str) -> Any:
        """Run a `quorate` command as the cluster's admin, and return the JSON that it prints."""
        env = {"QUORATE_NODES": self.urls, "QUORATE_KEY": self._admin_key, "QUORATE_JSON": "1"}
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "quorate", *words, cwd=ROOT, env={**os.environ, **env},
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            printed, complaint = await process.communicate()
        except asyncio.CancelledError:
            process.kill()
            await process.wait()
            raise
        # The scenarios lose leases of locks too, which `cluster lost` lists but does not import.
        is_listed = [b"these changes were not" in line for line in complaint.splitlines()] == [True]
        if process.returncode and not is_listed:
            raise CommandError(f"{' '.join(words)}: {(complaint + printed).decode()[-3000:]}")
        return json.loads(printed.splitlines()[-1]) if printed.startswith(b"{") else None

    async def insist(self, *words: str) -> Any:
        """Run a command, and repeat it a few times if its refusal says so. Repeats are counted."""
        for _ in range(REPEATS_MAX):
            try:
                return await self.command(*words)
            except CommandError as error:
                if not TRANSIENT.search(str(error)):
                    raise
                self.repeated_commands += 1
                print(f"    repeating {str(error).strip()[:300]}", flush=True)
            await asyncio.sleep(1.0)
        return await self.command(*words)

    async def until(self, what: str, condition: Callable[[], Awaitable[object]]) -> None:
        give_up_at = time.monotonic() + PATIENCE_S
        while True:
            with suppress(QuorateError):
                if await condition():
                    return
            if time.monotonic() > give_up_at:
                raise TimeoutError(f"timed out waiting for {what}")
            await asyncio.sleep(0.1)

    async def status(self) -> dict[str, Any]:
        return await self.admin.cluster(consistency="leader")

    async def status_of(self, node: NodeChild) -> dict[str, Any]:
        async with self._client_of(node) as client:
            return await client.cluster()

    async def leader(self) -> NodeChild:
        """Waits for a leader. During a transfer of leadership, the status may name none."""
        leaders: list[NodeChild] = []

        async def find() -> list[NodeChild]:
            leader_id = (await self.status())["leader_id"]
            leaders.extend(node for node in self.nodes if node.node_id == leader_id)
            return leaders

        await self.until("a leader", find)
        return leaders[0]

    async def until_whole(self) -> None:
        """Wait until every node is a member that has caught up, and has the whole job history."""

        async def has_history(node: NodeChild) -> bool:
            async with self._client_of(node) as client:
                return not (await client.transport.json("GET", "/v1/cluster/history"))["lacks"]

        async def is_whole() -> bool:
            view = await self.status()
            members = [m for m in view["members"] if m["connected"] and m["region"]]
            is_near = all((m["lag_seconds"] or 0) < 0.8 for m in members)
            regions = view["regions"] or {"moving_to": "", "standby": []}
            has_standby = regions["standby"] or self._voters == len(self.nodes)
            is_calm = has_standby and not regions["moving_to"]
            return len(members) == len(self.nodes) and is_near and is_calm

        await self.until("all members to catch up", is_whole)
        await asyncio.sleep(1.0)  # The leader records the last member's region.
        for node in self.nodes:
            await self.until(f"the history of {node.name}", partial(has_history, node))

    async def bring_back(self, voter: NodeChild) -> None:
        """Follow the runbook for a new voter that has missed the end of a failover: start it, and
        replace its data folder if it is fenced."""
        await voter.start()

        async def is_decided() -> bool:
            if not voter.is_running:
                return (voter.data / "fenced").exists()
            view, current = await self.status_of(voter), await self.status()
            return bool(view["epoch"] == current["epoch"])

        await self.until(f"{voter.name} to join or to be fenced", is_decided)
        if not voter.is_running:
            self.replaced_voters += 1
            await self.insist("cluster", "remove", voter.node_id)
            self._fenced_folders.append(await self.start_empty(voter))
            await self.insist("cluster", "add", voter.node_id)

    async def recover(self, region: str) -> dict[str, Any]:
        """Follow the runbook after a failover: start the old nodes and see them fenced, submit the
        lost jobs again, and add the nodes as the new standby. Return the report of `lost`."""
        nodes = self.of(region)
        for node in nodes:
            if not node.is_running:
                await node.start()

        async def are_fenced() -> bool:
            return all((node.data / "fenced").exists() and not node.is_running for node in nodes)

        await self.until(f"the nodes of {region} to be fenced", are_fenced)
        paths, self._fenced_folders = [*(node.data for node in nodes), *self._fenced_folders], []
        folders = [word for path in paths for word in ("--data", str(path))]
        found: dict[str, Any] = await self.insist(
            "cluster", "lost", *folders, "--resubmit", "--encryption-key-file", self.key_file
        )
        for node in nodes:
            paths[paths.index(node.data)] = await self.start_empty(node)
            await self.insist("cluster", "add", node.node_id, "--learner")
        await self.until_whole()
        for path in paths:  # An hour would leave many gigabytes.
            await asyncio.to_thread(shutil.rmtree, path)
        return found

    async def start_empty(self, node: NodeChild) -> Path:
        """Start the node with an empty data folder, and return where the old folder is now."""
        moved = node.data.rename(f"{node.data}.old{next(self._moved)}")
        node.argv = [*node.argv, "--join", "--peers", ",".join(self._peers)]
        await node.start()
        return moved

    # -- the load --------------------------------------------------------------------------------

    def begin_load(self, per_second: float) -> None:
        """Submit jobs at this rate. Every tenth waits in a queue without workers, and every
        twentieth goes through the outbox."""

        async def feed() -> None:
            began = time.monotonic()
            for number in count():
                await asyncio.sleep(began + number / per_second - time.monotonic())
                task = asyncio.create_task(self._submit(number))
                self._load.add(task)
                task.add_done_callback(self._load.discard)

        self._feeding = asyncio.create_task(feed())

    async def _submit(self, number: int) -> None:
        sent_at, job_id = time.monotonic(), ""
        label = f"{'parked' if number % 10 == 0 else 'job'}-{number}"
        try:
            if number % 20 == 1:
                await asyncio.to_thread(self._write_to_outbox, label)
            else:
                queue = "parked" if number % 10 == 0 else "default"
                job_id = (await self.client.submit("mark", label, queue=queue)).id
        except QuorateError as error:
            self.refusals.append(f"{label}: {error!r}")
        else:
            self.acks.append(Ack(label, job_id, sent_at, time.monotonic()))

    def _write_to_outbox(self, label: str) -> None:
        with closing(sqlite3.connect(self._outbox, timeout=PATIENCE_S)) as database, database:
            region_tasks.mark.submit_sync(label, outbox=database)

    async def end_load(self) -> None:
        assert self._feeding is not None
        self._feeding.cancel()
        await asyncio.gather(*self._load)

    def starts(self) -> list[Start]:
        book = self.folder / "book"
        rows = map(str.split, book.read_text().split("\n")[:-1] if book.exists() else ())
        return [Start(label, job, int(attempt), float(at)) for label, job, attempt, at in rows]

    def longest_pause_s(self, since: float) -> float:
        """Return the longest time without an acknowledged submission since then."""
        times = [since, *(ack.at for ack in self.acks if ack.job_id and ack.at > since)]
        return max(after - before for before, after in pairwise(times))
