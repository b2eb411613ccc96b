"""Spreads the buckets of a shard key evenly over cells, and moves as few as possible."""

from collections import Counter
from collections.abc import Sequence


def assign_buckets(owners: Sequence[str], cells: Sequence[str]) -> bytes:
    """Return a position in `cells` for each bucket. `owners` has each bucket's present cell."""
    held = Counter(owners)
    share, remainder = divmod(len(owners), len(cells))
    fullest_first = sorted(cells, key=lambda cell: -held[cell])
    room = {cell: share + (rank < remainder) for rank, cell in enumerate(fullest_first)}
    assigned = [*owners]
    moving = []
    for bucket, owner in enumerate(owners):
        if room.get(owner):
            room[owner] -= 1
        else:
            moving.append(bucket)
    receivers = [cell for cell in cells for _ in range(room[cell])]
    for bucket, cell in zip(moving, receivers, strict=True):
        assigned[bucket] = cell
    return bytes(map(cells.index, assigned))
