"""The record of requests and responses that every harness keeps and its checkers read.

Each entry has the range of log indexes in which it took effect. The record is plain data, so tests
can alter it. Timestamps are milliseconds since the epoch or since boot. In power-loss tests they
are positions in the log of disk operations.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from quorate.contrib.drill.worker_attempt_log import Run

NEVER = 1 << 62
CLOCK_MS = 50  # tolerance for rounding and scheduling delays between processes on one machine


@dataclass(frozen=True)
class Window:
    """Bounds on when a request entered the log: after index `after`, which was known before it was
    sent, and at the latest at index `by` from its response. Without a response, `by` is NEVER."""

    sent: int
    after: int = 0
    answered: int = NEVER
    by: int = NEVER


@dataclass(frozen=True)
class Cut:
    """The point up to which a cluster's log survives: the log index, the replicated time at that
    index, and the time that a restore asked for (0 if none)."""

    index: int
    now: int
    until: int = 0

    def has(self, window: Window) -> bool:
        """Whether the request was acknowledged at or before the cut."""
        return window.by <= self.index or window.answered + CLOCK_MS <= self.until

    def lacks(self, window: Window) -> bool:
        """Whether the request was certainly sent after the cut."""
        return window.after >= self.index or window.sent > self.now + CLOCK_MS


WHOLE = Cut(NEVER - 1, NEVER, NEVER - 1)  # for a cluster that lost nothing


@dataclass(frozen=True)
class Submission:
    """One submission with all its retries. `marks` are the jobs' payloads, and `answers` has the
    ids from each response. `existed` means that another job held the unique key and was returned
    instead. `sent` is the request body, kept for resending."""

    window: Window
    key: str
    marks: tuple[str, ...]
    answers: tuple[tuple[str, ...], ...] = ()
    unique_key: str = ""
    delay_s: float = 0.0
    existed: bool = False
    sent: Any = None

    @property
    def ids(self) -> tuple[str, ...]:
        """The job ids from the first response, or () if there was none."""
        return self.answers[0] if self.answers else ()

    def __str__(self) -> str:
        answers = " and ".join(", ".join(ids) for ids in self.answers) or "nothing"
        return f"{self.window.sent / 1000:.3f} submitted under {self.key}, answered {answers}"


@dataclass(frozen=True)
class Ending:
    """A client's observation that a job has ended, with the outcome."""

    window: Window
    job_id: str
    status: str
    attempt: int
    output: object


@dataclass(frozen=True)
class Act:
    """A `cancel`, `replay` or `purge` of a job. `is_done` is None if there was no response."""

    window: Window
    kind: str
    job_id: str
    is_done: bool | None


@dataclass(frozen=True)
class Version:
    """A schedule or calendar after one change. `content` is None after a deletion. `is_unknown`
    means that the change got no response, after which the client makes no further changes."""

    window: Window
    content: Any
    version: int = 0
    is_unknown: bool = False


@dataclass
class Told:
    """The responses of all clients, in the order in which they arrived."""

    submissions: list[Submission] = field(default_factory=list)
    endings: list[Ending] = field(default_factory=list)
    acts: list[Act] = field(default_factory=list)
    schedules: dict[str, list[Version]] = field(default_factory=dict)
    calendars: dict[str, list[Version]] = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)  # in seconds since `runs_from_ms`
    runs_from_ms: int = 0  # the timestamp of second 0 in `runs`

    def begun_ms(self, run: Run) -> int:
        return self.runs_from_ms + round(run.begun_s * 1000)

    def ended_ms(self, run: Run) -> int:
        """Returns NEVER if the worker was killed during the run."""
        return NEVER if run.ended_s is None else self.runs_from_ms + round(run.ended_s * 1000)

    def runs_by_job(self) -> dict[str, list[Run]]:
        found: dict[str, list[Run]] = defaultdict(list)
        for run in self.runs:
            found[run.job_id].append(run)
        return found

    @property
    def ids(self) -> set[str]:
        """All job ids that any client or worker has seen."""
        named = {job_id for one in self.submissions for job_id in one.ids}
        return named | {one.job_id for one in self.endings} | {run.job_id for run in self.runs}
