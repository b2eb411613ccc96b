"""Runs one cluster under load and faults while it is backed up, and then kills all its nodes."""

import asyncio
import os
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from random import Random

from chaos.live.clients.request import asker_of
from chaos.live.clients.traffic import JOBS, Clients
from chaos.live.faults import STRIKES, Field
from chaos.live.judge.health import alarms
from chaos.live.judge.history import Fault
from chaos.live.processes import LocalCluster
from chaos.live.restores.backup_archive import Witness, entries, full_name, fulls
from chaos.live.restores.record import Record
from chaos.live.scenario import load
from chaos.live.testbed import RUNS, TASKS
from quorate import Client
from quorate.contrib.drill import worker_attempt_log as journal
from quorate.contrib.drill.worker_attempt_log import JOURNAL_VARIABLE
from quorate.errors import QuorateError

# Small journals, so that snapshots are taken, sent and installed all the time.
FLAGS = ["--snapshot-journal-mb", "1", "--worker-ttl-seconds", "3"]
FLAGS += ["--worker-reconnect-grace-seconds", "1", "--backup-every-seconds", "3"]
# Speeds up process starts, half of which can go into recompiling bytecode where the environment
# forbids caching it, and into loading CA certificates that are not needed.
QUICK = {"PYTHONDONTWRITEBYTECODE": "", "SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": os.devnull}
READY_S = 60.0
KEPT_S = 30.0
BACKED_UP_S = 90.0  # a failed backup is retried after a minute
GRAVE = (" CRITICAL ", "Traceback")  # ERROR is allowed: a delayed backup logs one
FAULTS = load("processes")
PROGRESS_JOBS = 40  # jobs that must be acknowledged before each fault

Begin = Callable[[Clients], Awaitable[None]]


def cluster_in(folder: Path, rng: Random) -> LocalCluster:
    """Builds a cluster with random backup settings: shared or per-node folders, maybe a store."""
    flags = [*FLAGS, "--backup-keep", str(rng.randint(1, 4))]
    flags += [] if rng.random() < 0.5 else ["--no-backup-history"]
    if rng.random() < 0.5:
        flags += [
            "--backup-store",
            f"file://{folder / 'shelf-store'}",
            "--backup-store-seconds",
            "1",
        ]
    is_shared = rng.random() < 0.5
    cluster = LocalCluster(folder, flags=flags, env={**QUICK, JOURNAL_VARIABLE: str(folder / RUNS)})
    for node in cluster.nodes:
        backup_folder = folder / ("shelf" if is_shared else f"shelf-{node.name}")
        node.argv += ["--backup-folder", str(backup_folder)]
    return cluster


class LostCluster:
    """Use it once, on a running cluster from `cluster_in`."""

    def __init__(self, cluster: LocalCluster, name: str, seed: int) -> None:
        self._cluster = cluster
        self._name = name
        self._seed = seed
        self._rng = Random(f"{seed}/{name}")
        shelves = {Path(node.argv[-1]) for node in cluster.nodes} | {cluster.folder / "shelf-store"}
        self._witness = Witness(sorted(shelves), cluster.folder / "witness")
        self.record = Record(cluster.folder)

    async def live(self, seconds: float, begin: Begin | None = None) -> Record:
        """Runs load, faults and backups for `seconds`, and then kills all nodes at once. `begin` is
        called first."""
        cluster, record, stop = self._cluster, self.record, asyncio.Event()
        async with asker_of(node.url for node in cluster.nodes) as asker:
            clients = Clients(asker, self._seed, self._name)
            record.told, record.counts = clients.told, clients.counts
            if begin is not None:
                await begin(clients)
            for n in range(2):
                how = ["--protocol", ("stream", "poll")[n % 2]]
                await cluster.worker(f"w{n + 1}", TASKS, slots=4, flags=how)
            tasks = clients.submitters(3, stop) + clients.keepers(stop)
            tasks += [asyncio.create_task(self._witness.watch(stop))]
            tasks += [asyncio.create_task(self._operate(clients, stop))]
            await self._suffer(seconds, tasks)
            stop.set()
            await asyncio.gather(*tasks)
            await self._kept()
        await cluster.kill()
        found = alarms([*cluster.nodes, *cluster.workers])
        record.faults += [Fault("answers", text) for text in asker.unexpected]
        record.faults += [
            Fault("logs", line) for line in found if any(map(line.__contains__, GRAVE))
        ]
        self._witness.look()
        record.told.runs = journal.read(cluster.folder / RUNS)
        record.told.runs_from_ms = round((time.time() - time.monotonic()) * 1000)
        record.save()
        return record

    async def _suffer(self, seconds: float, tasks: list[asyncio.Task[None]]) -> None:
        until_s, counts = time.monotonic() + seconds, self.record.counts
        field = Field(self._cluster, Random(f"faults/{self._seed}"))
        while True:
            enough = counts[JOBS] + PROGRESS_JOBS

            async def progress(enough: int = enough) -> bool:
                for task in tasks:
                    if task.done():
                        task.result()  # raises what a client raised
                return counts[JOBS] >= enough

            await self._cluster.until(progress, "new jobs", READY_S)
            if time.monotonic() >= until_s:
                break
            fault, lasts_s = FAULTS.draw(field.rng)
            await STRIKES[fault](field, lasts_s)
            counts["faults"] += 1
        await self._cluster.ready(READY_S)

    async def _kept(self) -> None:
        """Waits until a full backup exists and the archived log has every applied entry."""

        async def is_backed_up() -> bool:
            self._witness.look()
            return any(map(fulls, self.record.witnesses))

        await self._cluster.until(is_backed_up, "a full backup", BACKED_UP_S)
        states = [await self._cluster.get("/v1/cluster", node) for node in self._cluster.nodes]
        index = max(state["applied_index"] for state in states)

        async def is_kept() -> bool:
            self._witness.look()
            newest = [
                max(folder.glob("log-*.kept"), key=lambda path: path.stat().st_mtime, default=None)
                for folder in self.record.witnesses
            ]
            return any(i >= index for path in newest if path for i, _, _ in entries(path))

        await self._cluster.until(is_kept, f"the log to be archived up to entry {index}", KEPT_S)

    async def _operate(self, clients: Clients, stop: asyncio.Event) -> None:
        """Takes manual backups, and copies backup folders while nodes write to them."""
        rng, folder = self._rng, self.record.taken
        folder.mkdir()
        while not stop.is_set():
            await asyncio.sleep(rng.uniform(1.0, 4.0))
            if rng.random() < 0.3:
                if self.record.shelves:
                    copies = self.record.copies
                    _copy(rng.choice(self.record.shelves), folder / f"copy-{len(copies)}")
                continue
            known = clients.known
            url, path = rng.choice(self._cluster.nodes).url, folder / "backup.tar"
            async with Client(url, retry_seconds=1.0) as client:
                try:
                    manifest = await client.backups.save(path, history=rng.random() < 0.5)
                except QuorateError as error:  # the node is down or starting
                    self.record.counts[f"backups refused: {error.code}"] += 1
                    continue
            if manifest["index"] < known:
                text = f"a backup of {manifest['index']} was asked for when {known} was known"
                self.record.faults.append(Fault("there", text))
            path.rename(folder / full_name(manifest["index"], manifest["created_ms"]))


def _copy(backup_folder: Path, copy: Path) -> None:
    """Copies file by file, as `cp` does, while nodes write and remove files."""
    copy.mkdir()
    for path in backup_folder.iterdir():
        with suppress(FileNotFoundError):
            shutil.copyfile(path, copy / path.name)
