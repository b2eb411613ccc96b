"""Counters and latency samples of one Raft node, cheap enough to update on the hot path.

`Consensus.status()` reads them, and the metrics layer exports them.
"""

from collections import Counter
from dataclasses import dataclass, field

SAMPLES = 1024


class Latencies:
    """A ring buffer of the last 1,024 durations, in seconds. Percentiles are computed on demand."""

    def __init__(self) -> None:
        self._ring = [0.0] * SAMPLES
        self.count = 0
        self._sorted: list[float] = []
        self._sorted_count = 0

    def add(self, seconds: float) -> None:
        self._ring[self.count % SAMPLES] = seconds
        self.count += 1

    def percentile_ms(self, percent: float) -> float:
        """Return a percentile in milliseconds, or 0.0 if there are no samples."""
        if self._sorted_count != self.count:
            self._sorted = sorted(self._ring[: min(self.count, SAMPLES)])
            self._sorted_count = self.count
        samples = self._sorted
        if not samples:
            return 0.0
        return round(samples[min(len(samples) - 1, int(len(samples) * percent / 100))] * 1000, 3)


@dataclass
class RaftCounters:
    """The statistics of one node, shared by all its components."""

    elections_started: int = 0
    prevotes_started: int = 0
    leaderships: int = 0
    step_downs: int = 0
    member_changes: int = 0
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    connections: int = 0
    entries_sent: int = 0
    rewinds: int = 0
    entries_applied: int = 0
    proposals: int = 0
    reads: int = 0
    reads_failed: int = 0
    read_rounds: int = 0
    fsyncs: int = 0
    fsync_seconds: float = 0.0
    journal_bytes_written: int = 0
    snapshots_taken: int = 0
    interim_snapshots_taken: int = 0
    snapshots_failed: int = 0
    snapshots_sent: int = 0
    snapshots_installed: int = 0
    runs: int = 0
    stall_max_ms: float = 0.0
    tls_days_left: float | None = None  # until this node's certificate expires; None without TLS
    disk_full: bool = False
    dropped: Counter[str] = field(default_factory=Counter)
    # Why the last attempt to connect to a peer was refused, as long as that is the latest news.
    refusals: dict[str, str] = field(default_factory=dict)
    errors: Counter[str] = field(default_factory=Counter)
    fsync: Latencies = field(default_factory=Latencies)
    commit: Latencies = field(default_factory=Latencies)

    def view(self) -> dict[str, object]:
        numbers = {
            name: value for name, value in vars(self).items() if isinstance(value, int | float)
        }
        return numbers | {
            "dropped": dict(self.dropped),
            "errors": dict(self.errors),
            "fsync_p50_ms": self.fsync.percentile_ms(50),
            "fsync_p99_ms": self.fsync.percentile_ms(99),
            "commit_p50_ms": self.commit.percentile_ms(50),
            "commit_p99_ms": self.commit.percentile_ms(99),
        }
