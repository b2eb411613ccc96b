"""Gives the leader, and then a follower, each sickness that a health check should find.

Each time, `problems` must name that node within a minute, Prometheus must fire, and another node
must lead. One client meanwhile submits job after job through nginx and repeats nothing, and under
1 % of its requests may fail. At the end, a change of the secret by three rolling restarts must
raise no alert.
"""

import asyncio
import itertools
import os
import secrets
import shutil
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from chaos.live.processes import NodeChild, free_ports
from chaos.live.production import ledger, prometheus
from chaos.live.production.rig import PATIENCE_S, Rig
from chaos.live.testbed import ext4_volume

# Each sickness has the name of its check, and causes this kind of problem on the leader.
SICKNESSES = {
    "leader_contact": "node_missing",
    "api_reach": "api_unreachable",
    "lag": "node_lagging",
    "disk_room": "disk_full",
    "memory_room": "memory_full",
    "disk_answers": "disk_hanging",
    "snapshots": "snapshots_failing",
    "history": "history_failing",
    "digest": "node_diverged",
}
STEPS = (*SICKNESSES, "secret")
NOTICED_S = 60
FAILED_SHARE_MAX = 0.01
PAUSE_S = 0.04
QUEUE = "blue.default"
VOLUME_MB = 1024
SETTLING_S = 10
NGINX_RETURN_S = 5  # for which nginx leaves a failed node out


@dataclass
class Sick:
    steps: Sequence[str] = STEPS

    async def run(self, folder: Path, programs: Path) -> list[str]:
        ward = Ward(folder, programs, ["--memory-limit-mb=512"])
        with ExitStack() as volumes:
            for node in ward.nodes:
                volumes.enter_context(ext4_volume(node.data, VOLUME_MB))
                ward.tell(node, "")
            async with ward.running():
                try:
                    await self._run_steps(ward)
                except TimeoutError as error:
                    ward.faults.append(f"{error}; the problems are {await ward.problems()}")
                cancellation = {"filter": {"queue": QUEUE, "name": "archive"}}
                await ward.request("POST", "/v1/jobs/cancel", json=cancellation)
                await ward.check()
        return ward.faults

    async def _run_steps(self, ward: Ward) -> None:
        await ward.start_monitoring()
        await ward.start_worker()
        await ward.add_backlog()
        await asyncio.sleep(SETTLING_S)
        for step in self.steps:
            if step == "secret":
                await ward.change_secret()
                continue
            node = await ward.leader()
            await ward.treat(node, step, "leader")
            await ward.treat(node, step, "follower")


class Ward(Rig):
    """The rig with Prometheus, and with nodes that can be made sick."""

    poll_s = 1.0
    node_program = Path(__file__).with_name("sick_node.py")
    _orders = itertools.count()

    async def start_web(self, name: str) -> None:
        """The shop's SDK would hide failed requests by repeating them."""

    async def start_monitoring(self) -> None:
        key = self.folder / "viewer.key"
        async with self.admin() as admin:
            key.write_text((await admin.access.create("prometheus", role="viewer")).key)
            await admin.alerts.set("problems", "problems", 1, quiet=0)
        (port,) = free_ports(1)
        self._query_url = f"http://127.0.0.1:{port}/api/v1/query"
        nodes = [node.http for node in self.nodes]
        argv = prometheus.configure(self.folder, port, nodes, key, self._certificates.ca)
        await self.start_process("prometheus", *argv)
        await self.until(lambda: self._is_listening(port), "Prometheus")

    async def add_backlog(self) -> None:
        """Adds 5,000 delayed jobs of 2 KB, so that a full leader would refuse their queue."""
        options = {"name": "archive", "queue": QUEUE, "delay_seconds": 86_400}
        for _ in range(20):
            orders = [
                {"id": "", "text": secrets.token_hex(1000), "checksum": 0} for _ in range(250)
            ]
            jobs = [{**options, "payload": {"order": order}} for order in orders]
            status, answer = await self.request("POST", "/v1/jobs/batch", json=jobs)
            assert status in (200, 201), answer

    async def _fired(self, seconds: int = 0) -> list[dict[str, str]]:
        """Returns the labels of the rules that fire now, or have fired within `seconds`."""
        query = 'ALERTS{alertstate="firing"}' + (f"[{seconds}s]" if seconds else "")
        async with self._customers.get(self._query_url, params={"query": query}) as response:
            return [each["metric"] for each in (await response.json())["data"]["result"]]

    async def problems(self) -> set[tuple[str, str]]:
        """Returns the kind and subject of each critical problem."""
        items = (await self.get("/v1/problems"))["items"]
        return {(each["kind"], each["subject"]) for each in items if each["severity"] == "critical"}

    async def _is_quiet(self) -> bool:
        return not (await self.problems() or await self._fired())

    @asynccontextmanager
    async def _submitting(self, title: str) -> AsyncIterator[None]:
        outcomes = Counter[str]()
        connector = aiohttp.TCPConnector(ssl=self._tls)
        headers = {"Authorization": f"Bearer {(self.folder / 'blue.key').read_text()}"}
        url = f"https://127.0.0.1:{self._proxy_port}"
        async with aiohttp.ClientSession(url, connector=connector, headers=headers) as session:
            client = asyncio.create_task(self._submit(session, outcomes))
            try:
                yield
            finally:
                client.cancel()
                with suppress(asyncio.CancelledError):
                    await client
        # The load tells a starved machine from a fault.
        summary = f"{title}: submissions {dict(outcomes)}, load {os.getloadavg()[0]:.1f}"
        print(summary, flush=True)
        if outcomes["accepted"] <= (1 - FAILED_SHARE_MAX) * outcomes.total():
            self.faults.append(summary)

    async def _submit(self, session: aiohttp.ClientSession, outcomes: Counter[str]) -> None:
        for order in map(str, self._orders):
            self.ledger.expected[order] = (*ledger.RAN, *ledger.FAILED)
            job = {"name": "notify", "payload": {"order": {"id": order, "text": "", "checksum": 0}}}
            async with session.post("/v1/jobs", json=job) as response:
                if response.ok:
                    await response.read()
                    self.ledger.expected[order] = ledger.RAN
                    outcomes["accepted"] += 1
                elif "json" in response.content_type:
                    outcomes[(await response.json())["code"]] += 1
                else:
                    outcomes[f"{response.status} from nginx"] += 1
            await asyncio.sleep(PAUSE_S)

    def tell(self, node: NodeChild, sickness: str) -> None:
        (self.folder / f"{node.name}.sickness").write_text(sickness)

    @asynccontextmanager
    async def _sickness(self, node: NodeChild, sickness: str) -> AsyncIterator[None]:
        with ExitStack() as cure:
            self.tell(node, sickness)
            cure.callback(self.tell, node, "")
            if sickness == "disk_room":
                filler = node.data / "filler"
                cure.callback(filler.unlink)
                with filler.open("wb") as file, suppress(OSError):  # It gets all that is left.
                    os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(node.data).total)
            elif sickness == "api_reach":
                firewall = self.folder / f"{node.http}.closed"
                cure.callback(firewall.unlink)
                firewall.touch()
            elif sickness == "snapshots":
                await asyncio.sleep(self.poll_s)
                await self.request("POST", "/v1/cluster/backup?consistency=stale", node)
            yield
        if sickness == "digest":
            await self._restart(node)

    async def treat(self, node: NodeChild, sickness: str, role: str) -> None:
        title = f"{sickness} on the {role} {node.name}"
        labels = {"alertname": "QuorateNodeSick", "instance": node.http, "check": sickness}
        leader_before = await self.leader()

        async def is_named() -> bool:
            problems = await self.problems()
            if wrong := {each for each in problems if each[1] != node.node_id}:
                print(f"{title}: also listed {wrong}", flush=True)
            return (SICKNESSES[sickness], node.node_id) in problems and not wrong

        async def has_fired() -> bool:
            return any(labels.items() <= each.items() for each in await self._fired())

        async with self._submitting(title):
            began_s = time.monotonic()
            async with self._sickness(node, sickness):
                await self.until(is_named, f"a problem for {title}", NOTICED_S)
                print(f"{title}: named after {time.monotonic() - began_s:.0f} s", flush=True)
                await self.until(has_fired, f"a rule for {title}", NOTICED_S)
                leader = await self.leader(NOTICED_S, but=node)
                for each in await self._fired():
                    if each.get("instance") != node.http and each["alertname"] == "QuorateNodeSick":
                        self.faults.append(f"{title}: a healthy node is called sick: {each}")
            await self.until(self._is_quiet, f"the recovery from {title}", PATIENCE_S)
        if role == "follower" and leader is not leader_before:
            self.faults.append(f"{title}: the leader has changed")

    async def _restart(self, node: NodeChild) -> None:
        await node.stop(PATIENCE_S)
        await node.start()
        await self.ready()

    async def _incidents(self) -> dict[str, Any]:
        return {each["id"]: each for each in (await self.get("/v1/incidents"))["items"]}

    async def change_secret(self) -> None:
        (self.folder / "new_secret").write_text(secrets.token_urlsafe(32))
        rounds = (
            ["--accepted-cluster-secret-file=new_secret"],
            ["--cluster-secret-file=new_secret", "--accepted-cluster-secret-file=cluster_secret"],
            ["--cluster-secret-file=new_secret"],
        )
        argvs = {node: [*node.argv] for node in self.nodes}
        earlier = await self._incidents()
        began_s = time.monotonic()
        async with self._submitting("the change of the secret"):
            for flags, node in itertools.product(rounds, self.nodes):
                node.argv = [*argvs[node], *flags]
                await self._restart(node)
                await asyncio.sleep(NGINX_RETURN_S)
            await asyncio.sleep(SETTLING_S)
        raised = [
            *await self._fired(int(time.monotonic() - began_s)),
            *await self.problems(),
            *(each for key, each in (await self._incidents()).items() if key not in earlier),
        ]
        self.faults += [f"the change of the secret has raised {each}" for each in raised]
