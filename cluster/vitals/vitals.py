"""The `Vitals` class, which combines a node's health monitors and exports their metrics.
`ResourceUsage` tracks one limited resource, and `RecentLogHandler` keeps the latest log lines for
diagnostics."""

import gc
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from cluster.utils.node_warning import NodeWarning

from . import file_descriptors, malloc_tuning, memory
from .budgets import Budgets
from .event_loop_watchdog import LoopWatchdog

log = logging.getLogger("quorate.vitals")

ROOT_LOGGER = "quorate"
HARD_LIMIT_SHARE = 0.97  # Above this share of the memory limit, all new work is refused.
TOLERATED_SHARE = 0.01  # See `ResourceUsage._tolerate_freed_memory`.
LARGE_BYTES = 64 << 10  # Smaller requests skip the memory check.
# Memory that a request needs, as multiples of its size: while it is handled, and afterwards.
WORK_FACTOR, RETAINED_FACTOR = 6, 2
ROW_FACTOR = 8  # Small rows take up to this multiple of their size in the log.
CHECK_SHARE = 0.01  # Memory is measured at once after admitting this share of the limit.
SMALL_HEADROOM_BYTES = 256 << 20  # With less room than this, holes in the heap matter.
COLLECT_SHARE = 0.02  # A node that is short collects garbage after a change by this much.
CHECK_FACTOR = 50  # Walking the heap may take at most 1/50 of the time.


WARN_SHARE = 0.8
REFUSE_SHARE = 0.9
HYSTERESIS_SHARE = 0.05  # Hysteresis: a condition clears only this far below its threshold.

RECENT_LINES_MAX = 1_000
LINE_CHARACTERS_MAX = 2_000  # Longer lines lose their middle, as a traceback ends with the error.


class Vitals:
    """Monitors a node's memory, file descriptors and event loop, once it is started."""

    def __init__(
        self,
        observe_lag_ms: Callable[[int], None] = lambda late_ms: None,
        stall_warn_ms: int = 0,
        stall_exit_s: float = 0.0,
        on_stuck: Callable[[str], None] | None = None,
        read_limit: Callable[[], memory.MemoryLimit] = lambda: memory.effective_limit(0),
        budgets: Budgets | None = None,
    ) -> None:
        self.budgets = budgets or Budgets()
        self.recent = RecentLogHandler()
        self.queues: Callable[[], dict[str, int]] = dict  # Returns the sizes of internal queues.
        self.on_measured: Callable[[], object] | None = None  # Called in the watchdog's thread.
        self._read_limit = read_limit
        self._memory_limit = read_limit()
        self.memory = ResourceUsage(
            "MiB of memory",
            1 << 20,
            self._memory_limit.limit,
            "`quorate cluster status` shows what holds it",
        )
        self._next_heap_walk_s = self._next_collection_s = 0.0
        # The lowest figures since the last garbage collection:
        self._least_used = self._least_reusable = 0
        self._fork_bytes = self._used_before_fork = 0
        # The bytes of large requests in flight, and of log entries since the last memory check.
        self._in_flight_bytes = self._bytes_since_check = 0
        self.files = ResourceUsage(
            "file descriptors", 1, file_descriptors.limit(), "raise the limit (ulimit -n)"
        )
        self.loop = LoopWatchdog(
            observe_lag_ms, stall_warn_ms, stall_exit_s, on_stuck, self._check_all
        )

    def start(self) -> None:
        logging.getLogger(ROOT_LOGGER).addHandler(self.recent)

    def watch(self) -> None:
        """Start the event loop watchdog. Call this once the loop's timers fire."""
        self.loop.start()

    def stop(self) -> None:
        self.loop.stop()
        logging.getLogger(ROOT_LOGGER).removeHandler(self.recent)

    def note_descriptor(self, number: int) -> bool:
        """Record a new connection's descriptor, and return False if too few are left to accept it.
        The kernel assigns the lowest free number, so the number shows how many are in use."""
        files = self.files
        if number + 1 > files.used or not files.is_warned:
            files.note(number + 1)
        return not files.is_exhausted

    def _follow_limit(self) -> None:
        """Follow a change of the container's limit, such as an in-place resize of a pod."""
        bound = self._read_limit()
        if bound.limit != self._memory_limit.limit:
            log.info("the memory limit is now %s MiB", f"{bound.limit >> 20:,}")
            self.memory.limit = self.budgets.memory_limit = bound.limit
        self._memory_limit = bound

    def _check_all(self) -> None:
        self._follow_limit()
        self._fork_bytes = memory.fork_bytes() if self.copy_allowance() else 0
        self.check()
        if not self._fork_bytes:
            self._used_before_fork = self.memory.used
        if 0 < self.memory.limit < self.memory.used + SMALL_HEADROOM_BYTES:
            malloc_tuning.map_large_blocks()
        self.budgets.measure()
        if (on_measured := self.on_measured) is not None:
            with suppress(RuntimeError):  # The event loop was closed without stopping the node.
                on_measured()

    def copy_allowance(self) -> int:
        """Return how much a fork may copy at a time, or 0 if a copy of the whole node fits."""
        if not self.memory.used:  # The node is starting, and has not measured itself yet.
            return self.budgets.copy_bytes
        return self.budgets.copy_bytes if 2 * self.memory.real_share >= WARN_SHARE else 0

    def exceeds_container(self, size: int) -> bool:
        """Return whether `size` more bytes would reach a limit that the kernel enforces."""
        bound = self._memory_limit.container or self._memory_limit
        return bound.usage is not None and memory.used_bytes(bound) + size >= bound.limit

    def free_memory(self) -> int:
        """Return how much more the node and its forks may take now. It needs a memory limit."""
        bound = self._memory_limit
        forks = self._fork_bytes if bound.usage is None else 0
        free = self.memory.limit - memory.used_bytes(bound) - forks
        if bound.container is None:
            return free
        return min(free, bound.container.limit - memory.used_bytes(bound.container))

    def check(self) -> None:
        """Measure memory and descriptor use. Called about once a second, from any thread."""
        used = memory.used_bytes(self._memory_limit)
        if self._has_collected_garbage(used):
            used = memory.used_bytes(self._memory_limit)
        is_short = 0 < WARN_SHARE * self._memory_limit.limit <= used + self.memory.reserved
        if is_short and (begun_s := time.monotonic()) >= self._next_heap_walk_s:
            malloc_tuning.release_free_pages()
            used, ended_s = memory.used_bytes(self._memory_limit), time.monotonic()
            self._next_heap_walk_s = ended_s + CHECK_FACTOR * (ended_s - begun_s)
        # Forks count where they exceed their reserve. Refusing jobs then ends most of the copying.
        if self._memory_limit.usage is None:  # A cgroup's use includes them already.
            used += self._fork_bytes
        # The forks may have shrunk since they were measured, which must not look like free memory.
        own = used - min(self._fork_bytes, self.memory.reserved)
        self.memory.note(max(own, min(self._used_before_fork, used)))
        # Work that can wait counts the forks in full, so that it never takes their room.
        needed = used + self.memory.reserved
        self.budgets.is_memory_short = 0 < REFUSE_SHARE * self.memory.limit <= needed
        self._bytes_since_check = 0
        if self.files.is_warned:
            self.files.note(file_descriptors.count())

    def _has_collected_garbage(self, used: int) -> bool:
        """Run a full collection if garbage may be what makes the memory short. Python runs one too
        rarely for that. A collection also empties Python's free lists, whose objects keep the
        pages of deleted rows from going back to the kernel. While a fork runs, a collection would
        copy the pages that it visits."""
        usage = self.memory
        self._least_used = min(self._least_used, used)
        self._least_reusable = min(self._least_reusable, usage.reusable)
        change = max(used - self._least_used, usage.reusable - self._least_reusable)
        is_short = 0 < WARN_SHARE * usage.limit <= used + usage.reserved + usage.charged
        if not is_short or change < COLLECT_SHARE * usage.limit:
            return False
        if (begun_s := time.monotonic()) < self._next_collection_s or memory.fork_bytes():
            return False
        gc.collect()
        ended_s = time.monotonic()
        self._next_collection_s = ended_s + CHECK_FACTOR * (ended_s - begun_s)
        self._least_used, self._least_reusable = used, usage.reusable
        return True

    def note_growth(self, size: int) -> None:
        """Count the bytes of an applied log entry, and measure at once if they add up."""
        self._bytes_since_check += size
        if 0 < self.memory.limit * CHECK_SHARE < self._bytes_since_check * ROW_FACTOR:
            self.check()

    def memory_for_requests(self, size: int) -> int:
        """Return the memory that the large requests in flight need with one more of `size` bytes.
        Returns 0 if that request is too small to be checked."""
        if size < LARGE_BYTES or not self.memory.limit:
            return 0
        return (self._in_flight_bytes + size) * WORK_FACTOR

    @contextmanager
    def reserve_memory(self, size: int) -> Iterator[str | None]:
        """Reserve memory while a request of `size` bytes is handled. Yields None, or the reason
        to refuse the request. Reservations count concurrent requests before the kernel sees
        their use."""
        if size < LARGE_BYTES or not self.memory.limit:
            yield None
            return
        needed = self.memory_for_requests(size) + self._bytes_since_check * RETAINED_FACTOR
        if self.memory.used + needed > self.memory.limit:
            yield (
                f"{self.memory.describe()}, and a request of {size >> 10:,} KiB needs "
                f"{WORK_FACTOR} times as much until it is answered, in addition to other "
                "requests"
            )
            return
        self._in_flight_bytes += size
        try:
            yield None
        finally:
            self._in_flight_bytes -= size

    def warnings(self, memory_holders: str = "") -> list[NodeWarning]:
        """Return a warning for each resource that is running low."""
        found = []
        if self.memory.is_warned:
            found.append(NodeWarning("memory.fill", self.memory.describe() + memory_holders))
        if self.files.is_warned:
            found.append(NodeWarning("files", self.files.describe()))
        return found

    def gauges(self) -> dict[str, float]:
        """Return gauges for `/metrics`. The standard process metrics cover descriptors and RSS."""
        return {
            "quorate_loop_busy_ratio": self.loop.busy.share,
            "quorate_loop_stalls": self.loop.stalls_total,
            "quorate_loop_longest_stall_seconds": self.loop.longest_stall_s,
            "quorate_memory_used_bytes": memory.used_bytes(self._memory_limit),
            "quorate_memory_limit_bytes": self._memory_limit.limit,
        }

    def facts(self) -> dict[str, object]:
        """Return resource figures for the diagnostics page."""
        return {
            "memory_used_bytes": memory.used_bytes(self._memory_limit),
            "memory_limit_bytes": self._memory_limit.limit,
            "memory_limit_from": self._memory_limit.source,
            "resident_bytes": memory.rss_bytes(),
            "open_files": file_descriptors.count(),
            "open_files_limit": file_descriptors.limit(),
            "loop_stalls": self.loop.stalls_total,
            "loop_longest_stall_seconds": round(self.loop.longest_stall_s, 3),
        }


class ResourceUsage:
    """Tracks a limited resource, such as memory, against a warning threshold and a refusal
    threshold, and logs once when its use crosses one.

    A `limit` of 0 means unlimited. Messages show amounts divided by `divisor`.
    """

    def __init__(self, description: str, divisor: int, limit: int, advice: str) -> None:
        self.limit = limit
        self.used = 0
        self.reserved = 0  # Kept free, so it counts towards the thresholds.
        self.charged = 0  # Kept free too, for accepted work that may grow.
        self.reusable = 0  # The part of `used` that the process has freed and kept.
        self._tolerated = self._reusable_when_tolerated = 0
        self.is_warned = False
        self.is_exhausted = False
        self._description = description
        self._divisor = divisor
        self._advice = advice

    def note(self, used: int) -> None:
        """Record the current use, and update `is_warned` and `is_exhausted`."""
        self.used = used
        self._tolerate_freed_memory()
        share = self.share
        if share >= WARN_SHARE and not self.is_warned:
            self.is_warned = True
            log.warning(
                "this node is close to a resource limit, as %s: %s", self.describe(), self._advice
            )
        elif share < WARN_SHARE - HYSTERESIS_SHARE and self.is_warned:
            self.is_warned = False
            log.info("this node's resource usage is back to normal: %s", self.describe())
        if share >= REFUSE_SHARE and not self.is_exhausted:
            self.is_exhausted = True
            log.error("%s: new work is refused until usage falls", self.describe())
        elif share < REFUSE_SHARE - HYSTERESIS_SHARE:
            self.is_exhausted = False

    def _tolerate_freed_memory(self) -> None:
        """An emptied process may be unable to return its memory, and would then refuse work for
        ever. So whenever much more has been freed, new work may try to reuse it. The trial ends
        when the use has grown a little further."""
        step = round(TOLERATED_SHARE * self.limit)
        if self.real_share < HARD_LIMIT_SHARE:
            self._tolerated = self._reusable_when_tolerated = 0
        elif self.reusable >= max(self.reserved, self._reusable_when_tolerated + step):
            self._tolerated = min(self.used + step, self.ceiling)
            self._reusable_when_tolerated = self.reusable
        else:
            self._reusable_when_tolerated = min(self._reusable_when_tolerated, self.reusable)

    @property
    def ceiling(self) -> int:
        """No new work is admitted beyond this use, which leaves a snapshot what it needs."""
        return self.limit - self.reserved * 3 // 4

    @property
    def share(self) -> float:
        """The fraction of the limit that is needed, or 0.0 without a limit."""
        return self.demand / self.limit if self.limit else 0.0

    @property
    def demand(self) -> int:
        """The amount that is needed. Only small objects can use freed memory, so that memory stops
        counting as free when the use has grown into the reserve all the same."""
        reusable = 0 if self.is_critical else self.reusable
        return self.used - reusable + self.reserved + self.charged

    @property
    def real_share(self) -> float:
        """Like `share`, but without the estimates `charged` and `reusable`."""
        return (self.used + self.reserved) / self.limit if self.limit else 0.0

    @property
    def is_critical(self) -> bool:
        """Whether any more use would leave too little for a snapshot. This rests on what the kernel
        counts, and not on the estimate `charged`."""
        return self.real_share >= HARD_LIMIT_SHARE and self.used >= self._tolerated

    def describe(self) -> str:
        """Describe the current use and the limit in one sentence."""
        used, limit = self.used // self._divisor, self.limit // self._divisor
        reserved = f" and {self.reserved // self._divisor:,} are reserved" if self.reserved else ""
        text = f"{used:,} of {limit:,} {self._description} are in use{reserved}"
        if charged := self.charged // self._divisor:
            text += f", and accepted jobs need {charged:,} more if they fail"
        return text


class RecentLogHandler(logging.Handler):
    """A logging handler that keeps the node's most recent lines in a ring buffer, for diagnostics.

    Python prints warnings to stderr only if no handler is installed. This handler therefore
    forwards them to `logging.lastResort` when the program has not configured logging.
    """

    def __init__(self, lines_max: int = RECENT_LINES_MAX) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
        self._lines: deque[str] = deque(maxlen=lines_max)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception:  # As in all logging handlers, a bad log call must not raise.
            self.handleError(record)
            return
        if len(line) > LINE_CHARACTERS_MAX:
            half = LINE_CHARACTERS_MAX // 2
            line = f"{line[:half]} ... {line[-half:]}"
        self._lines.append(line)
        last_resort = logging.lastResort
        if (
            last_resort is not None
            and record.levelno >= last_resort.level
            and self._is_only_handler(record.name)
        ):
            last_resort.handle(record)

    def _is_only_handler(self, name: str) -> bool:
        """Return whether the logger has only `RecentLogHandler` handlers and this one is the first,
        so that several nodes in one process print a warning only once."""
        logger: logging.Logger | None = logging.getLogger(name)
        handlers: list[logging.Handler] = []
        while logger is not None:
            handlers += logger.handlers
            logger = logger.parent if logger.propagate else None
        return handlers[:1] == [self] and all(
            isinstance(handler, RecentLogHandler) for handler in handlers
        )

    def lines(self) -> list[str]:
        """Return the buffered lines, oldest first."""
        return list(self._lines)
