"""Worker settings that are passed between an application and `quorate worker`."""

import msgspec


class WorkerDefaults(msgspec.Struct, frozen=True, kw_only=True):
    """An application's defaults for `quorate worker`. Command-line flags override them."""

    slots: int | None = None
    processes: int | None = None
    process_jobs_max: int | None = None
    process_memory_max: int | None = None  # bytes
    grace_seconds: float | None = None
    built_in: tuple[str, ...] = ()  # Turns on "command" and "http", in every kind of worker.


class WorkerFlags(msgspec.Struct, frozen=True, kw_only=True):
    """The worker's command-line flags, as passed to `FrameworkScheduler.prepare_worker`."""

    name: str | None = None
    queues: list[str] | None = None
    slots: int | None = None
    processes: int | None = None
