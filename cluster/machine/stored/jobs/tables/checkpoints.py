"""Checkpoints: progress that an attempt saves so that the next attempt can resume from it.

A job keeps only its latest checkpoint. The checkpoint is deleted when the job ends, unless the job
becomes a dead letter, which may be replayed. From level 14 on, the letter holds the checkpoint. A
node may keep a large checkpoint on disk: see `cold_values`.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdBytes, WarmRows
from cluster.machine.base.feature_levels import LEVEL_14
from cluster.machine.base.snapshot_record_splitting import DictRows
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage
from cluster.machine.stored.jobs.rows import Checkpoint

TOTAL_BYTES_MAX = 256 << 20  # further ones are refused
BYTES_SHARE = 4 << 20  # guaranteed to each tenant beyond that limit
EXEMPT_BYTES = 256  # A position or a count of retries is saved even beyond those limits.
LARGE_BYTES = 128  # A shorter checkpoint stays in memory.


class Checkpoints:
    """The table of checkpoints, by job id."""

    section = "checkpoints"
    row = Checkpoint

    def __init__(self) -> None:
        self.states: dict[int, ColdBytes] = {}  # by job; read-only outside this class and spilling
        self._attempts: dict[int, int] = {}  # by job: the attempt that saved it
        self._owners: dict[int, str] = {}  # by job, unless the owner is ""
        self.with_types: set[int] = set()  # job ids; read-only outside this class
        self.usage = TenantUsage()  # in bytes
        self.warm = WarmRows()  # shared with `Tables`

    def __len__(self) -> int:
        return len(self.states)

    def records_in_parts(self) -> DictRows:
        return DictRows([self.states], lambda job_id, _: self.row_of(job_id))

    def rows(self) -> Iterator[Checkpoint]:
        return map(self.row_of, self.states)

    def row_of(self, job_id: int) -> Checkpoint:
        owner = self._owners.get(job_id, "")
        has_types = job_id in self.with_types
        return Checkpoint(job_id, self.states[job_id], self._attempts[job_id], owner, has_types)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self._store(row)

    def find(self, job_id: int) -> ColdBytes:
        """Return a job's checkpoint, or empty bytes if it has none."""
        return self.states.get(job_id, b"")

    def was_advanced_by(self, job_id: int, attempt: int) -> bool:
        """Return whether this attempt made progress, by saving a checkpoint that differs from the
        last."""
        return self._attempts.get(job_id) == attempt

    def put(self, tenancy: Tenancy, row: Checkpoint) -> bool:
        """Store or delete a checkpoint. Returns False if the table has no room."""
        old_state = self.find(row.job_id)
        growth = len(row.state) - len(old_state)
        is_exempt = tenancy.level >= LEVEL_14 and len(row.state) <= EXEMPT_BYTES
        if (
            growth > 0
            and not is_exempt
            and not self.usage.has_room(
                tenancy, row.owner, growth, limit=TOTAL_BYTES_MAX, share=BYTES_SHARE
            )
        ):
            return False
        if not row.state:
            self.drop(row.job_id)
        elif row.state != old_state:
            self._store(row)
        return True

    def restore(self, tenancy: Tenancy, row: Checkpoint) -> None:
        """Put back a checkpoint that was accepted before. Below level 14, a full table drops it."""
        if tenancy.level >= LEVEL_14:
            self._store(row)
        else:
            self.put(tenancy, row)

    def _store(self, row: Checkpoint) -> None:
        self.usage.add(self._owners.pop(row.job_id, ""), -len(self.find(row.job_id)))
        self.usage.add(row.owner, len(row.state))
        self.states[row.job_id], self._attempts[row.job_id] = row.state, row.attempt
        if row.owner:
            self._owners[row.job_id] = row.owner
        if row.has_types:
            self.with_types.add(row.job_id)
        else:
            self.with_types.discard(row.job_id)
        if len(row.state) >= LARGE_BYTES:
            self.warm.checkpoints.add(row.job_id)
            self.warm.size += len(row.state)  # An undo restores it without a log entry of its size.

    def drop(self, job_id: int) -> None:
        if job_id in self.states:
            self.usage.add(self._owners.pop(job_id, ""), -len(self.states.pop(job_id)))
            del self._attempts[job_id]
            self.with_types.discard(job_id)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because checkpoints have no timestamps."""

    def check(self) -> None:
        assert self.usage.total == sum(map(len, self.states.values())), "bytes of checkpoints"
        assert all(self.states.values()), "an empty checkpoint"
        assert self.states.keys() == self._attempts.keys(), "a checkpoint has no attempt"
        assert self.with_types <= self.states.keys(), "a dropped checkpoint has types"
