"""Time goes on while nothing enters the log, and jobs that are stuck wait ever longer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from cluster.backup.logs import stamp_ms
from cluster.machine.commands import Batch, decode_batch, encode_batch

from .record import Record


class Quiet(NamedTuple):
    """A cluster says that its last entry is of `from_ms`, and that it is `to_ms` now."""

    from_ms: int = 0
    to_ms: int = 0


def with_quiet_end(record: Record, to_ms: float, quiet: Quiet) -> Record:
    """Its log ends with an empty entry at the last moment until then of which it is known that
    nothing happened before."""

    def entries(after: int) -> Iterator[tuple[int, int | None, bytes]]:
        last, later = None, None
        for each in record.entries(after):
            if stamp_ms(each[2]) > to_ms:
                later = each
                break
            after, _, last = each
            yield each
        batch = _last_of(record, after) if last is None else decode_batch(last)
        if batch is not None and (later or batch.now_ms >= quiet.from_ms):
            end_ms = to_ms if later else min(quiet.to_ms, to_ms)
            if end_ms > batch.now_ms:
                empty = replace(batch, now_ms=round(end_ms), commands=[])
                yield later[0] if later else after + 1, None, encode_batch(empty)
        if later:  # By this one a reader knows that the log was left, and has not ended.
            yield later[0], None, later[2]

    return record._replace(entries=entries)


def _last_of(record: Record, index: int) -> Batch | None:
    """As far as the state after it tells."""
    start = next((each for each in record.starts if each.index == index), None)
    if start is None:
        return None
    state = start.load()
    return Batch(state.epoch, state.now_ms, [], state.setbacks)
