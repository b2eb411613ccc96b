"""The fast path for schedules: one log entry advances the time, launches a run and assigns it.

The timekeeper calls this just before it advances the time. Slow decisions, and large numbers of
schedules that are due together, are left to the scheduler. Correctness does not depend on this
module, because a schedule whose launch fails stays due.
"""

from cluster.actors.dispatch.immediate_dispatch import ImmediateDispatch
from cluster.actors.errors import NotLeader, Overloaded
from cluster.actors.proposals.proposer import Proposal, Proposer
from cluster.actors.schedules.scheduler import decide_launches, fire_command
from cluster.clock import Clock
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.policy.timing.catchup import COUNTED_MAX, CatchupDecision
from cluster.raft_state import RaftState

TOGETHER_MAX = 32
STEPS_MAX = 50  # Search steps per schedule. A calendar with many holidays may need thousands.


class FastPathLauncher:
    """Proposes the launches of due schedules together with the timekeeper's entry."""

    def __init__(
        self, raft: RaftState, proposer: Proposer, clock: Clock, immediate: ImmediateDispatch
    ) -> None:
        self._raft = raft
        self._proposer = proposer
        self._clock = clock
        self._immediate = immediate
        self._tried: set[tuple[str, int]] = set()  # The launches that were tried at the last tick.

    def launch(self) -> None:
        """Propose the launches for the entry that advances the time."""
        if not self._immediate.is_on:
            return
        state = self._raft.state
        now_ms = max(self._clock.now_ms(), state.now_ms)
        previously_tried, self._tried = self._tried, set()
        for schedule_id in state.timers.next_due_schedules(now_ms, TOGETHER_MAX):
            row = state.tables.schedules.get(schedule_id)
            if row is None:
                continue
            self._tried.add((row.id, row.next_fire_ms))
            if (row.id, row.next_fire_ms) in previously_tried:
                continue  # The last try is slow or was rejected. Leave it to the scheduler.
            decision = self._decided(row, now_ms)
            if decision is None:
                continue
            proposals: list[Proposal] = [(fire_command(row, decision, ""), None)]
            if len(decision.launches) == 1 and not decision.late and self._may_start_now(row):
                proposals += self._immediate.assign_scheduled_run(row.id, row.spec)
            try:
                self._proposer.propose_together(proposals)
            except (NotLeader, Overloaded) as error:
                for _, callback in proposals:
                    if callback is not None:
                        callback.on_failed(error)
                return

    def _decided(self, row: ScheduleRow, now_ms: int) -> CatchupDecision | None:
        work = decide_launches(self._raft.state, row, now_ms, COUNTED_MAX)
        try:
            for _ in range(STEPS_MAX):
                next(work)
        except StopIteration as done:
            decision: CatchupDecision = done.value
            return decision
        except ValueError, ArithmeticError, LookupError:
            pass  # The scheduler hits the same error and logs it.
        return None

    def _may_start_now(self, row: ScheduleRow) -> bool:
        """Return whether the overlap policy lets the schedule's next job start at once."""
        tables = self._raft.state.tables
        if row.id in tables.schedule_workflows.by_id:
            return False  # The dispatcher assigns the steps of a workflow.
        return row.overlap == "allow_all" or row.id not in tables.runs
