"""Measures the share of time in which the event loop has work.

The loop is busy while it runs, and also while it waits for a core. Otherwise a saturated node that
gets half a core would look half idle.

A saturated loop is reported, but sheds no load by itself: a node that works off a backlog at full
speed is saturated too, and refusing jobs would not help it. See `policy.load_shedding`.
"""

from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster.utils.node_warning import NodeWarning

SATURATED = "event_loop"  # the id of the warning
WINDOW_S = 10.0
SATURATED_SHARE = 0.85  # The rule QuorateLoopSaturated has the same threshold.
NS_PER_S = 1_000_000_000


class Sample(NamedTuple):
    at_s: float
    busy_s: float  # since the thread's start


class BusyShare:
    """`share` is the busy share of about the last WINDOW_S, from 0 to 1."""

    def __init__(self) -> None:
        self.share = 0.0
        self._samples: deque[Sample] = deque()
        self._waited_s = 0.0

    def measure(self, thread_id: int, at_s: float, cpu_s: float) -> None:
        """Record that the loop's thread, which has this native id, has used `cpu_s` by `at_s`."""
        with suppress(OSError):  # Only Linux reports the wait.
            self._waited_s = seconds_waited_for_core(thread_id)
        latest = Sample(at_s, cpu_s + self._waited_s)
        samples = self._samples
        samples.append(latest)
        while len(samples) > 1 and samples[1].at_s <= at_s - WINDOW_S:
            samples.popleft()
        elapsed_s = max(at_s - samples[0].at_s, WINDOW_S)
        self.share = round(min((latest.busy_s - samples[0].busy_s) / elapsed_s, 1.0), 3)

    def is_saturated(self) -> bool:
        return self.share > SATURATED_SHARE

    def warnings(self) -> list[NodeWarning]:
        if not self.is_saturated():
            return []
        return [
            NodeWarning(
                SATURATED,
                f"the event loop is saturated ({self.share:.0%} busy), so requests and jobs wait "
                "for it: give the node a faster core of its own, submit jobs in batches, or add "
                "a cell",
            )
        ]


def seconds_waited_for_core(thread_id: int) -> float:
    """Return how long a thread has been ready to run without running. Raises OSError."""
    fields = Path(f"/proc/self/task/{thread_id}/schedstat").read_bytes().split()
    return int(fields[1]) / NS_PER_S
