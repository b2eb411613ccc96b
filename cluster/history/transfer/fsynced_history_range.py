"""Reports which part of a history is durable, meaning that it would survive a power failure.

Before a member is removed, another member must durably hold the same history.
"""

import asyncio
import contextlib
from typing import NamedTuple

from cluster.history.background_writer import History
from cluster.history.record_types import HistoryError
from cluster.history.transfer.gaps import HistoryGap, merge_gaps

FLUSH_S = 1.0


class DurableRange(NamedTuple):
    """The durable part of a history: jobs finished up to entry `complete_to`, except for `gaps` and
    possibly jobs that finished before `pruned_ms`."""

    complete_to: int
    gaps: list[HistoryGap]
    pruned_ms: int


async def durable_range(history: History, index: int) -> DurableRange:
    """Flushes up to entry `index` and returns the durable part, which ends earlier if the flush
    fails or times out. Raises HistoryError."""
    earlier_gaps = list(history.gaps)  # rows fetched during the wait may not be synced
    with contextlib.suppress(HistoryError, TimeoutError):
        async with asyncio.timeout(FLUSH_S):
            await history.flushed(index)
    progress = await history.exchange.progress_and_gaps()
    gaps = merge_gaps([*earlier_gaps, *history.gaps])
    return DurableRange(progress.complete_to or 0, gaps, progress.pruned_ms)
