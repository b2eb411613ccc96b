"""The actor that keeps a node's account of memory and disk.

A process may keep memory that it has freed. The thresholds of 80 % and 90 % count that memory as
free, because new jobs reuse it. The threshold of 97 % counts it as used, as the kernel does. If
such memory alone keeps an emptied node above 97 %, the node accepts work until its use grows by a
further 1 % of the limit. Large values cannot reuse freed memory, so fewer of them fit until a
restart.

While 90 % of the memory is in use or reserved for a snapshot, the history's maintenance waits. A
forecast is refused if a second copy of the state would not fit.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import cast

from cluster.actors.actor import Actor
from cluster.actors.alerts.watched_values import format_duration
from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.consensus.members.member_health import FullVoters
from cluster.consensus.read_only_views import snapshot_statuses
from cluster.machine.base.resource_type import StorageKind
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.jobs.storage.memory_per_queue import JOB_BYTES
from cluster.projections.metrics import Metrics
from cluster.raft_state import RaftState
from cluster.state_memory.bounded_copying import ForkBrake
from cluster.utils.node_warning import NodeWarning
from cluster.vitals import Vitals
from cluster.vitals.budgets import MIB
from cluster.vitals.vitals import REFUSE_SHARE, WARN_SHARE
from quorate.wire.cluster import SpaceView, StorageView

from .state_sizes import JobCharges, StateSizes, measure_charges, measure_state

PAUSE_MS_MIN, PAUSE_MS_MAX = 2_000, 30_000
IDLE_FACTOR = 200  # Within those bounds, measuring takes at most this part of the time.
SHORT_IDLE_FACTOR = 10  # The same, while the memory or the disk is short.
URGENT_SHARE = 0.01  # A change of the volume's free space by this much ends the pause.
URGENT_MEMORY_SHARE = 0.05  # So does a growth of the memory by this part of its limit.
TREND_STEP_MS = 60_000
TREND_STEPS_MIN, TREND_STEPS_MAX = 6, 60
GROWTH_SHARE_MIN = 0.02  # Less growth than this may be an error of the sample.
WARN_AHEAD_S = 6 * 3600
HOLDERS_SHOWN = 3
STEPS_SHARE_MIN = 1 / 32
NAMES = {
    "jobs": "unfinished jobs",
    "keys": "unique and idempotency keys",
    "steps": "steps of durable functions",
    "undo": "the undo log",
    "log": "the Raft log",
    "process": "the process itself",
}
REMEDIES = {
    "jobs": "start more workers or cancel jobs",
    "dead_letters": "replay or purge dead letters",
    "keys": "shorten key_ttl",
    "events": "shorten the ttl of events",
    "celery_results": "shorten result_expires",
    "schedules": "delete schedules",
    "workflows": "start more workers or cancel workflows",
    "mailboxes": (
        "cancel the jobs that do not read their messages (up to 64 MiB of mailboxes stay for three "
        "days after their jobs have ended)"
    ),
    "history": "shorten the history's retention",
}


class Trend:
    """The growth of a size over the last hour."""

    def __init__(self) -> None:
        self._points = deque[tuple[int, float]](maxlen=TREND_STEPS_MAX + 1)

    def note(self, now_ms: int, size: float) -> None:
        if not self._points or now_ms - self._points[-1][0] >= TREND_STEP_MS:
            self._points.append((now_ms, size))

    def seconds_until_used(self, room: float) -> int | None:
        """Return when `room` will be used up, or None if the size does not grow. It must have grown
        in each of the two last quarters of the period, so a single burst predicts nothing."""
        if room <= 0:
            return 0
        if len(self._points) <= TREND_STEPS_MIN:
            return None
        steps = max(len(self._points) // 4, TREND_STEPS_MIN // 2)
        first, middle, last = (self._points[-1 - n * steps] for n in (2, 1, 0))
        rate = min((b[1] - a[1]) / (b[0] - a[0]) for a, b in ((first, middle), (middle, last)))
        if rate <= 0 or last[1] - self._points[0][1] < GROWTH_SHARE_MIN * last[1]:
            return None
        return round(room / rate / 1000)


class SnapshotForecast:
    """Corrects the estimated size of the next snapshot by how well the last one was compressed."""

    def __init__(self) -> None:
        self._estimates = deque[tuple[int, float]](maxlen=1_000)  # with their log indexes
        self._snapshot_index = 0
        self._estimate_then = 0.0

    def size(self, index: int, estimate: float, snapshot_index: int, snapshot_bytes: int) -> float:
        """Return the last snapshot's size plus the growth since, which may not compress."""
        self._estimates.append((index, estimate))
        if snapshot_index != self._snapshot_index:
            earlier = [size for at, size in self._estimates if at <= snapshot_index]
            self._snapshot_index, self._estimate_then = snapshot_index, [estimate, *earlier][-1]
        return min(estimate, snapshot_bytes + max(estimate - self._estimate_then, 0))


class StorageAccount(Actor):
    """Measures the state from time to time. The node's vitals wake it once a second."""

    name = "storage_account"

    def __init__(self, raft: RaftState, vitals: Vitals, clock: Clock) -> None:
        super().__init__()
        self._raft, self._vitals, self._budgets, self._clock = raft, vitals, vitals.budgets, clock
        raft.copy_allowance = vitals.copy_allowance
        raft.fork_brake = self.fork_brake = ForkBrake(vitals)
        raft.spiller.until_allowed = self.fork_brake.until_off
        raft.spiller.run_chore = self._run_spilling
        vitals.memory.reserved = self._budgets.snapshot_memory_bytes(0)
        self._sizes = StateSizes({})
        self._charges = JobCharges()
        self._peak_state = self._process_at_peak = 0  # see `_update_reusable`
        self._memory_limit = self._budgets.memory_limit
        self._measured_at = -1, 0
        self._due_ms = self._free_when_measured = self._used_when_measured = 0
        self._memory_trend, self._disk_trend = Trend(), Trend()
        self._snapshot_forecast = SnapshotForecast()
        self.is_making_room = False  # A snapshot must free disk space before more jobs fit.
        self.state_memory = 0
        self.unapplied_jobs = 0  # They are admitted, and wait for their log entry.
        self.resumed_steps = 0  # of the workflows that were replayed since the last measurement
        self.stopped_queues: set[str] = set()  # They start no new jobs: see `GrowthThrottle`.
        self.other_memory: dict[str, Callable[[], int]] = {}  # by kind, outside of the state
        self.disk_share = 0.0  # At 1, the volume has no room for a larger state.
        self.full_voters = FullVoters()  # The health checks update it once a second.
        self._step_disk_share = 0.0

    async def on_start(self) -> None:
        loop = asyncio.get_running_loop()
        self._vitals.on_measured = partial(loop.call_soon_threadsafe, self.tell, None)

    async def on_stop(self) -> None:
        self._vitals.on_measured = None

    async def receive(self, message: None) -> None:
        disk, now_ms = self._budgets.disk, self._clock.monotonic_ms()
        self.is_making_room = disk.free < disk.reserve and bool(self._raft_figure("making_room"))
        is_urgent = abs(disk.free - self._free_when_measured) > disk.volume * URGENT_SHARE
        memory = self._vitals.memory
        has_grown = 0 < memory.limit * URGENT_MEMORY_SHARE < self._unmeasured_growth()
        if self._position() == self._measured_at:
            self._used_when_measured = memory.used + memory.charged
            self._update_reusable(may_rise=True)
        elif is_urgent or has_grown or now_ms >= self._due_ms:
            await self.measure()
        else:
            self._update_reusable(may_rise=False)
        if self._memory_limit != self._budgets.memory_limit:
            self._memory_limit = self._budgets.memory_limit
            self._raft.spiller.set_budget(self._budgets.cold_memory_bytes)
            await self.measure()
        self.update_charge()
        self._update_disk_share()
        if self._raft.caught_up:
            self._memory_trend.note(now_ms, self.state_memory + self._vitals.memory.charged)
            self._disk_trend.note(now_ms, sum(self._disk_demands().values()))

    async def measure(self) -> None:
        self._measured_at = self._position()
        self._free_when_measured = self._budgets.disk.free
        used = self._vitals.memory.used
        slicer = TimeSlicer(self._clock)
        self._sizes = await self._sample(slicer, measure_state(self._raft.state))
        if self._vitals.memory.limit:
            resumed = self.resumed_steps
            self._charges = await self._sample(slicer, measure_charges(self._raft.state))
            self.resumed_steps -= resumed
        self._sizes.correct_scratch(self._raft.spiller.live_bytes)
        sizes = self._sizes.by_kind.values()
        state_memory_before = self.state_memory
        self.state_memory = round(sum(size.memory for size in sizes))
        estimate = sum(size.snapshot for size in sizes)
        expected = self._snapshot_forecast.size(
            self._measured_at[0],
            estimate,
            self._raft_figure("snapshot_index"),
            self._raft_figure("snapshot_bytes"),
        )
        for size in sizes:
            size.snapshot *= expected / max(estimate, 1)
        self._budgets.next_snapshot_bytes = self._raft.next_snapshot_bytes = round(expected) or 1
        self._vitals.memory.reserved = self._budgets.snapshot_memory_bytes(self.state_memory)
        self._update_reusable(may_rise=self.state_memory <= state_memory_before)
        self.update_charge()
        self._update_disk_share()
        self._used_when_measured = used + self._vitals.memory.charged
        idle_factor = SHORT_IDLE_FACTOR if self._may_be_short() else IDLE_FACTOR
        pause_ms = min(slicer.worked_ms * idle_factor, PAUSE_MS_MAX)
        self._due_ms = self._clock.monotonic_ms() + max(pause_ms, PAUSE_MS_MIN)

    def _may_be_short(self) -> bool:
        """Freed memory does not count here. The state grows into it without a sign in the kernel's
        figures, so only the next measurement shows that it is gone."""
        memory = self._vitals.memory
        needs_freed_memory = 0 < WARN_SHARE * memory.limit <= memory.demand + memory.reusable
        return memory.is_warned or needs_freed_memory or self.disk_share >= WARN_SHARE

    async def _sample[T](self, slicer: TimeSlicer, work: Yielding[T]) -> T:
        """Run `work`, but not while the pages that it touches would be copied for a snapshot."""
        while True:
            await self.fork_brake.until_off()
            try:
                next(work)
            except StopIteration as done:
                return cast(T, done.value)
            await slicer.step()

    def update_charge(self) -> None:
        """Follow the number of jobs, which changes much faster than the state is measured."""
        memory = self._vitals.memory
        if memory.limit:
            unapplied = (self.unapplied_jobs + self.resumed_steps) * JOB_BYTES
            memory.charged = self._charges.total_bytes(self._raft.state) + unapplied
            memory.note(memory.used)

    def unfinished_jobs(self) -> int:
        """Count the accepted jobs, with those that running workflows may yet create."""
        state = self._raft.state
        future = self._charges.future_jobs(state) + self.resumed_steps
        return len(state.tables.jobs) + self.unapplied_jobs + future

    def _update_reusable(self, *, may_rise: bool) -> None:
        """Estimate the memory that the state has freed, but the process has not given back. It is
        what the process has gained apart from the state, since the state was largest. While the
        state may be growing, the estimate must not rise, or that growth would count as room."""
        memory = self._vitals.memory
        process = memory.used - self.state_memory - self._raft_figure("log_memory_bytes")
        if self.state_memory >= self._peak_state:
            self._peak_state, self._process_at_peak = self.state_memory, process
        freed = self._peak_state - self.state_memory
        reusable = min(max(process - self._process_at_peak, 0), freed)
        memory.reusable = reusable if may_rise else min(reusable, memory.reusable)

    # -- figures ---------------------------------------------------------------------------------

    def _position(self) -> tuple[int, int]:
        """Return two numbers that stay the same for as long as a measurement stays right."""
        disk = self._budgets.disk
        return self._raft.applied_index, disk.snapshots + disk.scratch

    def _unmeasured_growth(self) -> int:
        memory = self._vitals.memory
        return max(memory.used + memory.charged - self._used_when_measured, 0)

    async def _run_spilling(self, work: Yielding[None]) -> None:
        """Run a part of the spiller's work as a chore, or at once if memory is short."""
        is_urgent = self._vitals.memory.is_warned or self._raft.spiller.is_behind
        slicer = TimeSlicer(self._clock, self.fork_brake, is_urgent=is_urgent)
        await slicer.run(work)
        await slicer.pause()

    def _raft_figure(self, name: str) -> int:
        return cast(int, self._raft.consensus.status().get(name, 0))

    def _disk_demands(self) -> dict[str, int]:
        """Return the disk space that each kind needs, with its copies in snapshots and journal."""
        budgets = self._budgets
        demands = {
            kind: budgets.disk_demand(size.snapshot, size.scratch)
            for kind, size in self._sizes.by_kind.items()
        }
        return demands if budgets.history_yields else demands | {"history": budgets.disk.history}

    def _update_disk_share(self) -> None:
        demands, work_bytes = self._disk_demands(), max(self._budgets.work_bytes, 1)
        state_share = sum(demands.values()) / work_bytes
        self.disk_share = max(state_share, self._history_share(), self._reserve_share())
        self._step_disk_share = demands.get("steps", 0) / work_bytes

    def _reserve_share(self) -> float:
        """Return how much of the reserve's last half is used, as by another program's files."""
        disk = self._budgets.disk
        return 1 - 2 * disk.free / disk.reserve if disk.reserve else 0.0

    def _history_share(self) -> float:
        """Return how much of its size limit a history has reached that must not drop jobs."""
        budgets = self._budgets
        if budgets.history_yields:
            return float(budgets.is_history_full)
        return budgets.disk.history / budgets.history_bytes_max

    def fill_for_steps(self) -> float:
        """Return how full the memory or the disk is. A resource counts only if step results take a
        notable part of it. Otherwise no function could end and make room for those that wait."""
        fill = self.disk_share if self._step_disk_share > STEPS_SHARE_MIN else 0.0
        return (
            max(fill, self._vitals.memory.share / REFUSE_SHARE)
            if self._steps_take_memory()
            else fill
        )

    def has_memory_for_steps(self) -> bool:
        """Return False if even a few functions must not save further steps."""
        return not (self._vitals.memory.is_critical and self._steps_take_memory())

    def _steps_take_memory(self) -> bool:
        """This uses the table's own count, because steps can grow faster than they are measured."""
        functions, limit = self._raft.state.tables.functions, self._vitals.memory.limit
        return 0 < STEPS_SHARE_MIN * limit < functions.size_bytes - functions.large_usage.total

    def share_of(self, *kinds: str) -> float:
        """Return the part of the state that these kinds hold, or 1 before the first measurement."""
        sizes = {kind: size.memory + size.scratch for kind, size in self._sizes.by_kind.items()}
        if not sizes:
            return 1.0
        sizes["jobs"] += self._vitals.memory.charged
        return sum([sizes[kind] for kind in kinds]) / max(sum(sizes.values()), 1)

    def memory_at_most(self, kind: StorageKind) -> float:
        """Return the bytes that a kind holds, if all growth since the last measurement is its."""
        size = self._sizes.by_kind.get(kind)
        return 0 if size is None else size.memory + self._unmeasured_growth()

    def _memory_by_kind(self) -> dict[str, int]:
        kinds = {kind: round(size.memory) for kind, size in self._sizes.by_kind.items()}
        kinds |= {kind: measure() for kind, measure in self.other_memory.items()}
        kinds["log"] = self._raft_figure("log_memory_bytes")
        return kinds | {"process": max(self._vitals.memory.used - sum(kinds.values()), 0)}

    def _memory_view(self) -> SpaceView:
        memory = self._vitals.memory
        budget, demand = memory.limit * REFUSE_SHARE, memory.demand
        return SpaceView(
            limit_bytes=memory.limit or None,
            used_bytes=memory.used,
            reserved_bytes=memory.reserved + memory.charged,
            fill_ratio=round(demand / budget, 3) if budget else None,
            full_in_seconds=self._memory_trend.seconds_until_used(budget - demand)
            if budget
            else None,
            kinds=self._memory_by_kind(),
        )

    def _disk_view(self) -> SpaceView:
        disk = self._budgets.disk
        kinds = {kind: round(size.scratch) for kind, size in self._sizes.by_kind.items()}
        kinds |= {
            "other_scratch": max(disk.scratch - sum(kinds.values()), 0),
            "journal": disk.journal,
            "snapshots": disk.snapshots,
            "history": disk.history,
            "kept_log": disk.kept_log,
            "other_files": max(disk.volume - disk.available, 0),
        }
        room = self._budgets.work_bytes * (1 - self.disk_share)
        return SpaceView(
            limit_bytes=disk.volume or None,
            used_bytes=disk.volume - disk.free,
            reserved_bytes=disk.reserve,
            fill_ratio=round(self.disk_share, 3) if disk.volume else None,
            full_in_seconds=self._disk_trend.seconds_until_used(room) if disk.volume else None,
            kinds=kinds,
        )

    def view(self) -> StorageView | None:
        """Return the account, or None before the first measurement."""
        return StorageView(self._memory_view(), self._disk_view()) if self._sizes.by_kind else None

    def _spaces(self) -> dict[str, SpaceView]:
        view = self.view()
        return {} if view is None else {"memory": view.memory, "disk": view.disk}

    # -- reports ---------------------------------------------------------------------------------

    def memory_holders(self) -> str:
        """Name what holds the memory, and the remedy, as the end of a message."""
        return _holders(self._memory_by_kind(), "add memory") if self._sizes.by_kind else ""

    def describe_disk(self) -> str:
        if self._budgets.is_history_full:
            return (
                "finished jobs that are kept forever fill the history's budget "
                f"({self._budgets.disk.history // MIB:,} MiB); enlarge the volume, raise "
                "history_max_mb if it is set, or shorten their retention"
            )
        if self._history_share() >= self.disk_share > 0:
            return (
                f"the history has {self._budgets.disk.history // MIB:,} of its "
                f"{self._budgets.history_bytes_max // MIB:,} MiB; {REMEDIES['history']}, or raise "
                "history_max_mb"
            )
        demands = self._disk_demands()
        disk = self._budgets.disk
        is_state_small = sum(demands.values()) < WARN_SHARE * self._budgets.work_bytes
        if is_state_small and self._reserve_share() >= WARN_SHARE:
            return (
                f"only {disk.free // MIB:,} of the volume's {disk.volume // MIB:,} MiB are free; "
                "delete files that do not belong to the node, or enlarge the volume"
            )
        return (
            f"{sum(demands.values()) // MIB:,} of the {self._budgets.work_bytes // MIB:,} MiB of "
            "disk that are available for the state and its snapshots are needed"
            + _holders(demands, "enlarge the volume")
        )

    def warnings(self) -> list[NodeWarning]:
        warnings = (
            [NodeWarning("disk.fill", self.describe_disk())]
            if self.disk_share >= WARN_SHARE
            else []
        )
        statuses = snapshot_statuses(self._raft.consensus)
        paused = [peer for peer, status in statuses.items() if status.is_paused]
        if self.fork_brake.is_on:
            paused.append(self._raft.node_id)
        warnings += [
            NodeWarning(
                f"snapshots.pause.{node}",
                f"the node {node} applies no writes until its snapshot is written, because its "
                "memory is nearly used up; reduce the backlog, or add memory",
            )
            for node in paused
        ]
        if self.stopped_queues:
            warnings.append(
                NodeWarning(
                    "memory.stopped_queues",
                    f"the memory is full, so {len(self.stopped_queues):,} of the queues start no "
                    "new jobs until fewer of their jobs wait for a retry; fix what makes those "
                    "jobs fail, cancel them, or add memory",
                )
            )
        for name, space in self._spaces().items():
            if 0 < (seconds := space.full_in_seconds or 0) < WARN_AHEAD_S:
                holders = self.memory_holders() if name == "memory" else f": {self.describe_disk()}"
                warnings.append(
                    NodeWarning(
                        f"{name}.trend",
                        f"at the current growth, the {name} will be full in "
                        f"{format_duration(seconds)}{holders}",
                    )
                )
        return warnings

    def add_metrics(self, metrics: Metrics) -> None:
        metrics.add_gauges(
            lambda: {
                "quorate_snapshot_paused": self.fork_brake.is_on,
                "quorate_snapshot_paused_seconds": self.fork_brake.paused_seconds,
            }
        )
        for name in ("memory", "disk"):
            text = f"Estimated use of this node's {name}, by what holds it"
            samples = partial(self._kind_samples, name)
            metrics.add_gauge(f"quorate_storage_{name}_bytes", text, "kind", samples)
        for field, text in {
            "limit_bytes": "The memory limit, and the size of the volume",
            "reserved_bytes": "Space that is kept free for a snapshot, a backup and jobs that fail",
            "fill_ratio": "How full the node is; it refuses new jobs at 1",
            "full_in_seconds": "Time until the node refuses new jobs; absent without growth",
        }.items():
            samples = partial(self._field_samples, field)
            metrics.add_gauge(f"quorate_storage_{field}", text, "resource", samples)

    def _kind_samples(self, name: str) -> dict[str, float]:
        space = self._spaces().get(name)
        return {} if space is None else {**space.kinds}

    def _field_samples(self, field: str) -> dict[str, float]:
        values = {name: getattr(space, field) for name, space in self._spaces().items()}
        return {name: value for name, value in values.items() if value is not None}


def _holders(sizes: Mapping[str, int], last_remedy: str) -> str:
    largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:HOLDERS_SHOWN]
    largest = [kind for kind in largest if sizes[kind] >= MIB] or largest[:1]
    shares = [f"{NAMES.get(k, k.replace('_', ' '))}: {sizes[k] // MIB:,} MiB" for k in largest]
    remedies = [REMEDIES[kind] for kind in largest if kind in REMEDIES][:1]
    return f" ({', '.join(shares)}); {', or '.join([*remedies, last_remedy])}"
