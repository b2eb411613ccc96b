"""Adds the aggregates of newly counted chunks to the hourly and daily totals in the file.

Each statement reads or writes all its rows at once. sqlite3 releases the GIL for every row and is
slow to regain it next to a busy event loop, and meanwhile the history writer would be blocked.
"""

from __future__ import annotations

import sqlite3
from collections import Counter, defaultdict
from itertools import accumulate

import msgspec

from cluster.history.chunks import search_skip_hashes
from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    HOUR_MS,
    HOURS_KEPT,
    TASK_HOURS_KEPT,
    Key,
    Signed,
    Sums,
    Total,
)

NAMES_MAX = 1_000  # per kind and time bucket; further names are counted together per tenant

_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Total).decode
_decode_keys = msgspec.json.Decoder(list[tuple[str, str, str, str, int]]).decode


def write_totals(
    db: sqlite3.Connection, counted_to: int, last_id: int, sums: Sums, signed: Signed
) -> None:
    """Stores the sums and signatures of the chunks after `counted_to` up to `last_id`, in the open
    transaction. Does nothing if the progress marker has moved."""
    changed = db.execute(
        "UPDATE progress SET counted_to = ? WHERE counted_to = ?", (last_id, counted_to)
    )
    if not changed.rowcount:
        return
    db.execute("DELETE FROM counted WHERE id <= ?", (last_id,))
    search_skip_hashes.write(db, signed)
    steps: dict[tuple[int, int], dict[Key, Total]] = defaultdict(dict)
    for (hour_ms, key), total in sums.items():
        bare = msgspec.structs.replace(total, due=None)
        steps[HOUR_MS, hour_ms][key] = total if key.kind == "task" else bare
        day = steps[DAY_MS, hour_ms - hour_ms % DAY_MS]
        day.setdefault(key, Total()).add(bare)
    for (span_ms, start_ms), found in steps.items():
        _update_bucket(db, span_ms, start_ms, found)
    if steps:
        _expire_hours(db)


def _expire_hours(db: sqlite3.Connection) -> None:
    """Deletes old hourly totals. The search for those of tags covers only two hours, so that it
    does not scan weeks of task totals. After a longer pause, the rest expires with the tasks."""
    (last_ms,) = db.execute(
        "SELECT max(start_ms) FROM total WHERE span_ms = ?", (HOUR_MS,)
    ).fetchone()
    tags_ms = last_ms - HOURS_KEPT * HOUR_MS
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms IN (?, ?) AND kind = 'tag'",
        (HOUR_MS, tags_ms, tags_ms - HOUR_MS),
    )
    db.execute(
        "DELETE FROM total WHERE span_ms = ? AND start_ms <= ?",
        (HOUR_MS, last_ms - TASK_HOURS_KEPT * HOUR_MS),
    )


def _update_bucket(
    db: sqlite3.Connection, span_ms: int, start_ms: int, found: dict[Key, Total]
) -> None:
    """Adds `found` to the totals of one time bucket, with one read and one write statement."""
    texts, numbers = db.execute(
        "SELECT json_group_array(json_array(kind, queue, name, status, length(numbers))),"
        " CAST(group_concat(numbers, '') AS BLOB) FROM total WHERE span_ms = ? AND start_ms = ?",
        (span_ms, start_ms),
    ).fetchone()
    known: dict[Key, bytes] = {}
    at = 0
    for *parts, size in _decode_keys(texts):
        known[Key(*parts)] = numbers[at : at + size]
        at += size
    places = _KeyLimiter({key[:3] for key in known})
    changed: dict[Key, Total] = {}
    for own, total in found.items():
        key = places.of(own)
        if key not in changed:
            changed[key] = _decode(known[key]) if key in known else Total()
        changed[key].add(total)
    encoded = [_encode(total) for total in changed.values()]
    ends = accumulate(map(len, encoded), initial=1)  # SQLite counts from 1
    rows = [(*key, end, len(each)) for key, end, each in zip(changed, ends, encoded, strict=False)]
    db.execute(
        "INSERT OR REPLACE INTO total SELECT ?, ?, json_extract(value, '$[0]'),"
        " json_extract(value, '$[1]'), json_extract(value, '$[2]'), json_extract(value, '$[3]'),"
        " substr(?, json_extract(value, '$[4]'), json_extract(value, '$[5]')) FROM json_each(?)",
        (span_ms, start_ms, b"".join(encoded), msgspec.json.encode(rows).decode()),
    )


class _KeyLimiter:
    """Limits the number of distinct keys in a time bucket. Beyond NAMES_MAX names, a new name
    falls under its tenant's overflow key. Beyond as many tenants, it falls under a global
    overflow key."""

    def __init__(self, known: set[tuple[str, str, str]]) -> None:
        self._known = known
        self._counts = Counter((kind, bool(name)) for kind, _, name in known)

    def of(self, key: Key) -> Key:
        tenant = key.queue[: key.queue.find(".") + 1]
        for each in (key, Key(key.kind, tenant, "", key.status)):
            place = each.kind, bool(each.name)
            if each[:3] in self._known:
                return each
            if self._counts[place] < NAMES_MAX:
                self._known.add(each[:3])
                self._counts[place] += 1
                return each
        return Key(key.kind, "", "", key.status)
