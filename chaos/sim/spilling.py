"""Gives the simulated nodes different memory budgets, so that each keeps other values on disk.

The checkers compare the digests of the nodes, and their contents with a twin that spills nothing.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from unittest.mock import patch

from cluster.machine.reducers.jobs.storage import cold_fields
from cluster.machine.stored.jobs.tables import notes
from cluster.state_memory import spilled_values, spilling

BUDGETS = (400, 1 << 30, 4_000)  # bytes; each start of a node takes the next one


@contextmanager
def different_budgets() -> Iterator[None]:
    """Spill values of any size, and without threads, whose timing no seed determines."""
    budgets, set_budget = cycle(BUDGETS), spilling.Spiller.set_budget

    def set_next(spiller: spilling.Spiller, resident_bytes: int) -> None:
        set_budget(spiller, next(budgets), uses_threads=False)

    with (
        patch.object(spilling.Spiller, "set_budget", set_next),
        patch.object(spilled_values, "VALUE_BYTES_MIN", 1),
        patch.multiple(spilling, VALUE_BYTES_MIN=1, GARBAGE_BYTES_MIN=1 << 60),
        patch.object(notes, "GROUP_BYTES_MIN", 1),
        patch.object(cold_fields, "BLOCK_BYTES_PER_JOB_MIN", 0),
    ):
        yield
