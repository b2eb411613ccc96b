"""Prints the output of the processes of `quorate dev`: a line for each job, the traceback of each
failure, and a summary instead of a flood."""

import asyncio
import os
import secrets
import time
from collections import Counter
from pathlib import Path

import msgspec

from ...clients.texts.dev_events import MARK_VARIABLE, AttemptEnd
from ...wire import decoders
from ..output import Line, Styled, print_lines
from ..value_formats import format_duration

PERIOD_SECONDS = 2.0
JOBS_PER_PERIOD = 15  # More jobs than this are a flood.
FAILURE_SECONDS = 0.5  # How long a failure's record waits for the end of its attempt.
LEVEL_STYLES = {"WARNING": "yellow", "ERROR": "red", "CRITICAL": "red"}


class Record(msgspec.Struct):
    """A line of a worker's JSON log."""

    level: str
    logger: str
    message: str
    exception: str = ""
    stack: str = ""
    job_id: str | int = ""
    attempt: int = 0


class DevLog:
    """Until `is_ready` is set, it omits the routine messages of starting workers."""

    def __init__(self) -> None:
        self.is_ready = "QUORATE_LOG_LEVEL" in os.environ
        self._mark = secrets.token_hex(8)
        self._failures: dict[tuple[str | int, int], tuple[str, Record]] = {}
        self._period: asyncio.TimerHandle | None = None
        self._shown = 0  # The jobs that got a line in this period.
        self._is_flood = False
        self._omitted = Counter[str]()
        self._failed_tasks: set[str] = set()  # Their traceback was shown in this flood.

    def worker_variables(self) -> dict[str, str]:
        return {MARK_VARIABLE: self._mark, "QUORATE_LOG_FORMAT": "json"}

    def node_variables(self) -> dict[str, str]:
        return {"QUORATE_LOG_LEVEL": os.environ.get("QUORATE_LOG_LEVEL", "warning")}

    def add(self, source: str, line: str) -> None:
        """Handles a line that the process `source` has written."""
        text, mark, report = line.partition(self._mark)
        if text or not mark:
            self._add_text(source, text)
        if mark:
            try:
                end = decoders.decode(report, type=AttemptEnd)
            except msgspec.DecodeError:  # A job has printed its environment.
                self._add_text(source, report)
            else:
                self._add_end(source, end)

    def close(self) -> None:
        """Prints everything that is held back."""
        for key in [*self._failures]:
            self._print_failure(key)
        self._end_period()

    def _add_text(self, source: str, text: str) -> None:
        try:
            record = decoders.decode(text, type=Record)
        except msgspec.DecodeError:
            print_lines([(f"{source} | ", "dim"), text], flush=True)
            return
        key = (record.job_id, record.attempt)
        if record.message.startswith(f"job {record.job_id} (") and record.level == "ERROR":
            self._print_failure(key)
            self._failures[key] = (source, record)
            asyncio.get_running_loop().call_later(FAILURE_SECONDS, self._print_failure, key)
        elif self.is_ready or record.level != "INFO" or not record.logger.startswith("quorate."):
            _print_record(source, record)

    def _print_failure(self, key: tuple[str | int, int]) -> None:
        if key in self._failures:
            _print_record(*self._failures.pop(key))

    def _add_end(self, source: str, end: AttemptEnd) -> None:
        _, failure = self._failures.pop((end.job_id, end.attempt), (source, None))
        if self._period is None:
            self._start_period()
        is_first_failure = failure is not None and end.task not in self._failed_tasks
        if (self._is_flood or self._shown >= JOBS_PER_PERIOD) and not is_first_failure:
            self._omitted[end.outcome] += 1
            return
        self._shown += 1
        attempt = f", attempt {end.attempt}" if end.attempt > 1 else ""
        facts = f"  job {end.job_id}{attempt}, {format_duration(end.seconds or 0.001)}"
        outcome = (end.outcome.ljust(len("completed")), end.outcome)
        print_lines([_prefix(source), outcome, " ", (end.task, "bold"), facts], flush=True)
        if failure is not None:
            self._failed_tasks.add(end.task)
            print_lines(*_quoted(failure.exception or failure.message), flush=True)

    def _start_period(self) -> None:
        self._period = asyncio.get_running_loop().call_later(PERIOD_SECONDS, self._end_period)

    def _end_period(self) -> None:
        """A flood lasts until a period has had few jobs."""
        if self._period is not None:
            self._period.cancel()
            self._period = None
        if total := self._omitted.total():
            counts = ", ".join(f"{count:,} {name}" for name, count in self._omitted.most_common())
            print_lines([_prefix("  "), f"and {total:,} more: {counts}"], flush=True)
        self._omitted.clear()
        if total + self._shown > JOBS_PER_PERIOD:
            self._is_flood = True
            self._start_period()
        else:
            self._is_flood = False
            self._failed_tasks.clear()
        self._shown = 0


def _prefix(source: str) -> Styled:
    return f"{time.strftime('%H:%M:%S')} {source} ", "dim"


def _print_record(source: str, record: Record) -> None:
    first, *others = record.message.split("\n")
    level = (record.level.lower().ljust(len("completed")), LEVEL_STYLES.get(record.level, "dim"))
    job = f"job {record.job_id}"
    if record.job_id and not first.startswith(job):
        first = f"{job}: {first}"
    details = _quoted("\n".join(filter(None, [*others, record.exception, record.stack])))
    print_lines([_prefix(source), level, " ", first], *details, flush=True)


def _quoted(text: str) -> list[Line]:
    text = text.replace(f'File "{Path.cwd()}{os.sep}', 'File "')
    return [[("  | ", "dim"), line] for line in text.rstrip().split("\n") if text]
