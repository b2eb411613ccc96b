"""Keeps the lock of an `app.lock` block for a durable function that was interrupted inside it.

The next attempt replays the steps that have read under the lock. If another owner had the lock in
between, an update would be lost. So from level 19 on, the expired lease becomes a *reservation*,
which the same block of the next attempt takes over. The earlier blocks of that replay borrow it.

The owner's name ends with the number of the block among the job's blocks.
"""

import re
from typing import NamedTuple, Self

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.state import State

CHECK_MS = 2_000  # The lease of a reservation, which is renewed while the function may resume.
RESERVED_MS_MAX = 300_000  # Longer than a deploy. No worker may serve the job at all.
OWNER = re.compile(r"job (\d{1,18}) at .+ \(block (\d{1,18})\)", re.ASCII)


class Block(NamedTuple):
    job_id: int
    number: int

    @classmethod
    def of(cls, owner: str) -> Self | None:
        found = OWNER.fullmatch(owner)
        return None if found is None else cls(int(found[1]), int(found[2]))

    @property
    def reservation(self) -> str:
        """The owner's name while the lock is reserved."""
        return f"job {self.job_id} at its next attempt (block {self.number})"

    def precedes(self, other: Block) -> bool:
        return self.job_id == other.job_id and self.number < other.number


def reserved_block(owner: str) -> Block | None:
    """Return the block for which an owner of this name reserves its lock."""
    block = Block.of(owner)
    return block if block is not None and owner == block.reservation else None


def may_resume(state: State, block: Block) -> bool:
    """Return whether the job is a live function. A suspension has ended all its blocks."""
    functions = state.tables.functions
    job = state.tables.jobs.get(block.job_id)
    if state.level < LEVEL_19 or job is None or job.id not in functions.by_job:
        return False
    return not functions.is_suspended(job.id, job.attempt)
