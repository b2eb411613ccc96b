"""Finds cursors that would make an incremental load skip rows.

A load only reads rows that sort after its cursor. That is correct only if new rows always sort
last. Where this is known to be false, the load is refused. With a key, reading a row twice is
harmless, so the load instead logs a warning and starts further back.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any

from . import incremental_cursors
from .column_types import DATE_KINDS
from .database_connection import Row
from .errors import LoadRefused
from .source_reader import Order, SourceReader

Place = tuple[Any, ...]
# Timestamps in different formats or time zones sort wrongly only within this distance.
MISSORTED = "2d"
_ULID_OR_UUID = re.compile(r"[0-7][0-9A-HJKMNP-TV-Z]{25}|[0-9a-f]{8}-?[0-9a-f]{4}-?[67].{19,21}")


class CursorChecks:
    """The checks for one load. `last` is the greatest value of the first `by` column."""

    def __init__(self, reader: SourceReader, order: Order, warn: Callable[[str], None]) -> None:
        self._reader, self._order, self._warn = reader, order, warn
        self._column = order.by[0]
        self._units_per_second = 0  # the unit of a column of Unix times
        self._has_warned = False
        self.last: Any = None

    def start(self, cursor: Place) -> Place:
        """Check the source, and return the cursor position at which reading starts."""
        self._check_declaration()
        name, reader = self._column, self._reader
        self.last = reader.extreme(name, "DESC")
        if self.last is None:
            return cursor
        is_native = reader.kind(name) in DATE_KINDS and not reader.is_loosely_typed
        needs_first = not is_native and (
            self._order.key or not incremental_cursors.is_number(self.last)
        )
        first = reader.extreme(name, "ASC") if needs_first else self.last
        self._check_values(first, self.last)
        if self._order.key and name not in self._order.key:
            self._units_per_second = incremental_cursors.epoch_unit(first)
        self._check_late(first)
        if cursor and incremental_cursors.is_future(cursor[0], self._units_per_second):
            self._refuse_future_without_key(cursor[0])
            self._warn(
                f"The stored cursor {name} = {cursor[0]} is in the future, so earlier loads may "
                "have missed changes. This load reads all rows again."
            )
            return ()
        if cursor and incremental_cursors.is_number(cursor[0]) and self._is_behind(cursor[0]):
            self._warn(
                f"The greatest {name} in the source is {self.last}, but the cursor is already at "
                f"{cursor[0]}, so new rows up to the cursor will not be loaded. If the source has "
                "restarted its numbering, call start_anew(target)."
            )
        start = cursor
        if cursor and self._order.late is not None:
            start = (incremental_cursors.subtract_lookback(cursor[0], self._order.late),)
        if not is_native and incremental_cursors.timestamp_of(self.last):
            return self._check_formats(cursor, start)
        return start

    def advanced(self, rows: Sequence[Row]) -> Place | None:
        """Return the cursor after this batch, or None to keep the current cursor.

        A row whose timestamp is in the future never advances the cursor.
        """
        for row in reversed(rows):
            position = self._reader.place_of(row)
            if not incremental_cursors.is_future(position[0], self._units_per_second):
                return position
            self._refuse_future_without_key(position[0])
            if not self._has_warned:
                self._has_warned = True
                self._warn(
                    f"A row has {self._column} = {position[0]}, which is in the future. Such rows "
                    "are loaded, but do not advance the cursor, so each load reads them again."
                )
        return None

    def _is_behind(self, number: Any) -> bool:
        return incremental_cursors.is_number(self.last) and self.last < number

    def _refuse_future_without_key(self, value: Any) -> None:
        if not self._order.key:
            raise LoadRefused(
                f"A source row has {self._column} = {value}, which is in the future, and would "
                "hide all new rows until then. Correct that row, or pass `key` so that rows can "
                "be read again."
            )

    def _check_declaration(self) -> None:
        by, key = self._order.by, self._order.key
        if len(by) == 1 and not key and self._reader.kind(self._column) in DATE_KINDS:
            raise LoadRefused(
                f"Several rows can have the same {self._column}, so a load could miss some. Name "
                f"their `key`, as in by={self._column!r}, key='id'."
            )
        for name in by:
            if self._reader.has_null(name):
                raise LoadRefused(
                    f"Some rows have NULL in {name!r}, and a load by that column would never find "
                    "them. Load by another column, or use a Query with coalesce() or a condition."
                )
        for name in by[1:] if self._order.late is None else ():
            if self._reader.kind(name) != "integer" and incremental_cursors.is_random_uuid(
                self._reader.extreme(name, "DESC")
            ):
                self._warn(
                    f"{name} holds random UUIDs, so a new row with the same {self._column} as the "
                    f"cursor can be missed. Use by={self._column!r}, key={name!r} instead."
                )

    def _check_values(self, first: Any, last: Any) -> None:
        """Refuse a cursor column whose values are unsuitable. Values of another type or format sort
        before or after the rest, so checking the first and the last is enough."""
        name = self._column
        if incremental_cursors.is_random_uuid(first) or incremental_cursors.is_random_uuid(last):
            raise LoadRefused(
                f"The column {name} holds random UUIDs, so new rows do not sort after old rows "
                "and would be missed. Load by a column that grows, as in by='updated_at', "
                f"key={name!r}, or use replace=True."
            )
        if incremental_cursors.is_number(first) and incremental_cursors.is_number(last):
            return
        timestamps = [
            incremental_cursors.timestamp_of(value) is not None for value in (first, last)
        ]
        if type(first) is not type(last) or (
            not all(timestamps) and (any(timestamps) or self._reader.kind(name) in DATE_KINDS)
        ):
            raise LoadRefused(
                f"The column {name} holds values such as {first!r:.60} and {last!r:.60}, which do "
                "not sort in order of time. Store all of them as numbers or as ISO 8601 "
                "timestamps, or convert them in a Query."
            )
        if all(timestamps):
            if len(self._order.by) == 1 and not self._order.key:
                self._warn(
                    f"A new row with the same {name} as the cursor would be missed. Name the "
                    f"`key` of the rows, as in by={name!r}, key='id'."
                )
        elif isinstance(last, str | bytes) and not _looks_sequential(first, last):
            self._warn(
                f"{name} holds text such as {last!r:.60}, so a load can miss new rows: as text, "
                "'10' sorts before '9'. Load by a number or a timestamp if you can."
            )

    def _check_late(self, first: Any) -> None:
        late, name = self._order.late, self._column
        if late is None:
            return
        if incremental_cursors.is_number(self.last):
            is_seconds = 1 in (
                incremental_cursors.epoch_unit(first),
                incremental_cursors.epoch_unit(self.last),
            )
            if incremental_cursors.has_unit(late) and not is_seconds:
                raise LoadRefused(
                    f"late={late!r} is a duration, but {name} holds numbers such as {self.last} "
                    "that are not Unix seconds. Give `late` as a number in the unit of the column, "
                    "such as late=3_600_000 for an hour in milliseconds."
                )
            return
        incremental_cursors.subtract_lookback(
            self.last, late
        )  # Refuse now what would fail in the second load.
        if late and not incremental_cursors.has_unit(late):
            self._warn(
                f"late={late!r} has no unit and is taken as seconds. Write a duration such as "
                "late='90s' or late='1h'."
            )

    def _check_formats(self, cursor: Place, start: Place) -> Place:
        """Check the formats of the cursor's timestamps. Timestamps stored as text sort by time only
        if they all have the same format."""
        reference = start[0] if start and incremental_cursors.timestamp_of(start[0]) else self.last
        since = incremental_cursors.subtract_lookback(reference, MISSORTED)[:10]
        examples = [*self._reader.format_examples(self._column, since), *cursor[:1]]
        formats = {_format_of(str(example)): example for example in examples}
        if len(formats) < 2:
            return start
        one, other, *_ = formats.values()
        problem = (
            f"{self._column} mixes timestamp formats or time zones, such as {one!r} and {other!r}, "
            "which do not sort in order of time."
        )
        if not self._order.key:
            raise LoadRefused(
                f"{problem} Pass `key` so that rows can be read again, or convert them in a Query."
            )
        self._warn(f"{problem} This load also reads the two days before its cursor.")
        return (since,) if start else ()


def _format_of(text: str) -> tuple[str, str, int]:
    """Return the format of a textual timestamp: its date-time separator, zone suffix and length.

    The length is 0 unless the zone is "Z", where the length of the fraction affects the order.
    """
    zone = re.sub(r"^[\d:.,]*", "", text[11:])
    return text[10:11], zone, len(text) if zone == "Z" else 0


def _looks_sequential(first: Any, last: Any) -> bool:
    """Return whether both values are time-ordered ids, or padded numbers such as INV-0042."""
    first, last = (each.hex() if isinstance(each, bytes) else each for each in (first, last))
    if _ULID_OR_UUID.match(first) and _ULID_OR_UUID.match(last):
        return True
    shapes = {re.sub(r"\d", "0", each) for each in (first, last)}
    return len(shapes) == 1 and "000" in shapes.pop()
