"""Scrubs of three voters and a standby, with real Raft and real files in virtual time."""

import asyncio
import json
import os
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from chaos.byte_search import mark, traces_of
from chaos.sim import spilling as spilled_nodes
from chaos.sim.splits.failover import SETTINGS
from chaos.sim.splits.raft_storage import RaftNode
from chaos.sim.splits.world import ADMIN, World, run_seed
from cluster.actors.maintenance import scrubber
from cluster.backup.log_archive import LogArchiveWriter
from cluster.consensus.log import journal
from cluster.consensus.read_only_views import log_scrub_of
from cluster.history.retention.policy import Dropped, Retention
from cluster.machine.commands import decode_batch
from cluster.machine.invariants import check_invariants
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.stored.erasures.commands import EraseWork
from cluster.raft_state import RaftState
from cluster.recovery.__main__ import read_losses
from quorate import Client, Scheduler
from quorate.cli.cluster.lost_work import failover_arguments, import_losses, unrecovered
from quorate.clients.switchover_and_failover import fail_over
from quorate.errors import ResultTimeout
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.worker import SimulatedWorker

HEAVY = ("writing a snapshot", "clearing the history file", "rewriting scratch files")


class Site(World):
    story: Callable[[], Awaitable[None]]
    options: dict[str, Any]
    expected_error = "no error is expected"

    def _add_cells(self) -> None:
        settings = SETTINGS | self.options
        if settings.get("backup_log"):
            settings["backup_folder"] = self.cluster.folder / "backups"
        self.home = self._cell("eu", 3, region="eu", **settings)
        (self.standby,) = self._cell("us", 1, self.home, region="us", **settings)
        (self.spare,) = self._cell("spare", 1, self.home, region="eu", **settings)
        self.nodes = [*self.home, self.standby]
        self.log_sizes = {}
        self.syncs_to_crash = -1

    def watch(self, node: RaftNode, raft: RaftState) -> None:
        """The checks of a split do not apply."""

    def has_ordered(self, message: str) -> bool:
        return self.expected_error in message

    def folder_synced(self, process: object) -> None:
        self.syncs_to_crash -= 1
        if self.syncs_to_crash == 0:
            for node in self.nodes:
                node.crash(deferred=True)
                self.cluster.later(1.0, node.boot)

    async def _story(self) -> None:
        for node in self.nodes:
            node.boot()
        await self.until("the first key", partial(self._has_keys, self.home))
        watching = asyncio.create_task(self._watch_turns())
        async with self._admin(self.home_urls) as self.admin:
            await self.admin.members.add(self.standby.id, learner=True)
            self.kept = await self.admin.submit("t", mark("blue", "payload"), queue="blue.q")
            await self.add_tenant("red")
            await asyncio.sleep(3)
            await self.story()
        watching.cancel()

    async def _watch_turns(self) -> None:
        while True:
            await asyncio.sleep(0.1)
            serving = [node for node in self.cluster.members if node.storage.is_serving()]
            if sum(self.activity(node) in HEAVY for node in serving if node in self.home) > 1:
                self.fail("two voters scrub at once")

    def activity(self, node: RaftNode) -> str:
        return log_scrub_of(node.raft.consensus).reports.activity

    async def add_tenant(self, name: str) -> None:
        await self.admin.access.create("app", "admin", tenant=name)
        job = await self.admin.submit("t", mark(name, "payload"), queue=f"{name}.q")
        await self.admin.jobs.cancel(job.id)

    def traces(self, person: str, node: RaftNode) -> dict[str, set[str]]:
        return traces_of(person, node.settings.data, os.getpid())

    async def check_clean(self, person: str = "red") -> None:
        status = await self.admin.members.wait_scrubbed(120)
        assert status.clean_to == status.last_erasure > 0
        for node in self.nodes:
            assert self.traces(person, node) == {}
            assert self.traces("blue", node)
            assert len([*node.settings.data.glob("snapshots/*.snap")]) == 2
            check_invariants(node.raft.state)
        assert (await self.admin.jobs.get(self.kept.id)).payload == mark("blue", "payload")

    async def check_waits(self, reason: str) -> None:
        with pytest.raises(ResultTimeout, match=reason):
            await self.admin.members.wait_scrubbed(25)


def play(story: Callable[[Site], Awaitable[None]], seed: int = 1, **options: Any) -> None:
    report = run_seed(seed, kind=type("Story", (Site,), {"story": story, "options": options}))
    if report.failures:
        pytest.fail(report.failures[0])


def test_a_deleted_tenant_leaves_every_member_and_reaches_no_new_one() -> None:
    async def story(site: Site) -> None:
        for _ in range(3):  # These fill `past`.
            await site.admin.submit("t")
            await site.home[0].process.spawn(site.home[0].raft.consensus.snapshot_now())
        assert all(site.traces("red", node) for node in site.nodes)
        site.cluster.outside(site.home[2].crash)
        await site.admin.access.delete_tenant("red")
        await site.check_waits(f"{site.home[2].id}: not answering")
        status = await site.admin.members.scrub_status()
        assert [each.clean_to for each in status.members] == [1, 1, None, 1]
        site.home[2].boot()
        await site.check_clean()

        site.spare.boot()
        await site.admin.members.add(site.spare.id, learner=True)
        await site.until("the new member", lambda: site.traces("blue", site.spare))
        assert site.traces("red", site.spare) == {}

    play(story)


def test_the_next_scrub_waits_for_its_interval_and_a_restart_repeats_none() -> None:
    async def story(site: Site) -> None:
        await site.admin.access.delete_tenant("red")
        await site.check_clean()
        await site.add_tenant("green")
        await site.admin.access.delete_tenant("green")
        await site.check_waits("next hourly scrub")
        await site.check_clean("green")
        site.cluster.outside(site.standby.crash)
        site.standby.boot()
        await asyncio.sleep(3)
        assert (await site.admin.members.scrub_status()).clean_to == 2

    with patch.object(scrubber, "INTERVAL_S", 60.0):
        play(story)


@pytest.mark.in_ci
@pytest.mark.parametrize("syncs", range(1, 27, 4))
def test_all_nodes_crash_during_the_scrub(syncs: int) -> None:
    async def story(site: Site) -> None:
        await site.admin.access.delete_tenant("red")
        site.syncs_to_crash = syncs
        await site.until("the crash", lambda: site.syncs_to_crash <= 0)
        await site.check_clean()

    play(story, syncs)


def test_a_scrubbed_node_starts_from_its_older_snapshot() -> None:
    async def story(site: Site) -> None:
        await site.admin.access.delete_tenant("red")
        await site.check_clean()
        site.expected_error = "an older snapshot"
        for node in site.nodes:
            site.cluster.outside(node.crash)
            max(node.settings.data.glob("snapshots/*.snap")).write_bytes(b"damaged")
            node.boot()
        await site.check_clean()

    play(story)


def test_the_scrub_waits_for_the_log_archive_and_snapshots_do_not() -> None:
    async def story(site: Site) -> None:
        site.expected_error = "the log cannot be archived"
        with patch.object(LogArchiveWriter, "append", side_effect=OSError("no mount")):
            await site.admin.access.delete_tenant("red")
            await site.check_waits("waiting for the log archive")
            assert all(site.traces("red", node) for node in site.nodes)
            node = site.home[0]
            assert await node.process.spawn(node.raft.consensus.snapshot_now())
        await site.check_clean()

    async def at_once(work: Callable[[], object]) -> object:
        return work()

    module = "cluster.actors.maintenance"
    with (
        patch(f"{module}.backup_scheduler.run_in_daemon_thread", at_once),
        patch(f"{module}.backup_destination_check.run_in_daemon_thread", at_once),
    ):
        play(story, backup_log=True)


def test_a_damaged_history_file_is_named_and_kept() -> None:
    async def story(site: Site) -> None:
        damaged = site.standby.settings.data / "history.sqlite.damaged-1"
        damaged.write_text(mark("red", "payload"))
        await site.admin.access.delete_tenant("red")
        await site.check_waits("waiting for you to delete")
        damaged.unlink()
        await site.check_clean()

    play(story)


@pytest.mark.parametrize("past_mb", [0, 100])
def test_work_from_a_partition_is_recovered_despite_an_erasure(past_mb: int) -> None:
    async def story(site: Site) -> None:
        site.loop.network.partitions.append({site.standby.name})
        lost = await site.admin.submit("t", mark("blue", "lost"), queue="blue.q")
        await site.admin.access.delete_tenant("red")
        await site.check_waits("waiting for the region us to catch up")
        for node in site.home:
            site.cluster.outside(node.crash)
        await asyncio.sleep(0.1)
        site.loop.network.partitions.clear()
        site.nodes = [site.standby]
        async with Client(site.standby.url, key=ADMIN) as site.admin:
            await fail_over(site.admin, "us")
            file = site.cluster.folder / "parts"
            folders = [str(node.settings.data) for node in site.home]
            report = read_losses(
                [*folders, f"--parts={file}", *await failover_arguments(site.admin)]
            )
            parts = [*map(json.loads, file.read_bytes().splitlines())]
            await import_losses(site.admin, report, lambda: parts)
            assert report["complete"]
            assert (await site.admin.jobs.get(lost.id)).payload == mark("blue", "lost")
            assert "DropTenant" in " ".join(unrecovered(report))
            await site.admin.access.delete_tenant("red")
            await site.check_clean()

    play(story, past_mb=past_mb)


@pytest.mark.parametrize("ending", ["cancelled", "expired"])
def test_jobs_that_share_a_value_in_a_scratch_file_are_separated(ending: str) -> None:
    async def story(site: Site) -> None:
        limit = {"queue_timeout_seconds": 1} if ending == "expired" else {}
        jobs = [
            {"name": "t", "payload": mark(who, "payload"), "metadata": {"a": mark(who, "note")}}
            | limit
            for who in ["ann", *["bob"] * 19]
        ]
        answer = await site.admin.transport.json("POST", "/v1/jobs/batch", {"jobs": jobs})
        first, *others = answer["ids"]
        for _ in range(2):
            for _ in range(4):  # Newer values push the batch to disk.
                await site.admin.submit("t", "x" * 4_000)
            await asyncio.sleep(2)
        if ending == "cancelled":
            await site.admin.jobs.cancel(first)
        before = [await site.admin.jobs.get(each) for each in others]
        if sys.platform == "linux":
            assert any("/proc/" in path for node in site.nodes for path in site.traces("ann", node))
        await site.admin.jobs.erase([first])
        await site.check_clean("ann")
        for node in site.nodes:
            async with Client(node.url, key=ADMIN, consistency="stale") as client:
                for old in before:
                    new = await client.jobs.get(old.id)
                    assert (new.payload, new.metadata) == (old.payload, old.metadata)

    play(story)


def test_log_entries_in_scratch_files_are_rewritten_and_stay_readable() -> None:
    async def story(site: Site) -> None:
        await site.admin.access.delete_tenant("red")
        await site.check_clean()
        for node in site.nodes:
            log = node.raft.consensus._journal
            stored = [command for command, _, _ in log[:] if not isinstance(command, bytes)]
            assert stored and all(decode_batch(bytes(command)[1:]) for command in stored)
            assert log._spilled_bytes == sum(map(len, stored))

    with (
        patch.multiple(journal, ENTRY_BYTES_MIN=1, RESIDENT_BYTES=2),
        patch.object(RaftState, "has_state_on_disk", return_value=True),
    ):
        play(story)


def test_running_jobs_do_not_hold_up_the_scrub() -> None:
    async def story(site: Site) -> None:
        app = Scheduler(site.home_urls, name="shop", key=ADMIN)
        started = []

        @app.task(name="hold")
        async def hold(text: str) -> None:
            started.append(text)
            await asyncio.Event().wait()

        jobs = [{"name": "hold", "payload": {"text": "x" * 300}}] * 200
        await site.admin.transport.json("POST", "/v1/jobs/batch", {"jobs": jobs})
        for _ in range(4):  # Newer values push the batch to disk.
            await site.admin.submit("t", "x" * 4_000, queue="blue.q")
        process = SimulatedProcess("worker")
        worker = process.context.copy().run(SimulatedWorker, app, process, site.cluster.turns, 100)
        process.spawn(worker.run())
        await site.until("the jobs to start", lambda: len(started) == 100)
        await site.admin.access.delete_tenant("red")
        await site.check_clean()
        process.kill()

    with patch.object(spilled_nodes, "BUDGETS", (400,)):
        play(story)


def test_cancelled_jobs_in_the_middle_of_a_queue_do_not_hold_up_the_scrub() -> None:
    async def story(site: Site) -> None:
        doomed = []
        for options in ({}, {"keys": {"customer": "1"}}):
            for who, count in (("bob", 1), ("ann", 1), ("bob", 20), ("ann", 20), ("bob", 1)):
                jobs = [{"name": "t", "payload": mark(who, "payload"), **options}] * count
                answer = await site.admin.transport.json("POST", "/v1/jobs/batch", {"jobs": jobs})
                if who == "ann":
                    doomed += answer["ids"]
        for _ in range(4):  # Newer values push the jobs to disk.
            await site.admin.submit("t", "x" * 4_000, queue="blue.q")
        await site.admin.transport.json("POST", "/v1/jobs/cancel", {"ids": doomed})
        await site.admin.jobs.erase(doomed)
        await site.check_clean("ann")
        # A node without scratch files keeps its stale entries.
        assert {sum(map(len, node.ready_queues.lines("default"))) for node in site.nodes} == {
            44,
            86,
        }

    play(story)


async def expired_job(site: Site, pruning: list[RaftNode]) -> str:
    """Returns a job of the person `old`, whose retention has ended on all nodes."""
    job = await site.admin.submit("t", mark("old", "payload"), metadata={"user": "old"})
    await site.admin.jobs.cancel(job.id)
    await asyncio.sleep(5)
    for node in site.nodes:
        node.storage.history.retain(Retention(1_000))
    for node in pruning:
        await node.process.spawn(
            node.storage.history.delete_expired(0, node.raft.state.now_ms + 5_000)
        )
    return job.id


@pytest.mark.parametrize("only_on_leader", [False, True])
def test_a_request_that_matches_nothing_is_scrubbed(only_on_leader: bool) -> None:
    async def story(site: Site) -> None:
        leader = [node for node in site.home if node.raft.is_leader]
        await expired_job(site, leader if only_on_leader else site.nodes)
        await site.admin.jobs.erase(metadata={"user": "old"}, dry_run=True)
        await asyncio.sleep(30)
        assert all(site.traces("old", node) for node in site.nodes)
        answer = await site.admin.jobs.erase(metadata={"user": "old"})
        assert (answer.complete, answer.erasure, answer.request) == (True, None, 1)
        assert (await site.admin.members.scrub_status()).clean_at is None
        status = await site.admin.members.wait_scrubbed(120)
        assert [site.traces("old", node) for node in site.nodes] == [{}] * 4
        assert (status.last_erasure, status.requests_clean_to) == (0, 1)
        assert status.clean_at == max(each.clean_at for each in status.members)
        assert status.last_request_at < min(each.clean_at for each in status.members)
        await site.admin.jobs.erase(metadata={"user": "old"})
        await site.check_waits("next hourly scrub")

    play(story)


@pytest.mark.parametrize(("empty_requests", "is_stored"), [(1, True), (1, False), (2, False)])
def test_requests_that_match_nothing_do_not_delay_the_scrub_of_an_erasure(
    empty_requests: int, is_stored: bool
) -> None:
    """With `is_stored`, the request is the empty erasure that earlier releases proposed for it."""

    async def story(site: Site) -> None:
        for _ in range(empty_requests):
            if is_stored:
                (leader,) = (node for node in site.home if node.raft.is_leader)
                await leader.process.context.run(leader.proposer.propose, EraseWork([]))
                assert erasures(leader.raft.state).after(0)
            else:
                await site.admin.jobs.erase(metadata={"user": "nobody"})
            await asyncio.sleep(40)
        await site.admin.access.delete_tenant("red")
        await site.admin.members.wait_scrubbed(40)
        assert [site.traces("red", node) for node in site.nodes] == [{}] * 4

    play(story)


def test_a_silent_member_that_may_have_dropped_jobs_is_reported() -> None:
    async def story(site: Site) -> None:
        (leader,) = (node for node in site.home if node.raft.is_leader)
        site.cluster.outside(site.standby.crash)
        assert (await site.admin.jobs.erase(metadata={"user": "old"})).complete
        leader.storage.history.pruner.dropped = Dropped(leader.raft.state.now_ms, 0)
        answer = await site.admin.jobs.erase(metadata={"user": "old"})
        assert (site.standby.id, "not_searched") in [(each.id, each.reason) for each in answer.left]

    play(story)
