"""Validation helpers for commands that carry parallel lists (columns)."""

from collections.abc import Sequence, Sized
from operator import lt


def check_same_length(column: Sized, *others: Sized | None) -> None:
    for other in others:
        if other is not None and len(other) != len(column):
            raise ValueError(
                f"the log command is malformed: its columns differ in length: {len(column)} and "
                f"{len(other)} rows"
            )


def check_worker_counts(worker_ids: Sized, counts: Sequence[int], job_ids: Sized) -> None:
    check_same_length(worker_ids, counts)
    if sum(counts) != len(job_ids):
        raise ValueError(
            f"the log command is malformed: the workers' job counts add up to {sum(counts)}, but "
            f"there are {len(job_ids)} jobs"
        )


def is_increasing(numbers: Sequence[int]) -> bool:
    return all(map(lt, numbers, numbers[1:]))
