"""The scenario `year`: small nodes take many times their volume in jobs, without an operator.

Each day's jobs run at full speed, and then the nodes' clock skips to the next day. On one day there
is no worker, and on another every job fails. No submission may be refused, no node may exceed its
memory, and neither memory nor disk may grow in the second half.
"""

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from chaos.live.production import ledger
from chaos.live.production.rig import TENANTS, Rig
from chaos.live.testbed import NotPossibleError, ext4_volume

MIB = 1 << 20
DAY_S = 86_400
UPLOAD_BYTES, UPLOADERS = 500_000, 2
SLOTS = 128
BACKLOG_S = 1_800.0  # The longest wait for the jobs of one day.
SAMPLE_S = 0.2
GROWTH_MAX = 0.05  # From the third quarter to the fourth, as a share of the limit.


def _kib(pid: int | str, file: str, field: str) -> int:
    with suppress(OSError, IndexError):  # The process may have exited.
        return int(Path(f"/proc/{pid}/{file}").read_text().split(field)[1].split()[0])
    return 0


def _descendants(pid: int | str) -> list[str]:
    children = []
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            children += (thread / "children").read_text().split()
    return [each for child in children for each in (child, *_descendants(child))]


def _memory_mb(pid: int) -> float:
    """Returns the resident memory of a node, plus the pages that its forks do not share."""
    private = sum(_kib(fork, "smaps_rollup", "Private_Dirty:") for fork in _descendants(pid))
    return (_kib(pid, "status", "VmRSS:") + private) / 1024


def growth_faults(name: str, daily_mb: Sequence[float], limit_mb: int) -> list[str]:
    """Checks the daily peaks of memory or disk."""
    quarter = max(len(daily_mb) // 4, 1)
    third, fourth = fmean(daily_mb[-2 * quarter : -quarter]), fmean(daily_mb[-quarter:])
    summary = (
        f"{name}: peak {max(daily_mb):.0f} of {limit_mb} MiB; "
        f"{third:.0f} MiB in the third quarter and {fourth:.0f} MiB in the fourth"
    )
    print(summary)
    return [summary] if max(daily_mb) > limit_mb or fourth - third > GROWTH_MAX * limit_mb else []


@dataclass(frozen=True)
class Year:
    memory_mb: int = 512
    volume_mb: int = 2048
    volumes: int = 10
    job_bytes: int = 64_000
    outage_jobs: int = 5_000
    days: int = 365

    async def run(self, folder: Path, programs: Path) -> list[str]:
        """Runs the scenario, prints its progress and returns the faults."""
        if self.days < 8:
            raise NotPossibleError("the two outages and four quarters need at least 8 days")
        rig = Rig(folder, programs, ["--memory-limit-mb", str(self.memory_mb)])
        memory: list[float] = []
        disk: list[float] = []
        with ExitStack() as volumes:
            for node in rig.nodes:
                volumes.enter_context(ext4_volume(node.data, self.volume_mb))
            async with rig.running():
                await rig.start_worker(slots=SLOTS)
                for day in range(self.days):
                    memory_mb, disk_mb = await _peaks(rig, asyncio.create_task(self._day(rig, day)))
                    memory.append(memory_mb)
                    disk.append(disk_mb)
                    print(f"day {day}: memory {memory_mb:.0f}, disk {disk_mb:.0f} MiB", flush=True)
                    if rig.faults:
                        return rig.faults
                await rig.check(failed_jobs=[*rig.ledger.expected.values()].count(ledger.FAILED))
        print(f"{len(rig.ledger.expected)} jobs")
        return [
            *rig.faults,
            *growth_faults("memory", memory, self.memory_mb),
            *growth_faults("disk", disk, self.volume_mb),
        ]

    async def _day(self, rig: Rig, day: int) -> None:
        # Both outages come after the history has filled its share of the disk.
        has_no_worker, is_failing = day == self.days // 4, day == self.days * 3 // 8
        effects = ledger.FAILED if is_failing else ledger.ARCHIVED
        if has_no_worker:
            await rig.stop_worker(rig.workers[-1])
        if is_failing:
            (rig.folder / "outage").touch()
        jobs = self.volumes * self.volume_mb * MIB // self.days // self.job_bytes + 1
        await _upload(rig, f"day{day}", jobs, self.job_bytes, effects)
        if has_no_worker or is_failing:
            await _upload(rig, f"outage{day}", self.outage_jobs, 1_000, effects)
        if has_no_worker:
            rig.advance_clock(DAY_S)
            await rig.start_worker(slots=SLOTS)
            return
        await rig.finished(BACKLOG_S)
        (rig.folder / "outage").unlink(missing_ok=True)
        rig.advance_clock(DAY_S)


async def _peaks(rig: Rig, day: asyncio.Task[None]) -> tuple[float, float]:
    """Awaits the task, and returns the most MiB of memory and disk that a node used meanwhile."""
    memory_mb = disk_mb = 0.0
    while not day.done():
        for node in rig.nodes:
            memory_mb = max(memory_mb, _memory_mb(node.pid))
            disk_mb = max(disk_mb, shutil.disk_usage(node.data).used / MIB)
        await asyncio.wait([day], timeout=SAMPLE_S)
    await day
    return memory_mb, disk_mb


async def _upload(rig: Rig, prefix: str, jobs: int, size: int, effects: tuple[str, ...]) -> None:
    orders = [f"{prefix}-{number}" for number in range(jobs)]
    rig.ledger.expected |= dict.fromkeys(orders, effects)
    step = max(UPLOAD_BYTES // size, 1)
    batches = (orders[first : first + step] for first in range(0, jobs, step))

    async def upload_for(tenant: str) -> None:
        for batch in batches:
            if not rig.faults:
                await rig.visit(tenant, "upload", orders=batch, size=size)

    await asyncio.gather(*map(upload_for, TENANTS * UPLOADERS))
