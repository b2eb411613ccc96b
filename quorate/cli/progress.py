"""Shows the progress of slow commands on stderr, if that is a terminal.

A display appears only after `DELAY_SECONDS`, so a quick command neither flickers nor loads Rich. It
is erased before any other output, and when its block ends.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ..clients.texts import escape_controls
from ..system.transfer_progress import DISPLAY
from .output import before_output, complain, hide_progress, is_terminal
from .value_formats import format_duration, format_size
lazy from ..errors import OutcomeUnknown, Unavailable
lazy from .terminal import ProgressLine

DELAY_SECONDS = 1.0
BYTES = "bytes"  # A count of this unit is shown as a size.


class Counter:
    """Call it with the amount that is done, and with the total if that has changed."""

    def __init__(self, unit: str, total: int | None, title: str) -> None:
        self.title = title
        self._unit = unit
        self._total = total
        self.done = 0
        self._started_at = time.monotonic()
        self._lock = threading.Lock()
        self._timer: threading.Timer | None = None
        self._line: ProgressLine | None = None

    def __call__(self, done: int, total: int | None = None) -> None:
        self.done = done
        self._total = self._total if total is None else total
        self.show_soon()

    def show_soon(self) -> None:
        with self._lock:
            if self._timer is None and is_terminal(sys.stderr):
                self._timer = threading.Timer(DELAY_SECONDS, self._show)
                self._timer.daemon = True
                self._timer.start()

    def _show(self) -> None:
        with self._lock:
            if self._timer is threading.current_thread():  # Otherwise it was hidden meanwhile.
                self._line = ProgressLine(sys.stderr, self._state)

    def hide(self) -> None:
        """Erases the display. The next count shows it again."""
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            if self._line is not None:
                self._line.erase()
            self._timer = None
            self._line = None

    def _state(self) -> tuple[float | None, str]:
        """Returns the fraction that is done, if the total is known, and the text."""
        elapsed = time.monotonic() - self._started_at
        parts = [self.title]
        if self.done or self._total:
            total = f" of {self._amount(self._total)}" if self._total else ""
            unit = "" if self._unit == BYTES else f" {self._unit}"
            parts.append(f"{self._amount(self.done)}{total}{unit}")
        if self.done:
            parts.append(f"{self._amount(self.done / elapsed)}/s")
        if self.done and self._total:
            left = max(self._total - self.done, 0) * elapsed / self.done
            parts.append(f"{format_duration(round(left))} left")
        else:
            parts.append(format_duration(round(elapsed)))
        fraction = self.done / self._total if self._total else None
        return fraction, escape_controls(", ".join(filter(None, parts)))

    def _amount(self, amount: float) -> str:
        if self._unit == BYTES:
            return format_size(amount)
        return f"{amount:,.0f}" if amount >= 10 else f"{amount:.2g}"


@contextmanager
def counting(unit: str, total: int | None = None, *, title: str = "") -> Iterator[Counter]:
    """Yields a callback that shows a count of `unit`, such as `jobs checked`, with its rate. With a
    total, it also shows a bar and the time left."""
    hide_progress()  # An inner display replaces the outer one.
    counter = Counter(unit, total, title)
    before_output.append(counter.hide)
    try:
        counter.show_soon()
        yield counter
    finally:
        counter.hide()
        before_output.remove(counter.hide)


def show_transfers() -> None:
    """Shows the bytes that this task downloads from a node, or reads from a backup."""
    DISPLAY.set(lambda title: counting(BYTES, title=title))


@contextmanager
def doing(what: str) -> Iterator[None]:
    """Shows `what` with a spinner and the elapsed time, until the block ends or prints."""
    with counting("", title=what):
        yield


@contextmanager
def progress(rest: Callable[[], str], total: int | None = None) -> Iterator[Callable[[int], None]]:
    """Like `counting`, for changed jobs. If Ctrl-C or a lost response interrupts the command,
    prints the advice from `rest()`."""
    with counting("jobs", total) as counter:
        try:
            yield counter
        except BaseException as error:
            is_outcome_unknown = isinstance(error, OutcomeUnknown | KeyboardInterrupt)
            if is_outcome_unknown or (counter.done and isinstance(error, Unavailable)):
                complain(rest())
            raise
