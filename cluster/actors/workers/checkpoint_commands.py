"""Builds the command that saves a worker's checkpoints."""

from collections.abc import Sequence

from msgspec import DecodeError, Raw, json

from cluster.machine.stored.jobs.commands import SaveCheckpoints
from quorate.wire.workers import CHECKPOINT_TYPES

_TYPES_KEY = json.encode(CHECKPOINT_TYPES)


def checkpoint_command(worker_id: int, items: Sequence[tuple[int, int, bytes]]) -> SaveCheckpoints:
    """Each item has a job id, an attempt and a state. The command records which states have types,
    because the leader cannot cheaply read a state that is encrypted or on disk."""
    job_ids, attempts, states = map(list, zip(*items, strict=True))
    latest = dict(zip(job_ids, states, strict=True))
    with_types = [each for each, state in latest.items() if _has_types(state)]
    return SaveCheckpoints(worker_id, job_ids, attempts, states, tuple(with_types))


def _has_types(state: bytes) -> bool:
    if _TYPES_KEY not in state:
        return False
    try:
        return CHECKPOINT_TYPES in json.decode(state, type=dict[str, Raw])
    except DecodeError, UnicodeError, RecursionError:  # Other workers save any bytes.
        return False
