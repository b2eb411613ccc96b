"""Raft's commit arithmetic, which needs no node, log or network."""


def committable_index(stored: list[int], limit: int) -> int:
    """Return the highest log index, up to `limit`, that more than half of the voters have stored.

    `stored` has the last index on each voter's disk, or 0 if that is unknown. It must not be empty,
    and is sorted in place.
    """
    stored.sort()
    index = stored[(len(stored) - 1) // 2]  # The lower median, because half is no majority.
    return index if index < limit else limit
