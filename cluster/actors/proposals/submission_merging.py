"""Merges small job submissions into one command per log entry.

This saves a command, an encoding and a group for each single-job request. A pending command accepts
more jobs until the proposer takes it. Consecutive jobs with the same options share a group. A
command's job ids are consecutive, so each caller's ids follow from its offset.

A single job with an idempotency key, which is what the SDK sends, keeps its own command. Such jobs
share only the commands that assign them (`_SingleJobSubmissions`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from cluster.actors.errors import LevelTooLow, NotLeader, Overloaded
from cluster.actors.proposals.proposer import (
    IDEMPOTENCY_RECORD,
    FutureCallback,
    LazyProposals,
    Proposal,
    Proposer,
)
from cluster.machine.command_results import Rejected, Result, Submitted
from cluster.machine.commands import Command, JobGroup, SubmitJobs, SubmitLinked, SubmitMixed
from cluster.machine.durable.step_journal import AdvanceFunctions
from cluster.machine.feature_level_support import FIELD_LEVELS
from cluster.machine.jobs.description_and_metadata import NoteJobs
from cluster.machine.jobs.keys.limit_key_table import KeyCommand
from cluster.machine.jobs.links.commands import SubmitDated

if TYPE_CHECKING:
    from cluster.actors.dispatch.immediate_dispatch import ImmediateDispatch

MERGED_JOBS_MAX = 500
MERGED_BYTES_MAX = 256 << 10
WAITING_BYTES_MAX = 64 << 20
MERGEABLE_JOBS_MAX = 20
HAS_LATER_OPTIONS = any(name.startswith(("JobSpec.", "RetrySpec.")) for name in FIELD_LEVELS)


def is_mergeable(group: JobGroup) -> bool:
    """Return whether a group may share a command. Groups with unique keys need their own results,
    and large groups gain nothing."""
    is_plain = type(group) is JobGroup and group.unique_keys is None
    return is_plain and len(group.payloads) <= MERGEABLE_JOBS_MAX


def _is_single(command: SubmitJobs) -> bool:
    """Return whether the command submits exactly one job, and that job has no unique key."""
    if len(command.groups) != 1:
        return False
    group = command.groups[0]
    return len(group.payloads) == 1 and type(group) is JobGroup and group.unique_keys is None


class SubmissionBatcher:
    """Collects job submissions and passes them to the proposer."""

    def __init__(self, proposer: Proposer, immediate: ImmediateDispatch) -> None:
        self._proposer = proposer
        self._immediate = immediate
        self._open_merged: _MergedSubmissions | None = None
        self._open_singles: _SingleJobSubmissions | None = None
        self.waiting_bytes = 0

    def submit(self, group: JobGroup) -> asyncio.Future[Submitted | Rejected]:
        """Submit a group in a shared command. Errors are the same as for `Proposer.propose`."""
        assert is_mergeable(group)
        if HAS_LATER_OPTIONS:
            self._proposer.require_known_options(group)
        if self._proposer.sealer.is_on:
            group = self._proposer.sealer.group(group)
        merged = self._open_merged
        if merged is None or merged.is_closed:
            merged = _MergedSubmissions(self)
            self._propose_lazily(merged)
            self._open_merged = merged
        self._proposer.count_submission()
        return merged.add(group)

    def _propose_lazily(self, lazy: LazyProposals) -> None:
        if self.waiting_bytes >= WAITING_BYTES_MAX:
            raise Overloaded("too many submissions are waiting to be committed")
        self._proposer.propose_lazily(lazy)

    def submit_command(
        self,
        command: SubmitJobs | SubmitMixed | SubmitLinked | SubmitDated,
        *attachments: KeyCommand | NoteJobs | AdvanceFunctions,
    ) -> asyncio.Future[Result]:
        """Queue a complete command, and return a future for its result. Unlike `submit`, this never
        adds other callers' jobs to the command. Errors are the same as for `Proposer.propose`.

        The commands in `attachments` follow it in the same entry, and carry the jobs' keys, notes
        or initial steps. Jobs with limit keys skip immediate dispatch, as the dispatcher enforces
        per-key limits.
        """
        if (
            attachments
            or not self._immediate.supports_assign_submitted
            or IDEMPOTENCY_RECORD.get()  # That record must directly precede its request's command.
            or type(command) is not SubmitJobs
            or not _is_single(command)
        ):
            return self._submit_separately(command, attachments)
        if HAS_LATER_OPTIONS:
            self._proposer.require_known_options(command.groups[0])
        if self._proposer.sealer.is_on:
            command = cast(SubmitJobs, self._proposer.sealer.command(command))
        singles = self._open_singles
        if singles is None or singles.is_closed:
            singles = _SingleJobSubmissions(self, self._immediate)
            self._propose_lazily(singles)  # The proposer calls `singles.build` in a later turn.
            self._open_singles = singles
        self._proposer.count_submission()
        return singles.add(command)

    def _submit_separately(
        self,
        command: SubmitJobs | SubmitMixed | SubmitLinked | SubmitDated,
        attachments: Sequence[Command],
    ) -> asyncio.Future[Result]:
        attached: list[Proposal] = [(each, None) for each in attachments]
        if any(isinstance(each, KeyCommand) for each in attachments):
            return self._propose(command, attached)
        return self._propose(command, [*attached, *self._immediate.assign_groups(command.groups)])

    def submit_calls(
        self, command: AdvanceFunctions, groups: Sequence[JobGroup]
    ) -> asyncio.Future[Result]:
        """Propose the progress of durable functions. `groups` are the child jobs that it
        creates."""
        return self._propose(command, self._immediate.assign_child_jobs(groups))

    def _propose(self, command: Command, assignments: list[Proposal]) -> asyncio.Future[Result]:
        if not assignments:
            return self._proposer.propose(command)
        callback: FutureCallback[Result] = FutureCallback()
        try:
            self._proposer.propose_together([(command, callback), *assignments])
        except (NotLeader, Overloaded, LevelTooLow) as error:
            for _, assignment_callback in assignments:
                if assignment_callback is not None:
                    assignment_callback.on_failed(error)
            raise
        return callback.future

    def assignments(self, groups: list[JobGroup]) -> list[Proposal]:
        """Return the immediate assignments that follow the command that creates these jobs."""
        return self._immediate.assign_groups(groups)


class _MergedSubmissions:
    """A command that still accepts jobs, with the callers that wait for its result."""

    __slots__ = ("_bytes", "_groups", "_jobs", "_owner", "_waiting", "is_closed")

    def __init__(self, owner: SubmissionBatcher) -> None:
        self._owner = owner
        self._groups: list[JobGroup] = []
        self._waiting: list[tuple[asyncio.Future[Submitted | Rejected], int, int]] = []
        self._jobs = 0
        self._bytes = 0
        self.is_closed = False

    def add(self, group: JobGroup) -> asyncio.Future[Submitted | Rejected]:
        future = asyncio.get_running_loop().create_future()
        count = len(group.payloads)
        self._waiting.append((future, self._jobs, count))
        self._jobs += count
        size = sum(map(len, group.payloads))
        self._bytes += size
        self._owner.waiting_bytes += size
        last = self._groups[-1] if self._groups else None
        if last is not None and _same_options(last, group):
            last.payloads.extend(group.payloads)
        else:
            # Copy the list, because other callers' payloads will be appended to it.
            self._groups.append(replace(group, payloads=list(group.payloads)))
        if self._jobs >= MERGED_JOBS_MAX or self._bytes >= MERGED_BYTES_MAX:
            self.is_closed = True
        return future

    # -- called by the proposer ------------------------------------------------------------------

    def build(self) -> list[Proposal]:
        """Close the command and return it with its immediate assignments."""
        self._close()
        return [(SubmitJobs(self._groups), self), *self._owner.assignments(self._groups)]

    def on_applied(self, result: Result) -> None:
        # Answer in the next turn of the event loop, so that workers get their jobs first.
        asyncio.get_running_loop().call_soon(self._answer_waiting, result)

    def _answer_waiting(self, result: Result) -> None:
        for future, offset, count in self._waiting:
            if future.done():
                continue  # The caller has stopped waiting.
            if isinstance(result, Submitted):
                future.set_result(Submitted(result.first + offset, count))
            else:
                assert isinstance(result, Rejected)
                future.set_result(result)

    def on_failed(self, error: Exception) -> None:
        self._close()
        for future, _, _ in self._waiting:
            if not future.done():
                future.set_exception(error)
                future.exception()  # Mark it as retrieved, in case the caller has stopped waiting.

    def _close(self) -> None:
        self.is_closed = True
        self._owner.waiting_bytes -= self._bytes
        self._bytes = 0


class _SingleJobSubmissions:
    """Submissions of one job each that wait for the same log entry.

    Each keeps its own command, because each has its own idempotency key. They share the commands
    that assign their jobs, and the workers are chosen when the entry is built."""

    __slots__ = ("_bytes", "_groups", "_immediate", "_owner", "_proposals", "is_closed")

    def __init__(self, owner: SubmissionBatcher, immediate: ImmediateDispatch) -> None:
        self._owner = owner
        self._immediate = immediate
        self._proposals: list[Proposal] = []
        self._groups: list[JobGroup] = []
        self._bytes = 0
        self.is_closed = False

    def add(self, command: SubmitJobs) -> asyncio.Future[Result]:
        callback: FutureCallback[Result] = FutureCallback()
        group = command.groups[0]
        self._proposals.append((command, callback))
        self._groups.append(group)
        size = len(group.payloads[0])
        self._bytes += size
        self._owner.waiting_bytes += size
        if len(self._proposals) >= MERGED_JOBS_MAX or self._bytes >= MERGED_BYTES_MAX:
            self.is_closed = True
        return callback.future

    def build(self) -> list[Proposal]:
        """Return the submissions, followed by the commands that assign their jobs."""
        self._close()
        return self._proposals + self._immediate.assign_single_jobs(self._groups)

    def on_failed(self, error: Exception) -> None:
        self._close()
        for _, callback in self._proposals:
            assert callback is not None
            callback.on_failed(error)

    def _close(self) -> None:
        self.is_closed = True
        self._owner.waiting_bytes -= self._bytes
        self._bytes = 0


def _same_options(one: JobGroup, other: JobGroup) -> bool:
    """Return whether the jobs of both groups differ only in their payloads."""
    return (
        one.spec == other.spec
        and one.run_at_ms == other.run_at_ms
        and one.expires_at_ms == other.expires_at_ms
        and one.deadline_ms == other.deadline_ms
    )
