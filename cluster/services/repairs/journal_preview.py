"""Describes what a `Trim` does to each step, call and random value of a durable function.

After another payload, the steps of a failed call are listed as repeated, although they are kept if
the call's own arguments are unchanged.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.durable.retry_obstacles import (
    function_to_continue,
    half_done_calls,
    obstacle_of_child,
)
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import outcome_status
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    calls_of,
    has_unfinished_undo,
    is_keyless,
    is_lasting,
    plan_trim,
)
from cluster.machine.stored.durable.rows import (
    JOB_UNSUCCESSFUL,
    REFUSE,
    REPEAT,
    TRIED,
    Function,
    Record,
    Repair,
    Trim,
    Wait,
)
from cluster.services.access.principals import PRINCIPAL
from cluster.services.repairs.attempt_facts import last_error
from cluster.services.repairs.recorded_work import RecordedWork, Work, key_round_of, value_of
from quorate.wire.repairs import KEPT, NEW_KEY, OLD_KEY, RepairedWork

DEPTH_MAX = 20  # of the failed calls whose steps are listed
VALUE_BYTES_MAX = 80
HIDDEN = "(hidden)"


def describe_trim(
    node: NodeParts,
    row: Function,
    trim: Trim,
    *,
    may_change_path: bool = False,
    depth: int = 0,
    locks: Sequence[str] = (),
) -> list[RepairedWork]:
    """`may_change_path` is true if the repair lets the code leave out recorded work. `locks` are
    those of a job that has left the state."""
    kept = trim.remaining(row.records)
    comparison = JournalComparison(node, row, kept, trim, depth)
    return [*comparison.rows(locks, may_change_path=may_change_path)]


def describe_copy(
    node: NodeParts,
    row: Function,
    copied: Sequence[Record] = (),
    depth: int = 0,
    locks: Sequence[str] = (),
) -> list[RepairedWork]:
    """Describes a new job, with its own keys, that starts with the `copied` records."""
    return [*JournalComparison(node, row, copied, None, depth).rows(locks, may_change_path=False)]


class JournalComparison:
    """Compares a journal with what is left after a repair. Without a trim, a new job gets that."""

    def __init__(
        self,
        node: NodeParts,
        row: Function,
        left: Sequence[Record],
        trim: Trim | None,
        depth: int,
    ) -> None:
        self._node = node
        self._state = node.raft.state
        self._row = row
        self._trim = trim
        self._depth = depth
        self._job = views.job(self._state, row.job_id)  # None if it is only in the history
        self._before = RecordedWork(node, row, row.records)
        self._after = RecordedWork(node, row, left)
        self._only_cleans_up = self._after.undoing_from < len(left)
        identity = self._before.identity
        self._old_seeds = {identity(e.name): e for e in (row.call_seeds or {}).values()}
        self._seeds = {identity(e.name): e for e in ((trim or Trim()).call_seeds or {}).values()}
        self._failed_calls = {
            identity(called.wait.name): job_id
            for job_id, called in sorted(calls_of(self._state, row).items())
            if called.has_failed
        }
        self._failed_undos = {
            identity(undo.wait.name): undo.job_id
            for undo in (row.repair or Repair()).call_undos
            if undo.job_id in self._state.tables.dead
        }
        self._add_interrupted_calls()

    def _add_interrupted_calls(self) -> None:
        """A call that was cancelled by its caller, or is still open, has no record."""
        row = self._row
        repair = row.repair or Repair()
        calls = repair.half_done
        if self._trim is not None and (self._trim.repair or Repair()).half_done:
            calls = (*half_done_calls(row),)
        waits: list[Wait] = [*(each.wait for each in calls), *row.cancelled_waits, *row.waits]
        for wait in waits:
            if wait.awaited_job and not self._only_cleans_up:
                name = self._before.identity(wait.name)
                record = Record(wait.name, TRIED, began=wait.began, attempt=row.attempt)
                self._before.by_name.setdefault(name, Work(name, len(row.records), record, "call"))

    def rows(self, locks: Sequence[str], *, may_change_path: bool) -> Iterator[RepairedWork]:
        recorded = self._before.by_name
        actions = {name: self._action(name, work) for name, work in recorded.items()}
        redone = [
            work.index
            for name, work in recorded.items()
            if work.status == "undone" and actions[name] == NEW_KEY
        ]
        first_redone = min(redone, default=len(self._row.records))
        last_redone = max(redone, default=-1)
        handler_at = self._handler_index()
        keeps_public_id = self._trim is not None and self._has_read_public_id()
        has_released = self._has_released_lock(locks)
        for name, work in sorted(recorded.items(), key=lambda each: each[1].index):
            action = actions[name]
            key_use = self._key_use(name, work)
            stands = action != NEW_KEY and work.status == "completed" and work.kind != "value"
            has_no_new_effect = stands and (action == KEPT or bool(key_use))
            is_value = work.kind == "value"
            marks = {
                key_use: bool(key_use) and (action == NEW_KEY or not is_value),
                "key_may_change": action == OLD_KEY and self._may_lose_keys(name, work),
                "path_may_change": may_change_path and action == OLD_KEY and bool(key_use),
                "maybe_compensated": has_no_new_effect and work.index < handler_at,
                "after_undo": has_no_new_effect and work.record.began > first_redone,
                "outlasts_undo": is_value and action == KEPT and work.index < last_redone,
                "lock_released": has_released and stands and action == KEPT,
                "key_stays": keeps_public_id and action == NEW_KEY and not is_value,
            }
            yield self._row_of(work, action, [mark for mark, applies in marks.items() if applies])
            if work.kind == "call" and action != KEPT:
                yield from self._rows_of_failed_call(name, action, may_change_path)

    def _has_released_lock(self, locks: Sequence[str]) -> bool:
        """A semaphore does not count, because it excludes no other job."""
        tables = self._state.tables
        job_id = self._row.job_id
        if self._only_cleans_up or job_id in tables.jobs:
            return False
        turn = tables.lock_queues.get(job_id)
        rows = map(tables.locks.by_name.get, locks if turn is None else turn.locks)
        return any(each is None or each.size == 1 for each in rows)

    def _row_of(self, work: Work, action: str, marks: list[str]) -> RepairedWork:
        row = RepairedWork(
            name=HIDDEN,
            kind=work.kind,
            status=work.status,
            action=action,
            marks=marks,
            job_id=str(self._row.job_id),
        )
        if action != KEPT and self._job is not None:
            row = replace(row, attempt=self._job.attempt)
        if work.status in ("failed", "unfinished"):
            row = replace(row, error=self._error(work))
        elif work.status == "undone" and (undo_id := self._failed_undo_of(work)):
            # The journal marks a call as undone as soon as its undo is created.
            row = replace(row, status="completed", error=f"its undo, job {undo_id}, has failed")
        if not PRINCIPAL.get().sees_payloads:
            return row
        if work.kind == "value":
            value = value_of(self._node, work.record)[:VALUE_BYTES_MAX]
            row = replace(row, value=value.decode(errors="replace").strip('"'))
        return replace(row, name=work.name)

    def _failed_undo_of(self, work: Work) -> int | None:
        return self._failed_undos.get(self._before.identity(work.record.name))

    def _error(self, work: Work) -> str | None:
        """Work that was cut short, as by a timeout, has only the error of its job."""
        if (saved := self._before.error_of(work)) is not None:
            return saved
        job = self._job
        if work.kind == "call":
            job_id = self._failed_calls.get(self._before.identity(work.record.name), 0)
            job = views.job(self._state, job_id)
        if job is None or not PRINCIPAL.get().sees(job.spec.queue):
            return None
        return last_error(self._node, job)

    def _has_read_public_id(self) -> bool:
        """The cluster cannot know which steps and calls have used the id as their key."""
        uses = () if self._job is None else self._job.uses
        return any(each.read_public_id for each in uses) or any(
            each.follows_public_id for each in self._before.by_name.values()
        )

    def _handler_index(self) -> int:
        """Returns the place of the last step that may have compensated for earlier work, or 0.
        Such a step has run in a handler, or after a failure that the repair takes back."""
        if self._only_cleans_up:
            return 0
        recorded = self._before.by_name
        failures = [
            work.index
            for name, work in recorded.items()
            if work.status == "failed" and not self._is_kept(name)
        ]
        results = (each.record.began for each in recorded.values() if each.status == "completed")
        last_began = max(results, default=0)
        places = [index for index in failures if index < last_began]
        for name in self._before.handlers:
            places.append(recorded[name].index if name in recorded else len(self._row.records))
        return max(places, default=0)

    def _is_kept(self, name: str) -> bool:
        left = self._after.by_name.get(name)
        if left is None or left.status == "unfinished":
            return False
        if left.status != "undone":
            return True
        if left.undone_at is None:  # It is a call.
            return self._only_cleans_up
        return left.undone_at > self._after.undoing_from

    def _action(self, name: str, work: Work) -> str:
        if self._is_kept(name):
            return KEPT
        if self._trim is None or work.status == "undone" or work.kind == "value":
            return NEW_KEY
        if work.kind == "call":
            return self._action_of_call(name, self._trim)
        if work.is_renewed or not work.record.attempt:
            return NEW_KEY
        next_round = key_round_of(self._trim.repair, self._row.restarts + 1)
        left = self._after.by_name.get(name)
        if left is not None and left.own_round is not None:
            next_round = left.own_round
        return OLD_KEY if next_round == self._last_round(work) else NEW_KEY

    def _last_round(self, work: Work) -> int:
        if work.own_round is not None:
            return work.own_round
        for attempt, key_round in (self._row.repair or Repair()).earlier_rounds:
            if work.record.attempt <= attempt:
                return key_round
        return key_round_of(self._row.repair, self._row.restarts)

    # -- calls -------------------------------------------------------------------------------------

    def _action_of_call(self, name: str, trim: Trim) -> str:
        job_id = self._failed_calls.get(name)
        if job_id and job_id not in self._state.tables.dead and job_id not in trim.received_calls:
            return KEPT  # An operator has retried that job, and the caller gets its result.
        return OLD_KEY if self._continues_job(name) or name in self._seeds else NEW_KEY

    def _continues_job(self, name: str) -> bool:
        """Predicts `resumed_calls.resume_call`."""
        state = self._state
        job_id = self._failed_calls.get(name, 0)
        if self._trim is None or job_id not in state.tables.dead:
            return False
        if job_id in self._trim.dropped_calls:
            return False
        called = calls_of(state, self._row)[job_id]
        child = state.tables.functions.find(job_id)
        if child is None or all(map(is_lasting, child.records)):
            return called.is_own and called.is_resumable
        if self._reruns and is_keyless(child) and obstacle_of_child(state, child):
            return False
        return function_to_continue(state, job_id, called) is not None

    @property
    def _reruns(self) -> bool:
        return ((self._trim or Trim()).repair or Repair()).keeps_steps is False

    def _key_use(self, name: str, work: Work) -> str:
        if work.kind != "call":
            return work.key_use
        seed = self._old_seeds.get(name)
        if work.status == "undone" or (seed is not None and seed.is_keyless):
            return ""
        return "key_read" if seed is not None and seed.has_own_keys else "key_unknown"

    def _may_lose_keys(self, name: str, work: Work) -> bool:
        """A new job inherits its key seed, but neither its patches nor its later key rounds."""
        seed = self._seeds.get(name)
        if work.kind != "call" or seed is None or self._continues_job(name):
            return False
        if seed.seed:
            return not seed.is_keyless
        # The caller learns of a running job's cancellation only when that job's journal is gone.
        if work.record.kind != JOB_UNSUCCESSFUL:
            return False
        return outcome_status(bytes(work.record.value)) == "cancelled"

    def _rows_of_failed_call(
        self, name: str, action: str, may_change_path: bool
    ) -> list[RepairedWork]:
        tables = self._state.tables
        job_id = self._failed_calls.get(name, 0)
        child = tables.functions.find(job_id)
        if child is None or job_id not in tables.dead or self._depth == DEPTH_MAX:
            return []
        if not PRINCIPAL.get().sees(tables.dead.spec_row_of(job_id).spec.queue):
            return []
        if action == NEW_KEY:
            return describe_copy(self._node, child, depth=self._depth + 1)
        if not self._continues_job(name):
            return []
        if has_unfinished_undo(child):
            trim = plan_trim(self._state, child, failed_steps=REFUSE)
        else:
            trim = plan_trim(self._state, child, has_new_payload=self._reruns, failed_steps=REPEAT)
        return describe_trim(
            self._node, child, trim, may_change_path=may_change_path, depth=self._depth + 1
        )
