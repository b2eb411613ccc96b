"""Extends a replay over the idle time after the last log entry, in which stuck jobs keep
waiting."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from cluster.backup.log_archive import stamp_ms
from cluster.machine.commands import Batch, decode_batch, encode_batch

from .recorded_log import RecordedLog


class IdlePeriod(NamedTuple):
    """An idle period that the cluster reported: its last entry is from `from_ms`, and its current
    time is `to_ms`."""

    from_ms: int = 0
    to_ms: int = 0


def with_quiet_end(record: RecordedLog, to_ms: float, quiet: IdlePeriod) -> RecordedLog:
    """Returns the record with an empty final entry that advances time as far towards `to_ms` as the
    log is known to be idle."""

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
        if later:  # This entry tells the reader that the log continues beyond the range.
            yield later[0], None, later[2]

    return record._replace(entries=entries)


def _last_of(record: RecordedLog, index: int) -> Batch | None:
    """Returns an empty batch with the epoch and time of the snapshot at `index`, if there is
    one."""
    start = next((each for each in record.starts if each.index == index), None)
    if start is None:
        return None
    state = start.load()
    return Batch(state.epoch, state.now_ms, [], state.setbacks)
