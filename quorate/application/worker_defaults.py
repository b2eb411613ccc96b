"""What an application wants of its workers."""

from __future__ import annotations

import msgspec


class WorkerDefaults(msgspec.Struct, frozen=True, kw_only=True):
    """What an application wants of `quorate worker` where no flag says otherwise."""

    slots: int | None = None
    processes: int | None = None
    process_jobs_max: int | None = None
    process_memory_max: int | None = None  # bytes
    grace_seconds: float | None = None


class WorkerFlags(msgspec.Struct, frozen=True, kw_only=True):
    """What the command line says about a worker, for an application that prepares itself for it."""

    name: str | None = None
    queues: list[str] | None = None
    slots: int | None = None
    processes: int | None = None
