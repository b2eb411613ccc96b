"""The commands for workers."""

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.workers.rows import WorkerSpec


class RegisterWorker(Struct, array_like=True, frozen=True, gc=False, tag=15):
    spec: WorkerSpec


class DrainWorker(Struct, array_like=True, frozen=True, gc=False, tag=16):
    worker_id: int


class ResizeWorker(Struct, array_like=True, frozen=True, gc=False, tag=563):
    """Change a worker's slots. Jobs that run beyond the new number continue."""

    worker_id: int
    slots: Count


class RemoveWorker(Struct, array_like=True, frozen=True, gc=False, tag=17):
    """Remove a worker. After a clean shutdown (`lost` is False) its jobs are released without a
    failure.

    If the worker was lost, each of its jobs uses up an attempt and is retried at once or fails.
    `is_shared` waives that: something else may have caused the loss, because the worker ran several
    jobs or was lost together with other workers.

    If the worker stopped responding without exiting or closing its connection, `silent_ms` is the
    time since its last message. `is_expected` says that the loss is no sign of a crash: the worker
    vanished with its preemptible machine, or was idle after a successful job.
    """

    worker_id: int
    lost: bool = False
    reason: str = ""
    is_shared: bool = False
    silent_ms: Ms = 0
    is_expected: bool = False


class UpdateWorker(Struct, array_like=True, frozen=True, gc=False, tag=18):
    """Replace the queues, tasks, slots and labels of a registered worker that has reconnected."""

    worker_id: int
    spec: WorkerSpec


class ReclaimAttempts(Struct, array_like=True, frozen=True, gc=False, tag=380):
    """Give a returning worker the `(job id, attempt)` pairs that it lost under `former_id`."""

    worker_id: int
    former_id: int
    attempts: list[tuple[int, int]]
