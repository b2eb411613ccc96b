"""Shows the progress of slow commands on stderr, if that is a terminal."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from .output import complain
lazy from ..errors import OutcomeUnknown, Unavailable


@contextmanager
def doing(what: str) -> Iterator[None]:
    """Shows `what` as a status line until the block ends."""
    is_shown = sys.stderr.isatty()
    if is_shown:
        print(f"{what} ...", end="", file=sys.stderr, flush=True)
    try:
        yield
    finally:
        if is_shown:
            print(f"\r{' ' * (len(what) + 4)}\r", end="", file=sys.stderr, flush=True)


@contextmanager
def progress(rest: Callable[[], str]) -> Iterator[Callable[[int], None]]:
    """Yields a callback that shows the number of jobs done so far. The line is erased when the
    block ends. If Ctrl-C or a lost response interrupts the command, prints the advice from
    `rest()`."""

    width = done_count = 0

    def report(jobs: int) -> None:
        nonlocal width, done_count
        done_count = jobs
        if sys.stderr.isatty():
            line = f"{jobs} jobs so far"
            print(f"\r{line}", end="", file=sys.stderr, flush=True)
            width = len(line)

    def erase_line() -> None:
        if width:
            print(f"\r{' ' * width}\r", end="", file=sys.stderr, flush=True)

    try:
        yield report
    except BaseException as error:
        erase_line()
        is_outcome_unknown = isinstance(error, OutcomeUnknown | KeyboardInterrupt)
        if is_outcome_unknown or (done_count and isinstance(error, Unavailable)):
            complain(rest())
        raise
    erase_line()


@contextmanager
def counting(what: str) -> Iterator[Callable[[int], None]]:
    """Yields a callback that shows a count of `what`. The line is erased when the block ends."""
    width = 0

    def report(count: int) -> None:
        nonlocal width
        if sys.stderr.isatty():
            line = f"{count:,} {what}"
            print(f"\r{line}", end="", file=sys.stderr, flush=True)
            width = len(line)

    try:
        yield report
    finally:
        if width:
            print(f"\r{' ' * width}\r", end="", file=sys.stderr, flush=True)
