"""Holds the progress, live logs and current waits of running jobs in the leader's memory.

This data is bounded and may be lost. Anything that must survive a failover comes with the job's
result.
"""

from collections.abc import Mapping, Sequence

from cluster.actors.proposals.proposer import Proposer
from cluster.actors.workers.deadlock_resource_holders import WaitingHolders
from cluster.actors.workers.stream_chunks import StreamBuffers
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.raft_state import RaftState
from cluster.vitals import Vitals
from cluster.vitals.budgets import UNLIMITED
from quorate.wire.parsing.text_encodings import TRUNCATION_NOTICE

LOG_CHARS_MAX = 16_384  # per attempt
LOGS_CHARS_MAX = 64 << 20  # For all jobs. Above this, the oldest logs are dropped.
MEMORY_DIVISOR = 32  # While memory is short, logs and streams may each take this part of its limit.
MESSAGE_CHARS_MAX = 1_000
JOBS_MAX = 100_000
AWAITED_MAX = 100  # Limits the waits per job, and the locks recorded per wait.

Progress = tuple[float | None, str | None]
AwaitedJobOrLock = int | str  # A job id or a lock name.


def _log_tail(text: str) -> str:
    """Truncate a log to its last LOG_CHARS_MAX characters, with a first line that marks the cut."""
    if len(text) <= LOG_CHARS_MAX:
        return text
    return f"{TRUNCATION_NOTICE}\n{text[len(TRUNCATION_NOTICE) + 1 - LOG_CHARS_MAX :]}"


class LiveJobOutput:
    """The progress, log lines and waits of running jobs.

    `awaited` maps a job to what it has been waiting for, and to the owner names of the locks that
    it holds during each wait. `slot_holders` holds the waiting jobs that still occupy their slots.
    """

    def __init__(self, raft: RaftState, proposer: Proposer, vitals: Vitals | None = None) -> None:
        self._vitals = vitals
        self._progress: dict[int, Progress] = {}
        # By job id: (first reported fraction, time of that report, estimated end time).
        self._estimates: dict[int, tuple[float, int, int]] = {}
        self._logs: dict[int, list[tuple[int, str]]] = {}
        self._logs_chars = 0
        self.awaited: dict[int, dict[AwaitedJobOrLock, Sequence[str]]] = {}
        self.slot_holders = set[int]()
        self.waiting = WaitingHolders(self.awaited)
        self.streams = StreamBuffers(raft, proposer, self._allowed_bytes)
        raft.on_effects(self._on_effects, "jobs_finished", "jobs_ready", in_parts=True)
        raft.on_effects(lambda effects, index: self.waiting.forget(), "limits_changed")
        raft.on_restored(self._on_restored)
        # Workers report waits to the new leader.
        raft.on_leadership(lambda leads: self._forget_waits())

    def _allowed_bytes(self) -> int:
        if self._vitals is None or not self._vitals.memory.is_warned:
            return UNLIMITED
        return self._vitals.memory.limit // MEMORY_DIVISOR

    def set_progress(
        self, job_id: int, fraction: float | None, message: str | None, at_ms: int = 0
    ) -> None:
        """Record a job's progress. A fraction outside 0..1 is dropped, because its scale is
        unknown."""
        if fraction is not None and not 0 <= fraction <= 1:
            fraction = None
        if job_id in self._progress or len(self._progress) < JOBS_MAX:
            truncated = message[:MESSAGE_CHARS_MAX] if message is not None else None
            self._progress[job_id] = (fraction, truncated)
            if fraction is not None:
                first_fraction, since_ms, _ = self._estimates.get(job_id) or (fraction, at_ms, 0)
                remaining_ms = (
                    (at_ms - since_ms) * (1 - fraction) / (fraction - first_fraction or 1)
                )
                ends_ms = round(at_ms + remaining_ms) if fraction > first_fraction else 0
                self._estimates[job_id] = first_fraction, since_ms, ends_ms

    def progress(self, job_id: int) -> Progress | None:
        return self._progress.get(job_id)

    def ends_ms(self, job_id: int) -> int:
        """Estimate when the job ends from its rate of progress, or return 0 if unknown. The rate is
        measured from the first report, which may include the progress of an earlier attempt."""
        return self._estimates[job_id][2] if job_id in self._estimates else 0

    def set_awaited(
        self,
        job_id: int,
        awaited: AwaitedJobOrLock,
        lock_owners: Sequence[str] = (),
        *,
        is_over: bool,
        keeps_slot: bool = False,
    ) -> None:
        """Record that the job has started a wait, or has ended it if `is_over` is set."""
        waits = self.awaited.get(job_id, {})
        if is_over:
            waits.pop(awaited, None)
        elif len(waits) < AWAITED_MAX and len(self.awaited) < JOBS_MAX:
            waits[awaited] = lock_owners[:AWAITED_MAX]
            self.awaited[job_id] = waits
            if keeps_slot:
                self.slot_holders.add(job_id)
        if not waits:
            self._forget_wait(job_id)

    def _forget_wait(self, job_id: int) -> None:
        self.awaited.pop(job_id, None)
        self.slot_holders.discard(job_id)

    def _forget_waits(self) -> None:
        self.awaited.clear()
        self.slot_holders.clear()

    def add_log(self, job_id: int, attempt: int, text: str, *, is_all: bool = False) -> None:
        """Append text to an attempt's log, and drop the oldest text above the limit. If `is_all` is
        set, the text replaces the log."""
        if job_id not in self._logs and len(self._logs) >= JOBS_MAX:
            return
        parts = self._logs.setdefault(job_id, [])
        if not parts or parts[-1][0] != attempt:
            parts.append((attempt, ""))
        old_text = parts[-1][1]
        separator = "\n" if old_text and not old_text.endswith("\n") else ""
        new_text = _log_tail(text if is_all else old_text + separator + text)
        parts[-1] = (attempt, new_text)
        self._logs_chars += len(new_text) - len(old_text)
        while self._logs_chars > min(LOGS_CHARS_MAX, self._allowed_bytes()):
            self._forget_log(next(iter(self._logs)))

    def _forget_progress(self, job_id: int) -> None:
        self._progress.pop(job_id, None)
        self._estimates.pop(job_id, None)

    def _forget_log(self, job_id: int) -> None:
        parts = self._logs.pop(job_id, ())
        self._logs_chars -= sum(len(text) for _, text in parts)

    def log_text(self, job_id: int) -> list[tuple[int, str]]:
        """Return the job's live log as `(attempt, text)` pairs."""
        return list(self._logs.get(job_id, ()))

    def log_texts(self, attempts: Mapping[int, int]) -> dict[int, str]:
        """Return the non-empty logs of these attempts, which are given as `{job id: attempt}`."""
        with_logs = [job_id for job_id in attempts if job_id in self._logs] if self._logs else ()
        found = {job_id: dict(self._logs[job_id]).get(attempts[job_id]) for job_id in with_logs}
        return {job_id: text for job_id, text in found.items() if text}

    def _on_effects(self, effects: Effects, index: int) -> None:
        if not self._progress and not self._logs and not self.awaited:
            return
        for job_id in effects.jobs_finished.job_ids():
            self._forget_progress(job_id)
            self._forget_log(job_id)
            self._forget_wait(job_id)
        for job in effects.jobs_ready:
            if job.attempt:
                self._forget_progress(job.id)
                self._forget_log(job.id)  # The log was saved with the attempt's outcome.
                self._forget_wait(job.id)

    def _on_restored(self, state: State) -> None:
        """Clear everything. A snapshot produces no effects, and only a follower installs one."""
        self._progress.clear()
        self._estimates.clear()
        self._logs.clear()
        self._logs_chars = 0
        self._forget_waits()
