"""The world of splits with a standby region: a cell fails over, and its lost work is recovered.

Red lives in the cell that fails over, which is `home` or `c2`. Blue lives in either of the two. The
standby is cut off while both tenants work, and then the primary dies. Its nodes come back with
empty disks: unchanged, so that they must be fenced, or as the new standby. The operator recovers
twice. Meanwhile the tenants go on, the new primary may crash, and red may be split off.

Every acknowledged job must complete under its id, every acknowledged step must run once, and every
acknowledged message must be received once. There is one exception. The new primary resumes the jobs
that it has before anybody can read the old disks, so it repeats their lost steps and calls. Such a
job must be listed as `runs_again` and keep its step keys. What was replicated is taken from the
standby's state, because the report is under test. If such a job runs again after its successor in
the order of a key, the recovery reports that.
"""

import asyncio
import json
import re
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from chaos.sim.harness import shut_down
from chaos.sim.splits.accounts import Accounts
from chaos.sim.splits.raft_storage import RaftNode
from chaos.sim.splits.tenants import PATIENCE_S
from chaos.sim.splits.world import ADMIN, MOVED, STAYING, Report, World, can_encrypt
from cluster.machine import invariants
from cluster.machine.effects import Effects
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.cells.tables import HOME
from cluster.raft_state import RaftState
from cluster.recovery.__main__ import read_losses
from cluster.recovery.report import RECREATED_AFTER_START
from quorate import Client
from quorate.cli.cluster.lost_work import failover_arguments, import_losses, unrecovered
from quorate.clients.switchover_and_failover import fail_over

# Idle heartbeats would take most of a run's time.
SETTINGS: dict[str, Any] = {"heartbeat_ms": 300, "election_min_ms": 1_000, "election_max_ms": 1_500}
SPLIT_SHARE = 0.15
OUT_OF_ORDER = re.compile(r"job (\d+) .* the older job (\d+) with its unique key runs after it")


class FailoverWorld(World):
    """`source` is the standby, which becomes the primary and may then be split."""

    def _add_cells(self) -> None:
        rng, cell = self.rng, partial(self._cell, **SETTINGS)
        self.source_name = rng.choice((HOME, "c2"))
        self.primary = cell("eu", 3 if rng.random() < 0.1 else 1, region="eu")
        self.source = cell("us", 1, self.primary, region="us")
        self.other = cell("other", 1)
        self.home = [*self.primary, *self.source] if self.source_name == HOME else self.other
        self.new = cell("new", 1, self.source)
        self.log_sizes = {}  # With a short log, `cluster lost` reports that it lacks entries.
        self.accounts: list[Accounts] = []
        self.counts = Counter[str]()
        self._is_primary_lost = False
        self._replicated_steps: set[tuple[str, str]] = set()
        self._standby_ends: set[int] = set()
        self._inherited_jobs: set[int] = set()
        self._ends = defaultdict[int, set[int]](set)  # the times at which each job has ended

    def watch(self, node: RaftNode, raft: RaftState) -> None:
        """The checks of the world apply to the log that survives."""
        raft.on_effects(self._note_ends, "jobs_finished")
        if node in self.source:
            raft.on_effects(self._note_standby_ends, "jobs_finished")
        if node not in self.primary or node.settings.join:
            super().watch(node, raft)

    def _note_ends(self, effects: Effects, index: int) -> None:
        for finished in effects.jobs_finished:
            self._ends[finished.job.id].add(finished.finished_ms)

    def _note_standby_ends(self, effects: Effects, index: int) -> None:
        self._standby_ends.update(finished.job.id for finished in effects.jobs_finished)

    def _note_replicated_steps(self) -> None:
        for job_id, function in self.source[0].raft.state.tables.functions.by_job.items():
            names = [each.name for each in function.records] + [w.name for w in function.waits]
            self._replicated_steps |= {(str(job_id), str(json.loads(name))) for name in names}

    def has_ordered(self, message: str) -> bool:
        return self._is_primary_lost and "is fenced" in message

    def node_exits(self, node: RaftNode, reason: str) -> None:
        if node in self.primary and not node.settings.join and self.has_ordered(reason):
            node.crash(deferred=True)
        else:
            super().node_exits(node, reason)

    def _cell_admin(self, nodes: list[RaftNode]) -> Client:
        urls = [node.url for node in nodes]
        return Client(urls, key=f"{ADMIN}@{self.source_name}", retry_seconds=PATIENCE_S)

    async def _story(self) -> None:
        rng = self.rng
        self._plan, self._cancel_step = [], ""
        await self._set_up()
        await self._work(2)
        await asyncio.sleep(rng.choice((0.0, 0.2)))  # lets some steps reach the standby
        self.loop.network.partitions.append(cut := {node.name for node in self.source})
        await self._work(5)
        await asyncio.sleep(rng.choice((0.0, 0.05, 0.4)))
        folders = self._lose_primary()
        self._note_replicated_steps()
        await asyncio.sleep(0.1)
        self.loop.network.partitions.remove(cut)
        async with self._cell_admin(self.source) as admin:
            await fail_over(admin, "us")
        await self.until("the directory", lambda: directory.is_confirmed(self.source[0].raft.state))
        await self.source[0].raft.between_entries()
        self._inherited_jobs = {*self.source[0].raft.state.tables.jobs, *self._standby_ends}
        await asyncio.gather(self._empty_disks(), self._work(2))
        split_before = rng.randrange(2) if rng.random() < SPLIT_SHARE else None
        reports = []
        for number in range(2):
            if number == split_before:
                self.new[0].boot()
                await self._split()
                self.counts["splits"] += 1
            report, _ = await asyncio.gather(self._recover(folders, number), self._work(1))
            reports.append(report)
        assert reports[0] == reports[1], f"the second recovery differs: {reports}"
        async with asyncio.timeout(PATIENCE_S):
            await self._check(reports[0])
        self.outcome = "recovered"

    async def _set_up(self) -> None:
        for node in (*self.primary, *self.other, *self.source):
            node.boot()
        for cell in (self.primary, self.other):
            await self.until("the first key", partial(self._has_keys, cell))
        home, second = (self.primary, self.other)[:: 1 if self.source_name == HOME else -1]
        async with self._admin([node.url for node in self.primary]) as admin:
            await admin.members.add(self.source[0].id, learner=True)
        async with self._admin([node.url for node in home]) as admin:
            await admin.cells.add("c2", second[0].url)
            for name, place in (
                (MOVED, self.source_name),
                (STAYING, self.rng.choice((HOME, "c2"))),
            ):
                if place != HOME:
                    await admin.cells.place(name, place)
                if self.rng.random() < 0.5 and can_encrypt():
                    await admin.access.encrypt(name)
                key = (await admin.access.create("app", "admin", tenant=name)).key
                self.accounts.append(Accounts(self, name, key))
        await self.until("the standby to know everything", self._is_standby_ready)
        for each in self.accounts:
            each.start_worker()

    def _is_standby_ready(self) -> bool:
        standby = self.source[0]
        layout = standby.raft.consensus.members().layout
        row = directory.cells(self.other[0].raft.state).find(self.source_name)
        return (
            layout is not None
            and layout.region_of(standby.id) == "us"
            and STAYING in standby.raft.state.tables.keys.tenants
            and row is not None
            and standby.url in row.urls
        )

    async def _work(self, requests: int) -> None:
        await asyncio.gather(*(each.process.spawn(each.work(requests)) for each in self.accounts))

    def _lose_primary(self) -> list[Path]:
        """Kill the primary and empty its disks. Return the folders of a majority of its nodes."""
        self._is_primary_lost = True
        for node in self.primary:
            self.cluster.outside(node.crash)
        moved = [node.settings.data.rename(f"{node.settings.data}.old") for node in self.primary]
        return self.rng.sample(moved, len(moved) // 2 + 1)

    async def _empty_disks(self) -> None:
        if self.rng.random() < 0.5:
            self.counts["emptied and fenced"] += 1
            for node in self.primary:
                node.boot()
            await self.until("the fencing", lambda: not any(node.alive for node in self.primary))
            assert not any(n.raft.state.epoch for n in self.primary), "emptied nodes have served"
            return
        self.counts["emptied and joined"] += 1
        node = self.primary[0]
        node.settings = replace(node.settings, join=True, peers=(self.source[0].id,))
        node.boot()
        async with self._cell_admin(self.source) as admin:
            await admin.members.add(node.id, learner=True)

    async def _recover(self, folders: list[Path], number: int) -> dict[str, Any]:
        """Do what `quorate cluster lost --resubmit` does, without its child process."""
        file = self.cluster.folder / f"parts{number}"
        async with self._cell_admin(self.source) as admin:
            arguments = [*map(str, folders), f"--parts={file}", *await failover_arguments(admin)]
            report = read_losses(arguments)
            if crashes := self.rng.random() < 0.1:
                self.counts["crashes during a recovery"] += 1
                delay_s = self.rng.uniform(0, 4 * self._latency_s)
                self.cluster.later(delay_s, self.source[0].crash)
                self.cluster.later(delay_s + 0.1, self.source[0].boot)
            parts = [*map(json.loads, file.read_bytes().splitlines())]
            await import_losses(admin, report, lambda: parts)
        if crashes:  # The import may have been quicker than the crash.
            await asyncio.sleep(0.2)
            await self.until("the restart", self.source[0].storage.is_leader)
        self.trace(f"recovered: {report['jobs']} {report['messages']}")
        return report

    async def _check(self, report: dict[str, Any]) -> None:
        texts = [text for text in unrecovered(report) if RECREATED_AFTER_START not in text]
        left = {text: OUT_OF_ORDER.match(text) for text in texts}
        assert all(left.values()), [*left]
        again = {job["job_id"] for job in report["jobs"] if job["action"] == "runs_again"}
        assert {*map(int, again)} <= self._inherited_jobs, f"not all of {again} were replicated"
        kept = self._replicated_steps
        await asyncio.gather(*(a.process.spawn(a.check(again, kept)) for a in self.accounts))
        for match in filter(None, left.values()):
            newer, older = map(int, match.groups())
            assert older < newer and len(self._ends[older]) == 2, f"false report: {match[0]}"
        twice = [i for i, times in self._ends.items() if len(times) > 1 + (str(i) in again)]
        assert not twice, f"jobs {twice} have ended twice"
        for node in self.cluster.members:
            if node.storage.is_serving():
                await self.until("the last jobs", lambda: not node.raft.state.tables.jobs)  # noqa: B023
                await node.raft.between_entries()
                invariants.check_invariants(node.raft.state)
        self.counts.update(f"jobs {job['action']}" for job in report["jobs"])
        self.counts["lost messages"] += len(report["messages"])
        self.counts["lost steps"] += sum(job["steps"] for job in report["jobs"])
        for each in self.accounts:
            self.counts["replicated steps"] += len(each.steps & kept)
            self.counts["acknowledged steps"] += len(each.steps)
            self.counts["acknowledged messages"] += sum(map(len, each.messages.values()))

    def stop(self) -> None:
        users = [each for tenant in self.accounts for each in (tenant.process, tenant.worker)]
        shut_down(self.cluster, *users, self._operator, self._command)

    def report(self) -> Report:
        report = super().report()
        report.acknowledged = sum(len(each.jobs) for each in self.accounts)
        report.counts = self.counts
        return report
