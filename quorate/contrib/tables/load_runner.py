"""Runs one load: moves batches from a reader to a target, and reports progress and warnings."""

import logging
import threading
import time
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any

import msgspec

from ... import ThreadStopped
from ...application.context import Context
from . import incremental_cursors
from .database_connection import Row
from .errors import LoadRefused
from .row_conversion import Batch, RowConverter
from .source_reader import Order, SourceReader
from .target_writer import Progress, RowLocator, TargetWriter
from .unsafe_cursor_detection import CursorChecks

STOP: ContextVar[threading.Event] = ContextVar("quorate_tables_stop")

logger = logging.getLogger("quorate.tables")


class Loaded(msgspec.Struct, frozen=True):
    """The result of a load.

    `written` differs from `read` by the rejected rows, and by rows that a transform drops or
    splits. `cursor` has the values of the `by` columns after which the next load starts."""

    read: int
    written: int
    rejected: int
    cursor: dict[str, Any]
    seconds: float


class TableLoad:
    """The state of one call of `copy`."""

    def __init__(
        self, reader: SourceReader, target: TargetWriter, order: Order, job: Context | None
    ) -> None:
        self._reader, self._target, self._order, self._job = reader, target, order, job
        self._stop = STOP.get(threading.Event())
        self._began_at = time.monotonic()
        self._read = self._written = self._rejected = 0
        self._cursor: tuple[Any, ...] = ()
        self._first_value: Any = None
        self._last_value: Any = None
        self._total = 0
        self._first_rejection = ""  # why the first row was rejected

    def begin(self, source: str) -> Progress:
        """Take over the target and read the cursor of the previous load."""
        progress = self._target.take_over(source, self._order.by)
        if progress.cursor:
            self._cursor = incremental_cursors.decode(progress.cursor)
            self._log(f"Resuming after {self._format_position()}")
        return progress

    def retry_rejected(self, rows: RowConverter) -> None:
        """Read the rows that earlier loads rejected from the source again, and load them."""
        locators = self._target.rejected_locators()
        missing = 0
        for locator in dict.fromkeys(filter(None, locators)):
            self._stop_if_asked()
            source_rows = self._reader.located(locator)
            if not source_rows:
                missing += locators.count(locator)
                continue
            batch = rows.prepare(source_rows)
            self._target.rewrite(batch, locator, self._locate(source_rows))
            self._count(source_rows, batch)
        if missing:
            self._warn(
                f"{missing:,} rejected rows were not retried, because they are no longer in the "
                f"source. Delete them from {self._target.rejects_label} if you do not need them."
            )
        if unknown := locators.count(None):
            self._warn(
                f"{unknown:,} rejected rows were not retried, because their source rows are not "
                "recorded. To load them, call start_anew(target) and load all rows again."
            )

    def run(self, rows: RowConverter, progress: Progress, size: int, rejected_max: int) -> None:
        """Load all rows after the cursor, in batches of `size` rows."""
        checks, start = None, self._cursor
        if self._order.by:
            checks = CursorChecks(self._reader, self._order, self._warn)
            start, self._last_value = checks.start(self._cursor), checks.last
            if not start:
                self._cursor, progress = (), progress._replace(cursor="")
            if not self._await_late_commits():
                checks = None  # The cursor stays.
        elif self._job is not None:
            self._total = self._reader.count()
        earlier_rejected = (
            progress.rejected
        )  # An interrupted attempt rejected these and did not report it.
        for source_rows in self._reader.batches(start, size):
            self._stop_if_asked()
            if checks and (cursor := checks.advanced(source_rows)):
                self._cursor = cursor
                self._first_value = cursor[0] if self._first_value is None else self._first_value
                progress = progress._replace(cursor=incremental_cursors.encode(cursor))
            batch = rows.prepare(source_rows)
            progress = self._target.write(batch, progress, rejected_max, self._locate(source_rows))
            self._count(source_rows, batch)
            self._report_progress()
        rows.finish()
        if self._rejected and not self._written and not self._order.by:
            raise LoadRefused(
                f"All {self._rejected:,} rows were rejected, so {self._target.label} was not "
                f"replaced. The first reason was: {self._first_rejection}"
            )
        self._report_end(earlier_rejected)
        if progress.rejected:  # The next load counts towards rejected_max from zero.
            empty_batch = Batch([], [], [])
            self._target.write(empty_batch, progress._replace(rejected=0), 0, self._locate([]))

    def _await_late_commits(self) -> bool:
        """Return whether the cursor may advance. With a key, the load can go ahead without that."""
        still_open = self._reader.await_late_commits(self._stop_if_asked)
        if not still_open:
            return True
        problem = (
            "These transactions of the source stay open, and can still commit rows behind the "
            f"cursor: {', '.join(still_open)}."
        )
        if not self._order.key:
            raise TimeoutError(f"{problem} Load again when they have ended, or pass `key`.")
        self._warn(f"{problem} The cursor does not advance, so the next load reads the rows again.")
        return False

    def count(self, rows: int) -> None:
        """Record rows that a single statement has loaded."""
        self._read = self._written = rows
        self._report_end(0)

    def _locate(self, source_rows: Sequence[Row]) -> RowLocator:
        def locate(origin: int | None) -> str | None:
            if origin is not None:
                return self._reader.locator([source_rows[origin]])
            # Only a key makes it safe to read the whole batch again.
            return self._reader.locator(source_rows) if self._order.key else None

        return locate

    def _count(self, source_rows: Sequence[Row], batch: Batch) -> None:
        self._read += len(source_rows)
        self._written += len(batch.rows)
        self._rejected += len(batch.rejects)
        if batch.rejects and not self._first_rejection:
            reason = batch.rejects[0].reason
            # Escape lone surrogates, because the reason is logged.
            self._first_rejection = reason.encode(errors="backslashreplace").decode()

    def _report_end(self, earlier_rejected: int) -> None:
        self._log(
            f"{self._read:,} rows read, {self._written:,} written, {self._rejected:,} rejected"
        )
        if count := self._rejected + earlier_rejected:
            retry_hint = "with retry_rejected=True" if self._order.by else "again"
            reason = (
                f" The first reason was: {self._first_rejection}" if self._first_rejection else ""
            )
            self._warn(
                f"{count:,} {'row was' if count == 1 else 'rows were'} rejected and not loaded "
                f"into {self._target.label}. See {self._target.rejects_label}, fix the cause, and "
                f"run the load {retry_hint}.{reason}"
            )

    def advance_sequences(self) -> None:
        for sequence in self._target.advance_sequences():
            self._warn(
                f"The sequence {sequence} was not advanced, so a later insert may reuse a loaded "
                "id. Grant SELECT and UPDATE on the sequence, and SELECT on the table."
            )

    def loaded(self) -> Loaded:
        cursor = dict(zip(self._order.by, self._cursor, strict=False))
        seconds = round(time.monotonic() - self._began_at, 3)
        return Loaded(self._read, self._written, self._rejected, cursor, seconds)

    def _stop_if_asked(self) -> None:
        if (self._job is not None and self._job.cancelled) or self._stop.is_set():
            self._log(f"Stopped after {self._read:,} rows")
            # A worker that is shutting down then hands the job back without counting a failure.
            raise ThreadStopped

    def _format_position(self) -> str:
        return ", ".join(
            f"{name} {value}" for name, value in zip(self._order.by, self._cursor, strict=False)
        )

    def _log(self, text: str) -> None:
        logger.info("%s", text)
        if self._job is not None:
            self._job.log(text)

    def _warn(self, text: str) -> None:
        logger.warning("%s", text)
        if self._job is not None:
            self._job.log(f"WARNING: {text}")

    def _report_progress(self) -> None:
        if self._job is None:
            return
        seconds = time.monotonic() - self._began_at
        if self._order.by:
            fraction = (
                incremental_cursors.progress_fraction(
                    self._first_value, self._cursor[0], self._last_value
                )
                if self._cursor
                else None
            )
        else:
            fraction = self._read / max(self._total, self._read)
        speed = self._read / max(seconds, 0.001)
        self._job.progress(fraction, f"{self._read:,} rows, {speed:,.0f} rows/s")
