"""What every executor is: a way to turn (payload, context) into a coroutine that does the work.

An executor knows nothing of frames, credits or retries; it returns a value or raises.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from .. import extend
from ..application.context import Context, GetContext
from ..application.tasks import INTERRUPTIONS
from ..clients.job_threads import JobThreads
from ..errors import PayloadInvalid
from .engine_settings import ContainerRules, Engines, reached
from .process_pool import ProcessPool, Recycling

if TYPE_CHECKING:
    from ..wire.outgoing import AddressRules, Outgoing
    from .fork_server import ForkServer


KILLED_SOONER = 300  # thousandths of the machine's memory, as if a job's process held them


class NeverBegun(asyncio.CancelledError):
    """What was to run the job was not there in time, through no fault of the job."""


class ProcessCrashed(Exception):
    """The process of a job ended before the job did. Only this job notices."""


class JobLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a command, or a function that has a process, may use; 0: no limit of ours."""

    memory_bytes: int = 0  # address space, with what is only reserved
    cpu_seconds: int = 0  # of each job
    open_files: int = 0
    file_bytes: int = 0  # of each file that is written


def confinement_of(limits: JobLimits, sandbox: bool) -> dict[str, int]:
    """Empty if there is nothing that a job may not do."""
    held: dict[str, int] = msgspec.to_builtins(limits)
    return held | {"no_network": 1, "read_only": 1} if sandbox else held


def _offer_to_killer(process_id: int) -> None:
    """Where the machine has no memory left, Linux ends this process, or what it starts, rather than
    the worker with all its jobs, or a node."""
    with suppress(OSError):
        own = int(Path("/proc/self/oom_score_adj").read_text())
        Path(f"/proc/{process_id}/oom_score_adj").write_text(str(min(own + KILLED_SOONER, 1000)))


class Tools:
    """Shared, lazily made resources of one worker's executors."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.process_groups: set[int] = set()  # alive right now, for an abort
        self.mark = ""  # NAME=VALUE in the environment of commands, to find them by
        self.on_groups: Callable[[set[int]], None] = lambda groups: None  # told of each change
        # Calls a function in its thread, with the variables of its job.
        self.run_in_thread: Callable[[Callable[[], Any]], Any] = lambda function: function()
        self.log_prints = False
        self.measures = False  # what jobs use
        self.nodes: list[str] = []  # that jobs in processes submit to
        self.limits = JobLimits()
        self.sandbox = False  # the same have no network, and write to temporary files only
        self.recycling = Recycling()  # of processes
        self.fork_server: ForkServer | None = None  # without it, each process is a new interpreter
        self.lend: Callable[[int], None] = lambda count: None  # slots that jobs here do not need
        # Told for how many seconds an attempt, by job and number, took none, and of how many.
        self.slotless: Callable[[tuple[int, int], float, float], None] = lambda *said: None
        self.on_leaving: list[Callable[[], None]] = []
        self.is_leaving = False
        self._threads: JobThreads | None = None
        self.http_to: AddressRules | None = None  # where requests of jobs may lead
        self._outgoing: Outgoing | None = None
        self.containers = ContainerRules()  # that jobs may start
        self.engines = Engines()  # beside that one
        self.on_closing: list[Callable[[], Awaitable[None]]] = []
        self._container_engine: Any = None
        self._processes: ProcessPool | None = None
        self._closed: asyncio.Event | None = None

    def confinement(self) -> dict[str, int]:
        """What `confine` is told of each command, and of each process of functions."""
        return confinement_of(self.limits, self.sandbox)

    def closed(self) -> asyncio.Event:
        """Set once nobody waits any more for what does not end."""
        if self._closed is None:
            self._closed = asyncio.Event()
        return self._closed

    def begun(self, group: int) -> None:
        """A process group that must not outlive the worker."""
        _offer_to_killer(group)
        self.process_groups.add(group)
        self.on_groups(self.process_groups)

    def ended(self, group: int) -> None:
        """None of it is left: its number may soon be another one's."""
        self.process_groups.discard(group)
        self.on_groups(self.process_groups)

    def processes(self) -> ProcessPool:
        """For functions that have a process each."""
        if self._processes is None:
            self._processes = ProcessPool(self)
        return self._processes

    async def warm_processes(self, count: int) -> None:
        if count:
            await self.processes().warm(count)

    def busy_groups(self) -> set[int]:
        """Of what is not merely waiting for a job."""
        idle = self._processes.idle_groups if self._processes is not None else set()
        return self.process_groups - idle

    def tell_leaving(self) -> None:
        """The worker wants to stop; its threads see that by themselves."""
        self.is_leaving = True
        for tell in self.on_leaving:
            tell()
        if self._processes is not None:
            self._processes.tell_leaving()

    def threads(self) -> JobThreads:
        """For functions that run in this process."""
        if self._threads is None:
            self._threads = JobThreads()
        return self._threads

    def outgoing(self) -> Outgoing:
        """For requests whose address a job names."""
        if self._outgoing is None:
            from ..wire.outgoing import Outgoing

            self._outgoing = Outgoing(self.http_to)
        return self._outgoing

    def reaches(self, kind: str) -> bool:
        """Whether functions of this kind can run from here."""
        return reached(self.containers, self.engines).get(kind, True)

    def container_engine(self) -> Any:
        """Docker or Podman, for all that run containers."""
        if self._container_engine is None:
            self._container_engine = extend.hook("container.api")()
        return self._container_engine

    async def close(self) -> None:
        """Frees what was made; a thread that does not end is left behind."""
        self.closed().set()
        if self._processes is not None:
            await self._processes.close()
        if self._threads is not None:
            self._threads.close()
        if self._outgoing is not None:
            await self._outgoing.close()
        if extend.is_loaded("engines.wait_removed"):
            await extend.hook("engines.wait_removed")()
        if self._container_engine is not None:
            await self._container_engine.close()
        for close in self.on_closing:
            await close()


class Executor(ABC):
    """One way to run jobs under one task name."""

    # True where a stop first raises `ctx.cancelled` and leaves the work some time to look at it.
    # The coroutine is cancelled after that, and returns when the work has ended.
    looks_up = False
    # True for a plain function, which an interruption can hit between its effect and its return.
    is_plain = False
    # False until one of its jobs has been seen to wait: such jobs share an asyncio task.
    waits = True
    non_retryable: tuple[type[BaseException], ...] = ()
    repeats: Collection[str] = INTERRUPTIONS
    fallback_timeout_ms = 0  # For jobs that leave their time limit to the worker.
    # What its functions get.
    context: type[Context] = Context
    # Jobs that were told to stop, while the call in which they are goes on for others.
    staying: Collection[int] = ()

    @abstractmethod
    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """An awaitable of the job's output; it may raise at once (PayloadInvalid).

        `get_context` gives the job's Context, which is made only for who asks."""


def read_payload(payload: bytes, decode: msgspec.json.Decoder[Any], name: str) -> Any:
    """The typed payload of a built-in; PayloadInvalid says what does not fit."""
    try:
        return decode.decode(payload or b"{}")
    except msgspec.MsgspecError as error:
        raise PayloadInvalid(f"the payload of {name!r} does not fit: {error}") from error
