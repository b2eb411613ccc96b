"""Decides whether the resource usage and the latency in a soak are flat or growing.

The check uses each process's longest incarnation, if that lasted at least half of the soak. It
drops the first third of each series as warm-up. Growth is the median slope over all pairs of
samples (Theil-Sen), which spikes and quiet moments do not affect. A column is flat if its growth
per hour is below `SHARE` of its median, or below its entry in `FLOORS` or `LATENCY_FLOORS`.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import combinations
from statistics import median

from msgspec import Struct

from chaos.live.soak.latency import Latency
from chaos.live.soak.sample import Sample

SHARE = 0.10  # of the median, per hour
POINTS_MAX = 240  # per series; longer series are downsampled
SAMPLES_MIN = 12  # shorter incarnations are not checked
LIFE_SHARE = 0.5  # of the whole time
MIB = 1 << 20
# The growth per hour that is negligible, by column.
FLOORS: dict[str, float] = {
    "rss_bytes": 8 * MIB,
    "fds": 8,
    "threads": 2,
    "journal_bytes": 16 * MIB,  # one segment
    "snapshot_bytes": MIB,
    "history_bytes": 2 * MIB,
    "past_bytes": 16 * MIB,  # one segment
    "proposals_queued": 500,
    "proposals_waiting": 500,
    "history_buffered": 2_000,
    "pending": 2_000,
    "running": 500,
    "sleeping": 50,
}
LATENCY_FLOORS: dict[str, float] = {"median_ms": 3, "p99_ms": 25}
WORKER_COLUMNS = ("rss_bytes", "fds", "threads")
# These processes are never killed, so that they are sampled for the whole run.
LASTING_NODE = "n1"
LASTING_WORKER = "w1"

PEAKS = ("rss_bytes", "fds", "threads", "journal_bytes", "history_buffered", "pending")


class Growth(Struct):
    """The growth of one column in one incarnation. `level` is the median after the warm-up."""

    node: str
    column: str
    level: float
    per_hour: float
    minutes: float

    @property
    def is_flat(self) -> bool:
        return self.per_hour <= max(SHARE * self.level, (FLOORS | LATENCY_FLOORS)[self.column])

    def __str__(self) -> str:
        told = "flat" if self.is_flat else "GROWS"
        level, growth = (_amount(self.column, value) for value in (self.level, self.per_hour))
        return f"{self.node} {self.column:18} {told:5} at {level}, {growth} an hour"


def judge(samples: Sequence[Sample]) -> list[Growth]:
    """Returns the growth of each column for every process that ran long enough."""
    growths = []
    moments_s = [each.s for each in samples] or [0.0]
    whole_s = max(moments_s) - min(moments_s)
    for node, life in sorted(longest_lives(samples).items()):
        if len(life) < SAMPLES_MIN or life[-1].s - life[0].s < LIFE_SHARE * whole_s:
            continue
        columns = WORKER_COLUMNS if node == LASTING_WORKER else FLOORS
        growths += [_growth(node, column, life) for column in columns]
    return growths


def judge_latency(windows: Sequence[Latency]) -> list[Growth]:
    if len(windows) < SAMPLES_MIN:
        return []
    return [_growth("latency", column, windows) for column in LATENCY_FLOORS]


def failures(growths: Sequence[Growth], *, needs_latency: bool) -> list[str]:
    """Describes each series that grows, and each that is too short to tell."""
    needed = {LASTING_NODE, LASTING_WORKER} | ({"latency"} if needs_latency else set())
    missing = sorted(needed - {each.node for each in growths})
    found = [str(each) for each in growths if not each.is_flat]
    return found + [f"{name} has too few samples to measure growth" for name in missing]


def _growth(name: str, column: str, series: Sequence[Sample | Latency]) -> Growth:
    looked_at = series[len(series) // 3 :]
    minutes = (looked_at[-1].s - looked_at[0].s) / 60
    values = [(each.s, float(getattr(each, column))) for each in looked_at]
    level = median(value for _, value in values)
    return Growth(name, column, level, slope(values) * 3_600, minutes)


def peaks(samples: Sequence[Sample]) -> str:
    """Describes the peak values over all incarnations, including those too short to check."""
    most = {column: max(getattr(each, column) for each in samples) for column in PEAKS}
    lives = len({(each.node, each.pid) for each in samples})
    told = ", ".join(f"{column} {_amount(column, value)}" for column, value in most.items())
    return f"maximum over {lives} incarnations: {told}"


def longest_lives(samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    lives: dict[tuple[str, int], list[Sample]] = defaultdict(list)
    for each in samples:
        lives[each.node, each.pid].append(each)
    longest: dict[str, list[Sample]] = {}
    for (node, _), life in lives.items():
        if len(life) > len(longest.get(node, [])):
            longest[node] = life
    return longest


def slope(values: Sequence[tuple[float, float]]) -> float:
    """Returns the growth per second, as the median slope over all pairs of samples."""
    thinned = values[:: -(-len(values) // POINTS_MAX)]
    return median((b - a) / (t - s) for (s, a), (t, b) in combinations(thinned, 2))


def _amount(column: str, value: float) -> str:
    return f"{value / MIB:.1f} MiB" if column.endswith("_bytes") else f"{value:.1f}"
