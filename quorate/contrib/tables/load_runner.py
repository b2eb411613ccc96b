"""Runs one load: moves batches from a reader to a target, and reports progress and warnings."""

from __future__ import annotations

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
from .row_conversion import Batch, Rows
from .source_reader import Order, Reader
from .target_writer import Locate, Progress, Target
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


class Load:
    """The state of one call of `copy`."""

    def __init__(self, reader: Reader, target: Target, order: Order, job: Context | None) -> None:
        self._reader, self._target, self._order, self._job = reader, target, order, job
        self._stop = STOP.get(threading.Event())
        self._began_at = time.monotonic()
        self._read = self._written = self._rejected = 0
        self._place: tuple[Any, ...] = ()
        self._first: Any = None
        self._last: Any = None
        self._total = 0
        self._reason = ""  # why the first row was rejected

    def begin(self, source: str) -> Progress:
        """Take over the target and read the cursor of the previous load."""
        progress = self._target.take_over(source, self._order.by)
        if progress.cursor:
            self._place = incremental_cursors.decode(progress.cursor)
            self._log(f"Resuming after {self._format_position()}")
        return progress

    def retry_rejected(self, rows: Rows) -> None:
        """Read the rows that earlier loads rejected from the source again, and load them."""
        locators = self._target.rejected_locators()
        missing = 0
        for locator in dict.fromkeys(filter(None, locators)):
            self._stop_if_asked()
            found = self._reader.located(locator)
            if not found:
                missing += locators.count(locator)
                continue
            batch = rows.prepare(found)
            self._target.rewrite(batch, locator, self._locate(found))
            self._count(found, batch)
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

    def run(self, rows: Rows, progress: Progress, size: int, rejected_max: int) -> None:
        """Load all rows after the cursor, in batches of `size` rows."""
        checks, start = None, self._place
        if self._order.by:
            checks = CursorChecks(self._reader, self._order, self._warn)
            start, self._last = checks.start(self._place), checks.last
            if not start:
                self._place, progress = (), progress._replace(cursor="")
        elif self._job is not None:
            self._total = self._reader.count()
        earlier = progress.rejected  # An interrupted attempt rejected these and did not report it.
        for found in self._reader.batches(start, size):
            self._stop_if_asked()
            if checks and (place := checks.advanced(found)):
                self._place = place
                self._first = place[0] if self._first is None else self._first
                progress = progress._replace(cursor=incremental_cursors.encode(place))
            batch = rows.prepare(found)
            progress = self._target.write(batch, progress, rejected_max, self._locate(found))
            self._count(found, batch)
            self._report_progress()
        rows.finish()
        if self._rejected and not self._written and not self._order.by:
            raise LoadRefused(
                f"All {self._rejected:,} rows were rejected, so {self._target.label} was not "
                f"replaced. The first reason was: {self._reason}"
            )
        self._report_end(earlier)
        if progress.rejected:  # The next load counts towards rejected_max from zero.
            nothing = Batch([], [], [])
            self._target.write(nothing, progress._replace(rejected=0), 0, self._locate([]))

    def count(self, rows: int) -> None:
        """Record rows that a single statement has loaded."""
        self._read = self._written = rows
        self._report_end(0)

    def _locate(self, found: Sequence[Row]) -> Locate:
        def locate(origin: int | None) -> str | None:
            if origin is not None:
                return self._reader.locator([found[origin]])
            # Only a key makes it safe to read the whole batch again.
            return self._reader.locator(found) if self._order.key else None

        return locate

    def _count(self, found: Sequence[Row], batch: Batch) -> None:
        self._read += len(found)
        self._written += len(batch.rows)
        self._rejected += len(batch.rejects)
        if batch.rejects and not self._reason:
            reason = batch.rejects[0].reason
            # Escape lone surrogates, because the reason is logged.
            self._reason = reason.encode(errors="backslashreplace").decode()

    def _report_end(self, earlier: int) -> None:
        self._log(
            f"{self._read:,} rows read, {self._written:,} written, {self._rejected:,} rejected"
        )
        if count := self._rejected + earlier:
            again = "with retry_rejected=True" if self._order.by else "again"
            reason = f" The first reason was: {self._reason}" if self._reason else ""
            self._warn(
                f"{count:,} {'row was' if count == 1 else 'rows were'} rejected and not loaded "
                f"into {self._target.label}. See {self._target.rejects_label}, fix the cause, and "
                f"run the load {again}.{reason}"
            )

    def loaded(self) -> Loaded:
        place = dict(zip(self._order.by, self._place, strict=False))
        seconds = round(time.monotonic() - self._began_at, 3)
        return Loaded(self._read, self._written, self._rejected, place, seconds)

    def _stop_if_asked(self) -> None:
        if (self._job is not None and self._job.cancelled) or self._stop.is_set():
            self._log(f"Stopped after {self._read:,} rows")
            # A worker that is shutting down then hands the job back without counting a failure.
            raise ThreadStopped

    def _format_position(self) -> str:
        return ", ".join(
            f"{name} {value}" for name, value in zip(self._order.by, self._place, strict=False)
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
            done = (
                incremental_cursors.share(self._first, self._place[0], self._last)
                if self._place
                else None
            )
        else:
            done = self._read / max(self._total, self._read)
        speed = self._read / max(seconds, 0.001)
        self._job.progress(done, f"{self._read:,} rows, {speed:,.0f} rows/s")
