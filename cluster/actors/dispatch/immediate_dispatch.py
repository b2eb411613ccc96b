"""The fast path of dispatch: assigns new jobs in the log entry that creates them.

A later assignment costs a second commit, which is most of a job's latency when workers are free.
This module chooses the workers that the dispatcher's next round would choose. If that choice is not
simple, or other jobs are waiting, it leaves the jobs to the dispatcher.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from cluster.actors.dispatch.available_worker_index import Recipient
from cluster.actors.dispatch.dispatcher import ASSIGN_JOBS_MAX, Dispatcher
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.proposals.proposer import Part, Proposer
from cluster.actors.services_for_api import OutcomeUnknown
from cluster.actors.workers.completion_merging import Report
from cluster.actors.workers.registry import WorkerRegistry, cancelled_since
from cluster.actors.workers.session import Session
from cluster.machine.command_results import AssignedIds, Result
from cluster.machine.commands import AssignNew, AssignRun, AssignSubmitted, JobGroup, MixedGroup
from cluster.machine.feature_level_support import COMMAND_LEVELS
from cluster.machine.jobs.links.commands import AssignNext
from cluster.machine.jobs.storage.waiting_job_ranges import TOGETHER_MIN
from cluster.machine.shared_value_types import JobSpec
from cluster.raft_state import RaftState

LEVEL, RUNS_LEVEL = COMMAND_LEVELS[AssignNew], COMMAND_LEVELS[AssignRun]
SHARED_LEVEL = COMMAND_LEVELS[AssignSubmitted]
TAKERS_MAX = 64  # Workers per submission. The dispatcher assigns any remaining jobs.


class ImmediateDispatch:
    """Chooses workers for new jobs before these are created, and makes the commands that assign
    them in the same entry."""

    def __init__(
        self,
        raft: RaftState,
        proposer: Proposer,
        registry: WorkerRegistry,
        ready: ReadyQueues,
        dispatcher: Dispatcher,
        *,
        is_on: bool = True,
    ) -> None:
        """Set up immediate dispatch. Without `is_on`, every job is left to the dispatcher."""
        self.is_on = is_on
        self._raft = raft
        self._proposer = proposer
        self._registry = registry
        self._ready = ready
        self._dispatcher = dispatcher
        self._asking: set[asyncio.Task[None]] = set()
        self.under_way = 0  # Jobs with an assignment in flight, which limits do not count yet.
        registry.completions.next_parts = self.next_parts

    def parts(self, groups: Sequence[JobGroup]) -> list[Part]:
        """Return commands, with callbacks, that assign the jobs of these groups, and deduct the
        workers' credit. The commands must directly follow the submission in the entry."""
        parts: list[Part] = []
        if not (self.is_on and self._dispatcher.is_settled) or self._raft.feature_level < LEVEL:
            return parts
        for group in groups:
            takers = self._takers(group)
            given = sum(taker.share for taker in takers)
            if isinstance(group, MixedGroup) and given < len(group.payloads):
                break  # Leave it to the dispatcher, which starts with the most urgent jobs.
            for taker in takers:
                taker.session.credit -= taker.share
                command = AssignNew(taker.session.worker_id, taker.share)
                parts.append((command, _AssignmentCallback(self, *taker)))
            if given < len(group.payloads) or group.unique_keys is not None:
                # A further assignment would take this group's leftovers instead of the next group.
                break
            if len(parts) >= TAKERS_MAX:
                break
        return parts

    @property
    def shares_assignments(self) -> bool:
        """Whether every member can read the commands of `parts_of_singles`."""
        return self._raft.feature_level >= SHARED_LEVEL

    def parts_of_singles(self, groups: Sequence[JobGroup]) -> list[Part]:
        """Do what `parts` does, for consecutive submissions of one job each. A worker gets all of
        its jobs through one command, and therefore in one frame."""
        if not (self.is_on and self._dispatcher.is_settled):
            return []
        chosen: dict[Session, list[int]] = {}
        reserved = 0
        for position, group in enumerate(groups):
            if (session := self._taker(group, reserved)) is not None:
                session.credit -= 1
                reserved += 1
                chosen.setdefault(session, []).append(position)
        parts: list[Part] = []
        for session, positions in chosen.items():
            own = len(groups) + len(parts)
            command = AssignSubmitted(session.worker_id, [own - each for each in positions])
            parts.append((command, _AssignmentCallback(self, session, len(positions))))
        return parts

    def parts_of_calls(self, groups: Sequence[JobGroup]) -> list[Part]:
        """Do what `parts` does, for the child jobs that an `AdvanceFunctions` command creates."""
        parts: list[Part] = []
        if not (self.is_on and self._dispatcher.is_settled) or self._ready.room is not None:
            return parts
        for session, share in (taker for group in groups for taker in self._takers(group)):
            session.credit -= share
            parts.append(
                (AssignNext(session.worker_id, share), _AssignmentCallback(self, session, share))
            )
        return parts

    def parts_of_run(self, schedule_id: str, spec: JobSpec) -> list[Part]:
        """Do what `parts` does, for the run that the preceding schedule launch creates."""
        if (
            not (self.is_on and self._dispatcher.is_settled)
            or self._raft.feature_level < RUNS_LEVEL
        ):
            return []
        takers = self._takers(JobGroup(spec, [b""]))
        for taker in takers:
            taker.session.credit -= 1
        return [
            (AssignRun(taker.session.worker_id, schedule_id), _AssignmentCallback(self, *taker))
            for taker in takers
        ]

    def next_parts(self, reports: Sequence[Report]) -> list[Part]:
        """Do what `parts` does, for jobs that the reported completions may make ready. They go to
        the worker that ran the preceding job, if it has credit."""
        watched = self._raft.state.tables.watched
        parts: list[Part] = []
        if (
            not watched
            or not (self.is_on and self._dispatcher.is_settled)
            or self._ready.room is not None
        ):
            return parts
        if self._registry.capacity.is_mixed:
            return parts  # It is not known yet whether these jobs should avoid preemptible workers.
        for report in reports[:TAKERS_MAX]:
            session = self._registry.sessions.get(report.worker_id)
            if session is None or session.is_kept or session.credit <= 0:
                continue
            count = min(sum(1 for job_id in report.job_ids if watched.of(job_id)), session.credit)
            if count:
                session.credit -= count
                command = AssignNext(session.worker_id, count)
                parts.append((command, _AssignmentCallback(self, session, count)))
        return parts

    def _taker(self, group: JobGroup, reserved: int) -> Session | None:
        """Return the worker for a single job. `reserved` jobs have been given a worker already, and
        are not counted in `under_way` yet."""
        queue, name, capacity = group.spec.queue, group.spec.name, self._registry.capacity
        if group.waits or not self._ready.starts_at_once(
            queue, name, self.under_way + reserved + 1
        ):
            return None
        if not capacity.is_mixed:
            return capacity.most_free((queue, name))
        takers = capacity.takers(queue, name, 1, 1, 1, capacity.preemption_costs.prefer_new(group))
        return takers[0].session if takers else None

    def _takers(self, group: JobGroup) -> list[Recipient]:
        """Choose workers for the group. Return none if its jobs are not due or not first in
        line."""
        queue, name = group.spec.queue, group.spec.name
        count, capacity = len(group.payloads), self._registry.capacity
        if group.waits or not self._ready.starts_at_once(queue, name, self.under_way + count):
            return []
        prefers_preemptible = (
            capacity.preemption_costs.prefer_new(group) if capacity.is_mixed else None
        )
        return capacity.takers(queue, name, count, ASSIGN_JOBS_MAX, TAKERS_MAX, prefers_preemptible)

    # -- answers ---------------------------------------------------------------------------------

    def settle(self, session: Session, reserved: int, result: Result) -> None:
        job_ids = result.job_ids if isinstance(result, AssignedIds) else []
        delivery = self._dispatcher.delivery
        if len(job_ids) >= TOGETHER_MIN:
            run = range(job_ids[0], job_ids[-1] + 1)
            if [*run] == job_ids and delivery.pass_on(session, [run], reserved):
                return
        # Only first attempts are assigned here, so a higher number belongs to a later assignment.
        # The first attempt of a job that came with a backup is not number 1.
        state = self._raft.state
        found = state.tables.jobs.rows_of(job_ids)
        if len(found) < len(job_ids):
            # A job that was cancelled meanwhile is no longer live, but it still has to be released.
            found += cancelled_since(state, job_ids)
        rows = [row for row in found if row.attempt == state.first_attempt(row.id)]
        delivery.deliver(session, rows, reserved)

    def miss(self, session: Session, reserved: int, error: Exception) -> None:
        """Handle an assignment that was rejected or has an unknown outcome."""
        if isinstance(error, OutcomeUnknown):
            task = asyncio.create_task(self._resolve_unknown(session))
            self._asking.add(task)
            task.add_done_callback(self._asking.discard)
        else:
            self._dispatcher.delivery.deliver(session, [], reserved)

    async def _resolve_unknown(self, session: Session) -> None:
        """Resolve an assignment with an unknown outcome, whose job ids are unknown too.

        After a barrier commit, the worker is made to reconnect and list its jobs, and all others
        are released. A polling worker lists its jobs in every heartbeat anyway.
        """
        if not await self._dispatcher.settled(session):
            return
        # Use the current session, because the worker may have reconnected before the barrier.
        current = self._registry.sessions.get(session.worker_id)
        if current is not None and current.sink is not None and not current.polls:
            current.sink.close_moved(self._raft.leader_http)


class _AssignmentCallback:
    """The callback for one immediate assignment."""

    __slots__ = ("_immediate", "_reserved", "_session")

    def __init__(self, immediate: ImmediateDispatch, session: Session, reserved: int) -> None:
        self._immediate = immediate
        self._session = session
        self._reserved = reserved
        immediate.under_way += reserved

    def on_applied(self, result: Result) -> None:
        self._immediate.under_way -= self._reserved
        self._immediate.settle(self._session, self._reserved, result)

    def failed(self, error: Exception) -> None:
        self._immediate.under_way -= self._reserved
        self._immediate.miss(self._session, self._reserved, error)
