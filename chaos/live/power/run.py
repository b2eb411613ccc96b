"""Runs incarnations ("lives") of a cluster, records each, and ends each with power losses.

The operation log covers a whole incarnation, so one recording serves many losses. For each loss,
the disks are rebuilt, nodes start from them, and the judge checks the result. The next incarnation
continues from one of these losses, chosen at random.
"""

import asyncio
import math
import shutil
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random

from chaos.live.clients.request import Asker, asker_of
from chaos.live.clients.request_log import Told
from chaos.live.judge.guarantees import Life
from chaos.live.power.disk import Disks
from chaos.live.power.fork_server import ForkServer
from chaos.live.power.judge import backup_faults, judge, shelf_faults
from chaos.live.power.load import Load, Scene
from chaos.live.power.oplog import OperationLog
from chaos.live.power.responses import Members, Moment, Operations, moments
from chaos.live.power.scrubs import Scrub
from chaos.live.processes import LocalCluster, NodeChild, loopback_places
from chaos.live.testbed import TASKS
from quorate.contrib.drill.worker_attempt_log import JOURNAL_VARIABLE

FLAGS = ["--snapshot-journal-mb", "1", "--worker-ttl-seconds", "5", "--backup-keep", "3"]
FLAGS += ["--backup-every-seconds", "3"]
SHELF, OPERATOR = "shelf", "operator"  # the disks for automatic and manual backups
BACKUPS = (1, 3)  # the range of manual backups per incarnation
LOSS_WHILE_RUNNING = 0.5  # the probability after each backup
REPLACE_TRIES = 5
LIFE_MAX_S = 900.0  # timeout for an incarnation and its losses, which normally take seconds
LIVES_MAX = 3  # then a new cluster starts, because jobs accumulate
LOSSES = 5  # per recording


@dataclass(frozen=True)
class Loss:
    """One power loss: its log position, the affected machines, and the seed for their disks."""

    moment: int
    machines: frozenset[str]
    seed: str

    def __str__(self) -> str:
        return f"power lost at {self.moment} by {', '.join(sorted(self.machines))}"


@dataclass
class Report:
    seed: int
    losses: Counter[str] = field(default_factory=Counter)
    seconds: list[float] = field(default_factory=list)  # the duration of each check
    figures: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        kinds = ", ".join(f"{kind} {count}" for kind, count in sorted(self.losses.items()))
        lines = [f"seed {self.seed}, {self.losses.total()} losses of power: {kinds}"]
        if self.seconds:
            lines.append(f"{sorted(self.seconds)[len(self.seconds) // 2]:.1f} s each (median)")
        lines.append(", ".join(f"{name} {count}" for name, count in self.figures.items()))
        return "\n".join([*lines, *(f"FAULT: {fault}" for fault in self.faults)])


class Lives:
    """The incarnations of one cluster. Its nodes keep their addresses throughout."""

    def __init__(
        self,
        fork_server: ForkServer,
        log: OperationLog,
        nodes: int,
        seed: str,
        report: Report,
        flags: Sequence[str] = (),
        scrubs: bool = False,
    ) -> None:
        """`flags` are passed to all nodes. With `scrubs`, each incarnation deletes a tenant."""
        self._scrubs = scrubs
        self._scrub: Scrub | None = None
        self._fork_server = fork_server
        self._log = log
        self._disks, self._folder = log.root, log.root.parent
        self._places = loopback_places(nodes + (nodes > 1))  # with a spare for node replacements
        self._names = [f"n{number + 1}" for number in range(len(self._places))]
        self._machines = [*self._names, SHELF, OPERATOR]
        self._seed = seed
        self._flags = [*FLAGS, *flags]
        self._report = report
        self._past: list[Life] = []
        self._told = Told()  # the current incarnation's record
        self._operations = Operations([(0, Members(frozenset(self._names[:nodes])))])
        self._begun = 0  # the log position at which this incarnation began
        shutil.rmtree(self._disks, ignore_errors=True)
        for name in self._machines:
            (self._disks / name).mkdir(parents=True)

    async def live(self, number: int, losses: int, end_s: float = math.inf) -> None:
        """Records one incarnation and checks its power losses. Stops at the first violation, and
        starts no check after `end_s`."""
        seed = f"{self._seed}.{number}"
        rng = Random(seed)
        log = self._log
        log.begin()
        shutil.rmtree(_logs(self._disks), ignore_errors=True)  # earlier alarms are already reported
        self._begun = log.now()
        try:
            await self._record(rng, seed)
        except* (RuntimeError, TimeoutError) as errors:
            self._report.faults += [f"under load: {error}" for error in _single(errors)]
        if self._report.faults:
            return
        chosen = sorted(self._plan(rng, losses), key=lambda loss: loss.moment)
        last = rng.choice(chosen)
        disks, records = Disks(), log.read()
        record = next(records, None)
        for loss in chosen:
            if time.monotonic() > end_s:
                return
            while record is not None and record.end <= loss.moment:
                disks.follow(record, log.root)
                record = next(records, None)
            began = time.monotonic()
            await self._lose(disks, loss)
            self._report.seconds.append(time.monotonic() - began)
            if self._report.faults:
                return
        self._go_on(last)

    # -- recording -----------------------------------------------------------------------------

    async def _record(self, rng: Random, life: str) -> None:
        logs = self._folder / "logs"
        async with (
            self._running(self._disks, self._operations) as cluster,
            asker_of(node.url for node in cluster.nodes) as asker,
        ):
            self._report.faults += await judge(cluster, self._past)
            await cluster.worker("w1", TASKS, slots=16)
            operator = self._disks / OPERATOR
            scene = Scene(asker, self._log, self._operations, self._fork_server, operator, logs)
            if self._scrubs:
                self._scrub = Scrub(asker, self._log, life)
                await self._scrub.erase()
            async with Load(scene, life) as load, asyncio.TaskGroup() as tasks:
                if self._scrub is not None:
                    tasks.create_task(self._scrub.follow())
                self._told = load.told
                for _ in range(rng.randint(*BACKUPS)):
                    await load.another_backup()
                    if rng.random() < LOSS_WHILE_RUNNING:
                        await self._lose_some(cluster, rng)
                    elif len(cluster.nodes) > 1:
                        await self._replace_one(cluster, rng, asker)
            self._report.faults += asker.unexpected
            await cluster.stop()
        disks = self._until(self._log.now())
        # A removed node ends abruptly, so its last operation can be missing from the log.
        _, members = self._operations.members[-1]
        for name in [*sorted(members.sure), SHELF, OPERATOR]:
            missed = disks.differences(name, self._disks / name)
            self._report.faults += [f"the log of operations is wrong: {name}: {m}" for m in missed]

    async def _lose_some(self, cluster: LocalCluster, rng: Random) -> None:
        """Cuts the power of one node or a majority under load, while the others keep running."""
        nodes = len(cluster.nodes)
        lost = rng.sample(cluster.nodes, rng.choice((1, nodes // 2 + 1)))
        for node in lost:
            node.signal(signal.SIGKILL)
        for node in lost:
            await node.wait()
        disks = self._until(self._log.now())
        for node in lost:
            shutil.rmtree(node.data)
            disks.write(node.name, node.data, Random(rng.random()))
            self._log.put_image(node.name)
        await cluster.start_nodes()
        self._report.losses[f"{len(lost)} of {nodes} nodes, under load"] += 1

    async def _replace_one(self, cluster: LocalCluster, rng: Random, asker: Asker) -> None:
        """Replaces a random node with the spare one. The old node's folder is then obsolete."""
        _, members = self._operations.members[-1]
        old = rng.choice(cluster.nodes)
        name, *more = sorted(set(self._names) - members.sure)
        if more:  # an earlier change was interrupted, so the membership is uncertain
            return
        late = members.late - {old.name} | {name}
        shutil.rmtree(self._disks / name)
        (self._disks / name).mkdir()
        self._log.put_image(name)
        sure = members.sure - {old.name}
        self._operations.members.append((self._log.now(), Members(sure, late)))
        new = self._node(self._disks, name, late=True)
        cluster.workers.append(new)  # killed with the others, but not waited for
        await new.start()
        words = ["-m", "quorate", "cluster", "replace", old.node_id, new.node_id]
        code, said = 1, ""
        for again in range(REPLACE_TRIES):  # safe to repeat, which a slow machine needs
            log = self._folder / "logs" / f"replace-{self._log.now()}-{again}.log"
            code, said = await self._fork_server.run([*words, "--nodes", ",".join(asker.urls)], log)
            if not code:
                break
        if code:
            raise RuntimeError(f"{old.name} was not replaced by {name}: {said}")
        self._operations.members.append((self._log.now(), Members(sure | {name}, late)))
        cluster.nodes[cluster.nodes.index(old)] = new
        cluster.workers[cluster.workers.index(new)] = old
        asker.urls[:] = [node.url for node in cluster.nodes]

    @asynccontextmanager
    async def _running(self, disks: Path, operations: Operations) -> AsyncIterator[LocalCluster]:
        """Starts the cluster and waits for its certain members. Possible members run too."""
        _, members = operations.members[-1]
        env = {JOURNAL_VARIABLE: str(self._folder / "runs")}
        logs, launch = _logs(disks), self._fork_server.start
        cluster = LocalCluster(disks, env=env, places=self._places, logs=logs, launch=launch)
        every = [self._node(disks, name, late=name in members.late) for name in self._names]
        cluster.nodes = [node for node in every if node.name in members.sure]
        cluster.workers += [node for node in every if node.name not in members.sure]
        for node in cluster.workers:
            if any((disks / node.name).iterdir()):
                await node.start()
        async with cluster:
            yield cluster

    def _node(self, disks: Path, name: str, *, late: bool) -> NodeChild:
        number = self._names.index(name)
        flags = [*self._flags, "--backup-folder", str(disks / SHELF), *["--join"] * late]
        first = [place.raft for place in self._places[: max(1, len(self._names) - 1)]]
        place, logs = self._places[number], _logs(disks)
        node = NodeChild(number + 1, place, first, disks, flags, {}, logs=logs)
        node.launch = self._fork_server.start
        return node

    # -- losing power --------------------------------------------------------------------------

    def _plan(self, rng: Random, losses: int) -> list[Loss]:
        """Chooses the losses. About half of them come right after a response."""
        told = moments(self._told, self._operations, self._begun)
        end = self._log.now()
        found = []
        for number in range(losses):
            moment = rng.randint(self._begun, end)
            if told and rng.random() < 0.5:
                moment = rng.choice(rng.choice(told))
            if self._scrub is not None and rng.random() < 0.5:
                moment = rng.choice(self._scrub.moments)
                self._report.figures["losses aimed at scrubs"] += 1
            found.append(
                Loss(moment, self._victims(rng, moment), f"{self._seed}/{number}/{moment}")
            )
        return found

    def _victims(self, rng: Random, moment: int) -> frozenset[str]:
        members = sorted(self._operations.until(moment).members[-1][1].sure)
        nodes = len(members)
        lost = rng.sample(members, rng.choice((1, nodes // 2 + 1, nodes, nodes)))
        others = [name for name in self._machines if name not in members and rng.random() < 0.7]
        return frozenset([*lost, *others])

    def _rebuild(self, disks: Disks, loss: Loss, into: Path) -> str:
        into.mkdir()
        orders = {
            disks.write(name, into / name, Random(f"{loss.seed}/{name}") if is_lost else None)
            for name in self._machines
            for is_lost in [name in loss.machines]
        }
        return ", ".join(sorted(orders))

    async def _lose(self, disks: Disks, loss: Loss) -> None:
        folder = self._folder / f"loss-{loss.moment}"
        self._rebuild(disks, loss, folder)
        operations = self._operations.until(loss.moment)
        life = Life(self._told, Moment(now=loss.moment))
        faults = [*backup_faults(operations, folder / OPERATOR)]
        if self._scrub is not None:
            faults += self._scrub.faults(folder)
            self._report.figures["clean folders searched"] += len(self._scrub.clean_folders(folder))
        faults += await shelf_faults(self._fork_server, folder / SHELF, folder)
        try:
            async with self._running(folder, operations) as cluster:
                faults += await judge(cluster, [*self._past, life])
        except (TimeoutError, RuntimeError) as error:
            faults.append(f"a node does not start: {error}")
        members = operations.members[-1][1].sure
        nodes = max(1, len(self._names) - 1)
        self._report.losses[f"{len(loss.machines & members)} of {nodes} nodes"] += 1
        known = [one for one in life.told.submissions if life.cut.has(one.window)]
        self._report.figures["jobs held against"] += sum(len(one.ids) for one in known)
        ends = [one for one in life.told.endings if life.cut.has(one.window)]
        self._report.figures["ends"] += len(ends)
        self._report.figures["backups"] += len(operations.backups)
        self._report.faults += [f"{loss}: {fault}" for fault in faults]
        if not faults:
            shutil.rmtree(folder)
            shutil.rmtree(_logs(folder))

    def _go_on(self, loss: Loss) -> None:
        """Prepares the next incarnation on the disks that this loss left."""
        disks = self._until(loss.moment)
        shutil.rmtree(self._disks)
        self._rebuild(disks, loss, self._disks)
        self._past.append(Life(self._told, Moment(now=loss.moment)))
        self._operations = self._operations.until(loss.moment)

    def _until(self, moment: int) -> Disks:
        disks = Disks()
        for record in self._log.read():
            if record.end > moment:
                break
            disks.follow(record, self._log.root)
        return disks


def _logs(disks: Path) -> Path:
    """Returns the folder for the logs of processes on these disks, which is outside the disks."""
    return disks.with_name(f"{disks.name}-logs")


def _single(errors: BaseExceptionGroup[Exception]) -> Iterator[BaseException]:
    for error in errors.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _single(error)
        else:
            yield error


@asynccontextmanager
async def recording(folder: Path) -> AsyncIterator[tuple[ForkServer, OperationLog]]:
    """Sets up the fork server and the operation log in `folder`. May raise NoRecorderError."""
    log = OperationLog(folder / "recorded", folder / "operations")
    (folder / "logs").mkdir()
    async with ForkServer(log.env) as fork_server:
        yield fork_server, log


async def run(folder: Path, seed: int, minutes: float, losses: int = LOSSES) -> Report:
    """Runs until the time is up or a violation is found. May raise NoRecorderError."""
    report, end = Report(seed), time.monotonic() + minutes * 60
    async with recording(folder) as (fork_server, log):
        for number in count():
            nodes = (1, 3)[(seed + number) % 2]
            lives = Lives(
                fork_server, log, nodes, f"{seed}.{number}", report, scrubs=number % 4 < 2
            )
            for life in range(LIVES_MAX):
                try:
                    async with asyncio.timeout(LIFE_MAX_S):
                        await lives.live(life, losses, end)
                except TimeoutError:
                    report.faults.append(
                        f"incarnation {life} did not end within {LIFE_MAX_S:.0f} s"
                    )
                if report.faults or time.monotonic() > end:
                    return report
            print(f"{number + 1} clusters, {report.losses.total()} losses of power", flush=True)
    return report
