"""`python -m chaos.sim.scaling` checks that pools grow in time and shrink without harming jobs.

The leader's scaling advice and `quorate scaling run` are the real code. Machines start in a minute.
"""

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, patch

from chaos.sim.client import propose
from chaos.sim.harness import simulated_cluster
from chaos.sim.keda import Keda
from chaos.sim.schedules import DAY_MS, few
from chaos.sim.snapshot_storage import TARGET_S, SimNode, SnapshotStorage
from chaos.sim.worker import Key, SimWorker
from chaos.sim.world import World
from cluster.history.hourly_and_daily_totals import JobTotals
from cluster.history.hourly_and_daily_totals import TotalsKey as TotalKey
from cluster.insight.scaling.recommendation_service import ScalingService
from cluster.machine.commands import JobGroup, PutSchedule, SubmitJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.services.workers.scaling import pools_of, render_pool, scale_in
from quorate.cli.cluster.autoscaler import PoolResizer, ResizeCommand, ScalingLimits
from quorate.errors import NotFound, QuorateError, Unavailable
from quorate.testing.simulation.cluster import Cluster
from quorate.testing.simulation.node_clock import EPOCH_MS
from quorate.wire.frames.from_node import Assignment
from quorate.wire.scaling import PoolView, ReleasedView

SLOTS = 4
START_S = 60.0  # The time that a machine takes to start.
EVERY_S = 5.0
KEDA_JOBS = 50_000  # This needs 84 pods, which is below the maximum in keda.yaml.
LEAVE_S = 120.0  # The time within which a released idle worker must exit.
TASK, QUEUE = "work", "default"
RELEASE = "release"  # The scheduled task that submits the work.
SUBMITTED_AT_ONCE = 10_000
TIMEOUT_MS = 86_400_000


class Hand(SimWorker):
    """A worker that runs each job for the number of seconds in its payload."""

    def _begin(self, key: Key, job: Assignment) -> None:
        world = cast(Site, self.world)
        world.began(key, job.attempt)
        if job.name == RELEASE:
            world.releasing = world.loop.create_task(world.on_release())
        self.running[key] = self._later(float(job.payload), self._finish, key, "done")

    def _stop(self, key: Key) -> None:
        self.world.fail(f"{self.name} was told to stop {key}")


class Site(World):
    """A cluster with its worker machines and an autoscaler."""

    def __init__(self, cluster: Cluster[SnapshotStorage], nodes: int, usual_s: float) -> None:
        super().__init__(cluster, 1, nodes, False, few)
        self.peaceful = True
        self.checkers = []  # They would scan all jobs, which is too slow.
        self.nemesis = Mock()  # It is notified of due schedules, but injects no faults.
        self.cluster.clock.epoch_ms = EPOCH_MS
        self.asked: list[tuple[float, int]] = []  # (time, number of workers requested)
        self.last_start_s = 0.0
        self.begun = 0
        self.seen: list[PoolView] = []
        self.views: list[tuple[float, PoolView]] = []  # Every response, with its time.
        self.on_release: Callable[[], Coroutine[Any, Any, None]] = AsyncMock()
        self.releasing: asyncio.Task[None] | None = None
        self.released: dict[str, float] = {}  # When each idle worker was released.
        self._left_s: dict[str, float] = {}
        self._coming = self._started = 0
        ran = JobTotals(1, 1, round(usual_s * 1000))
        for node in self.nodes.values():
            node.storage.totals[TotalKey("task", QUEUE, TASK, "completed")] = ran
            cluster.soon(node.boot)

    # -- machines --------------------------------------------------------------------------------

    def began(self, key: Key, attempt: int) -> None:
        self.last_start_s = self.loop.time()
        self.begun += 1
        if attempt > 1:
            self.fail(f"job {key[0]} was interrupted")

    def worker_left(self, worker: SimWorker) -> None:
        self._left_s[worker.name] = self.loop.time()

    def idle_ones_left(self) -> tuple[str, bool]:
        """Check that the released idle workers exited in time. Return a message and the result."""
        now_s = self.loop.time()
        took_s = [self._left_s.get(name, now_s) - at_s for name, at_s in self.released.items()]
        longest_s = max(took_s, default=0.0)
        told = f"{len(took_s)} idle workers were released, and gone within {longest_s:.3f} s"
        return told, 0 < longest_s < LEAVE_S and self.released.keys() <= self._left_s.keys()

    def alive(self) -> int:
        """Return the number of live workers, including those that are draining."""
        return sum(worker.alive for worker in self.workers)

    def present(self) -> int:
        self.workers = [worker for worker in self.workers if worker.alive]
        return sum(not worker.draining for worker in self.workers)

    async def run_command(self, **texts: str) -> bool:
        """Act as a scaling script: start the missing workers. Released workers exit unaided."""
        wanted = int(texts["workers"])
        self.asked.append((self.loop.time(), wanted))
        self._start(wanted)
        return True

    def _start(self, wanted: int) -> None:
        for _ in range(wanted - self.present() - self._coming):
            self._coming += 1
            self.loop.call_later(START_S, self._appear)

    def fit_pods(self, replicas: int) -> None:
        """Act as a Deployment: drain the newest pods first, or start the missing ones."""
        surplus = self.present() - replicas
        for worker in [each for each in self.workers if not each.draining][::-1][: max(surplus, 0)]:
            worker.drain()
        self._start(replicas)

    def _appear(self) -> None:
        self._coming -= 1
        self._started += 1
        name = f"m{self._started}"
        self.workers.append(Hand(self, name, WorkerSpec(name, SLOTS, (QUEUE,), (RELEASE, TASK))))

    # -- the client API that the autoscaler calls ------------------------------------------------

    def _leading(self) -> tuple[SimNode, ScalingService]:
        node = self.leader()
        if node is None:
            raise Unavailable("nobody leads")
        return node, node.parts.scaling

    async def get(
        self,
        pool: str | None = None,
        *,
        target_seconds: float | None = None,
        worker_slots: int | None = None,
    ) -> Sequence[PoolView]:
        node, scaling = self._leading()
        found = await node.process.spawn(pools_of(scaling, target_seconds or 0))
        self.seen = [render_pool(name, need, worker_slots or 0) for name, need in found.items()]
        self.views += [(self.loop.time(), view) for view in self.seen]
        if pool not in found:
            raise NotFound(f"nobody has seen workers of a pool {pool} yet")
        return self.seen

    async def release(self, pool: str, *, keep: int) -> Sequence[ReleasedView]:
        node, scaling = self._leading()
        found = await node.process.spawn(pools_of(scaling))
        if pool not in found:
            raise NotFound(pool)
        asked_s = self.loop.time()
        left = await node.process.spawn(scale_in(node.parts, found[pool].pool.key, 0, keep))
        for row in left:
            if not row.running:
                self.released.setdefault(row.spec.name, asked_s)
        return [ReleasedView(f"w{row.id}", row.spec.name, len(row.running)) for row in left]

    def actuator(self, bounds: ScalingLimits) -> PoolResizer:
        client = SimpleNamespace(scaling=self, workers=self, locks=AsyncMock())
        command = SimpleNamespace(run=self.run_command)
        return PoolResizer(
            cast(Any, client), cast(ResizeCommand, command), bounds, (QUEUE,), every_seconds=EVERY_S
        )

    # -- work ------------------------------------------------------------------------------------

    async def submit(self, seconds: Sequence[float], due_s: float = 0) -> None:
        await asyncio.sleep(1)  # Wait for a leader.
        node, spec = self._leading()[0], JobSpec(TASK, QUEUE, 5, 0, timeout_ms=TIMEOUT_MS)
        due_ms = self.cluster.clock.now_ms() + round(due_s * 1000) if due_s else 0
        for start in range(0, len(seconds), SUBMITTED_AT_ONCE):
            some = [b"%.3f" % each for each in seconds[start : start + SUBMITTED_AT_ONCE]]
            await node.process.spawn(propose(node, SubmitJobs([JobGroup(spec, some, due_ms)])))

    def busy(self) -> int:
        return sum(len(worker.running) for worker in self.workers)


async def _for(site: Site, bounds: ScalingLimits, seconds: float) -> None:
    """Run the autoscaler for `seconds`."""
    with_it = asyncio.create_task(site.actuator(bounds).run())
    await asyncio.sleep(seconds)
    with_it.cancel()


async def nine(site: Site) -> list[tuple[str, bool]]:
    """A schedule releases 200,000 jobs of 2 s at 9:00, which should all start within five minutes.
    Its run submits them three minutes early, because scaling cannot know what a job will submit."""
    await _for(site, ScalingLimits(1, 1), 90)  # Let the cluster learn about the pool.
    await _for(site, ScalingLimits(0, 0, calm_seconds=0), 30)
    nine_s = site.loop.time() + 300
    site.on_release = lambda: site.submit([2.0] * 200_000, nine_s - site.loop.time() - 1)
    node, spec = site._leading()[0], JobSpec(RELEASE, QUEUE, 5, 0, timeout_ms=TIMEOUT_MS)
    daily = PutSchedule("nine", spec, b"2", "", DAY_MS, site.cluster.clock.now_ms() + 120_000)
    await node.process.spawn(propose(node, daily))
    await _for(site, ScalingLimits(maximum=1_000), 300 + TARGET_S + 60)
    asked_s, workers = next(((s, n) for s, n in site.asked if n > 1), (0.0, 0))
    most = max(workers for _, workers in site.asked)
    early_s, late_s = nine_s - asked_s, site.last_start_s - nine_s
    queued_s = next(s for s, view in site.views if view.waiting_jobs > 1) - nine_s
    begun = site.begun - 1
    return [
        (f"asked for {workers} workers, at most for {most}", 301 <= workers <= most <= 367),
        (f"that was {early_s:.0f} s before nine", 50 <= early_s <= 70),
        (f"the last of {begun:,} began {late_s:.0f} s after nine", late_s <= 330),
        ("none is left", begun == 200_000),
        (f"who looks at the queue sees them {queued_s:.0f} s after nine", queued_s >= 0),
    ]


async def keda(site: Site) -> list[tuple[str, bool]]:
    """The 9:00 burst again, scaled by KEDA and Kubernetes from zero pods and back to zero."""
    await _for(site, ScalingLimits(1, 1), 90)
    await _for(site, ScalingLimits(0, 0, calm_seconds=0), 30)
    nine_s = site.loop.time() + 180
    await site.submit([2.0] * KEDA_JOBS, 180)

    async def ask() -> float | None:
        try:
            return (await site.get(QUEUE))[0].wanted_workers
        except QuorateError:
            return None

    def scale(replicas: int) -> None:
        site.asked.append((site.loop.time(), replicas))
        site.fit_pods(replicas)

    scaler = asyncio.create_task(Keda(ask, scale).run())
    await asyncio.sleep(nine_s + TARGET_S + 60 - site.loop.time())
    late_s, left = site.last_start_s - nine_s, site.seen[0].waiting_jobs
    most_s, most = max(site.asked, key=lambda asked: asked[1])
    await asyncio.sleep(1_300)
    scaler.cancel()
    return [
        (f"asked for {most} pods {nine_s - most_s:.0f} s before nine", most_s < nine_s - 30),
        (f"the last job began {late_s:.0f} s after nine, {left} wait", late_s <= 330 and not left),
        (f"{site.present()} pods are left 20 minutes later", not site.present()),
    ]


async def home(site: Site) -> list[tuple[str, bool]]:
    """A pool shrinks from 50 to 10 and regrows 20 times while jobs of 1 to 120 min run. The jobs
    alternately fill all slots and leave some workers idle. The leader is killed now and then."""
    rng, sizes, jobs = random.Random(1), list[int](), 0
    for turn in range(20):
        await _for(site, ScalingLimits(50, 50, calm_seconds=0), 80)
        count = 15 if turn % 2 else 50 * SLOTS
        await site.submit([rng.uniform(60, 7_200) for _ in range(count)])
        await _for(site, ScalingLimits(50, 50), 20)
        jobs += count
        sizes.append(site.alive())
        await _for(site, ScalingLimits(10, 10, calm_seconds=0), 20)
        if turn % 5 == 2 and (node := site.leader()) is not None:
            node.crash()
            site.loop.call_later(5, node.boot)
        for _ in range(round((7_200 + LEAVE_S) / EVERY_S)):
            if site.alive() <= 10:
                break
            await asyncio.sleep(EVERY_S)
        sizes.append(site.alive())
    return [
        (f"sizes {sorted(set(sizes))} in {len(sizes)} changes", sizes == [50, 10] * 20),
        (f"{site.begun:,} of {jobs:,} jobs began, none was interrupted", not site.failures),
        site.idle_ones_left(),
    ]


async def idle(site: Site) -> list[tuple[str, bool]]:
    """Idle workers exit soon after they are released."""
    await _for(site, ScalingLimits(50, 50), 90)
    await site.submit([3_600.0] * 8)
    await _for(site, ScalingLimits(10, 10, calm_seconds=0), 120)
    return [
        site.idle_ones_left(),
        (f"{site.busy()} of 8 jobs go on", site.busy() == 8),
    ]


async def limit(site: Site) -> list[tuple[str, bool]]:
    """100,000 jobs wait under a concurrency limit of 5, so only 5 slots are requested."""
    await site.submit([2.0])
    node = site._leading()[0]
    await node.process.spawn(propose(node, SetLimit("task", TASK, concurrency=5)))
    await site.submit([2.0] * 100_000)
    await _for(site, ScalingLimits(), 600)
    wanted = {view.wanted_slots for _, view in site.views}
    queued = min(view.waiting_jobs for _, view in site.views)
    return [
        (f"wanted slots in {len(site.views)} answers: {sorted(wanted)}", wanted == {5}),
        (f"who looks at the queue sees at least {queued:,} jobs", queued > 98_000),
    ]


Play = Callable[[Site], Awaitable[list[tuple[str, bool]]]]
SCENARIOS: dict[str, tuple[Play, int, float]] = {  # scenario, nodes, usual run time of a job
    "nine": (nine, 1, 2.0),
    "keda": (keda, 1, 2.0),
    "home": (home, 3, 3_630.0),
    "idle": (idle, 3, 3_600.0),
    "limit": (limit, 1, 2.0),
}


@patch(
    "chaos.sim.snapshot_storage.SNAPSHOT_ENTRIES", 1 << 40
)  # A snapshot of so many jobs is slow.
@patch("cluster.actors.alerts.evaluator.REST", 0)  # Its pauses would depend on real CPU time.
def play(name: str) -> list[tuple[str, bool]]:
    """Run a scenario, and return each observation with whether it is as expected."""
    scene, nodes, usual_s = SCENARIOS[name]
    with simulated_cluster() as cluster:
        site = Site(cluster, nodes, usual_s)
        with site.checking_pushes():
            found = cluster.loop.run_until_complete(scene(site))
        return [*found, *((failure, False) for failure in site.failures[:5])]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.scaling", description=__doc__)
    parser.add_argument("scenarios", nargs="*", choices=[[], *SCENARIOS], metavar="SCENARIO")
    is_good = True
    for name in parser.parse_args().scenarios or SCENARIOS:
        begun_s = time.perf_counter()
        found = play(name)
        print(f"{name}: {SCENARIOS[name][0].__doc__} [{time.perf_counter() - begun_s:.0f} s]")
        for told, holds in found:
            print(f"  {'ok  ' if holds else 'FAIL'} {told}")
            is_good &= holds
    return not is_good


if __name__ == "__main__":
    sys.exit(main())
