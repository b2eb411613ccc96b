"""Measures replication lag: the age of the oldest committed entry that a member lacks."""

from __future__ import annotations

from bisect import bisect_right

from cluster.consensus.component_dependencies import Shared, Side
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.replication.replicator import Replicator

SAMPLES_MAX = 4096


class Lag(Side):
    """Remembers on the leader when its commit index advanced. A new leader does not know when
    earlier entries were committed, so it counts their age from its election."""

    def __init__(self, shared: Shared, replicator: Replicator) -> None:
        super().__init__(shared)
        self._replicator = replicator
        self._term = 0
        self._samples: list[tuple[int, float]] = []  # (commit index, time), ascending

    def sample(self) -> None:
        """Note the commit index, and forget the samples that every member has passed."""
        engine, samples = self._engine, self._samples
        if engine.term != self._term:
            self._term = engine.term
            samples.clear()
        if not samples or samples[-1][0] < engine.commit_index:
            samples.append((engine.commit_index, now()))
        slowest = min(map(self._replicator.acked, self._roster.others), default=engine.commit_index)
        del samples[: self._first_after(slowest)]
        if len(samples) > SAMPLES_MAX:
            # Merge pairs, each with the earlier time, so that the lag is never understated.
            pairs = zip(samples[::2], [*samples[1::2], samples[-1]], strict=False)
            samples[:] = [(later[0], earlier[1]) for earlier, later in pairs]

    def seconds(self, peer: str) -> float:
        position = self._first_after(self._replicator.acked(peer))
        if self._term != self._engine.term or position == len(self._samples):
            return 0.0
        return now() - self._samples[position][1]

    def _first_after(self, index: int) -> int:
        return bisect_right(self._samples, index, key=lambda sample: sample[0])
