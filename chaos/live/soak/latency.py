"""Measures the time from a job's submission to its first start, outside the periods of faults."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median, quantiles

from msgspec import Struct

from chaos.live.clients.request_log import Told
from chaos.live.soak.orders import Period

WINDOW_S = 15
MARGIN_S = 2.0  # around each fault
JOBS_MIN = 100  # A window with fewer jobs has no 99th percentile.


class Latency(Struct):
    """The latency in the window that starts `s` seconds after the soak began."""

    s: float
    median_ms: float
    p99_ms: float


def latency_file(csv: Path) -> Path:
    """Returns the file for the latencies that belong to the samples in `csv`."""
    return csv.with_suffix(".latency.csv")


def latencies(told: Told, began_s: float, faults: Sequence[Period]) -> list[Latency]:
    started_s = {run.job_id: run.begun_s for run in reversed(told.runs)}
    windows: dict[int, list[float]] = defaultdict(list)
    for submission in told.submissions:
        sent_s = submission.window.sent / 1_000
        if not any(from_s - MARGIN_S <= sent_s <= until_s + MARGIN_S for from_s, until_s in faults):
            windows[int(sent_s - began_s) // WINDOW_S].extend(
                (started_s[job_id] - sent_s) * 1_000
                for job_id in submission.ids
                if job_id in started_s
            )
    return [
        Latency(number * WINDOW_S, median(delays_ms), quantiles(delays_ms, n=100)[-1])
        for number, delays_ms in sorted(windows.items())
        if len(delays_ms) >= JOBS_MIN
    ]
