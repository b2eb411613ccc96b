"""The stored values of workers."""

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.jobs.storage.running_jobs import RunningJobs


class WorkerSpec(Struct, array_like=True, frozen=True, gc=False):
    """A worker's registration. The worker gets only jobs whose queue and task it lists."""

    name: str
    slots: Count
    queues: tuple[str, ...]
    tasks: tuple[str, ...]
    labels: dict[str, str] = {}
    ttl_ms: Ms = 10_000
    address: str = ""
    protocol: str = "stream"  # or "poll"


class WorkerRow(RunningJobs, gc=False):
    """A registered worker. `running` has its jobs."""

    id: int
    spec: WorkerSpec
    registered_ms: int
    draining: bool = False


class WorkerEntry(Struct, array_like=True, gc=False):
    """A worker in a snapshot."""

    id: int
    spec: WorkerSpec
    registered_ms: int
    running: list[int]
    draining: bool
