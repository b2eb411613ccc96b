"""The stored values of workflows."""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Literal

from msgspec import Struct

from cluster.machine.base.cold_values import ColdBytes, ValuePage
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Callback, JobSpec, Needs
from cluster.machine.stored.workflows.output_conditions import Condition
from quorate.wire.schedule_logical_time import LogicalTime
from quorate.wire.workflow_graphs import FailureRule

WAITING, RUNNING = lifecycle.SCHEDULED, lifecycle.RUNNING  # Steps use the states of jobs.

MAP_ITEM_REF = -1  # in `StepPlan.inputs`: the current item of a map step
ITEMS_WITHOUT_ALLOWANCE = 10

# The forms in which a step can receive another step's result. "list" and "stream" have the results
# of a map step's items, and need level 13. "failures" is only for FAILURES_REF.
INPUT_FORMS = ("output", "outcome", "list", "stream", "failures")
_REFS_PER_FORM = 1 << 20

_count_of: Callable[[ValuePage], int] = attrgetter("count")


class Step(Struct, array_like=True, gc=False):
    """The progress of one step. `outcome` is stored if a later step or an undo reads it.

    A map step also uses these fields:

    * `items`: the payloads of the next items that have no job yet; see also `bare_items`.
    * `open`: the number of unfinished jobs.
    * `runs`: the id ranges of these jobs, as first id -> (created, still open).
    * `bad`: the jobs that did not complete, with the payload unless a dead letter has it.
    * `errors`: the first errors of these jobs.
    """

    state: int = WAITING
    reason: str = ""
    job_id: int = 0
    started_ms: int = 0
    ended_ms: int = 0
    order: int = 0  # position in the order of completion
    outcome: ColdBytes = b""
    total: int = 0
    completed: int = 0
    open: int = 0
    items: list[ColdBytes] = []
    runs: dict[int, tuple[int, int]] = {}
    bad: dict[int, ColdBytes] = {}
    errors: list[tuple[int, str]] = []
    undo: int = WAITING
    undo_id: int = 0
    due_ms: int = 0  # when a wait ends, or the timer of a step with an undo: see `begun_steps`
    # For a map step with an undo: the outcomes of the completed items, and the undo jobs, tracked
    # like `open`, `runs` and `bad` above.
    done: list[ColdBytes] = []
    done_bytes: int = 0
    undo_open: int = 0
    undo_runs: dict[int, tuple[int, int]] = {}
    undo_bad: dict[int, bytes] = {}
    unmet: list[str] = []  # the conditions of later steps that the output does not meet
    # For a map step (see `advancing.py`): the number of items not yet decoded, the chunk
    # offsets in reverse order, and the constant parts of the payload.
    unread: int = 0
    cuts: list[int] = []
    frame: tuple[ColdBytes, ...] = ()
    marked: bool = False  # A user set the state by hand; from level 12 on.
    # From level 13 on, for a map step that a later step reads, and from level 19 on for every map
    # step: see `item_results`.
    keeps_items: bool = False
    output_bytes: int = 0  # of the items' outputs; 0 if only the ids of their jobs are kept
    next_index: int = 0  # of the first item that has never had a job
    indexes: dict[int, int] = {}  # job id -> item index, for the open jobs and those in `bad`
    retried: list[int] = []  # the indexes of the last entries of `items`, which a retry put back
    torn_down_by: tuple[str, ...] = ()  # for a setup step, its teardowns that have started
    # From level 13 on:
    runs_again: bool = False  # An earlier step was replayed, so this step is reset when it ends.
    has_old_inputs: bool = False  # A step that it read was rerun or marked after it had started.
    owed_payload: ColdBytes | None = None  # for a teardown that is owed; see `teardowns`
    # From level 14 on: the next items of a map step, without the frame.
    bare_items: list[ValuePage] = []
    # From level 14 on: how many jobs a map step has created, and how many before each of `runs`.
    created_jobs: int = 0
    first_items: dict[int, int] = {}
    # From level 14 on, outcomes go here. They are later than those in `done`.
    done_pages: list[ValuePage] = []
    # From level 14 on: the items whose undo has completed, and those whose failed undo was purged.
    completed_undos: int = 0
    purged_undos: int = 0
    writers: tuple[str, ...] = ()  # from level 15 on; see `step_contracts`
    sent_by: str = ""  # from level 16 on: the sender of the event that a wait step has received
    # From level 19 on (see `input_types`): the distinct types of a map step's payloads. If there
    # are several, each item has the position of its own.
    item_types: list[str] = []
    item_type_numbers: list[int] = []
    owed_types: str = ""  # of `owed_payload`
    cancelled_items: int = 0  # from level 19 on: the items whose jobs were cancelled

    @property
    def tracks_items(self) -> bool:
        """Whether `indexes`, `next_index` and `retried` are kept up to date."""
        return self.keeps_items or bool(self.item_type_numbers)

    @property
    def is_over(self) -> bool:
        return self.state >= lifecycle.COMPLETED

    @property
    def awaits_item_retry(self) -> bool:
        """Whether this fan-out has run before, and retries only its unfinished items when its
        dependencies have run again. That happens from level 16 on."""
        return self.state == WAITING and self.total > 0

    @property
    def unstarted_items(self) -> int:
        """The number of items that have no job yet."""
        return len(self.items) + sum(map(_count_of, self.bare_items)) + self.unread

    @property
    def has_items_to_undo(self) -> bool:
        """Whether completed items have an undo that has no job yet."""
        return bool(self.done or self.done_pages)


class Edge(Struct, array_like=True, frozen=True, gc=False):
    """A dependency on the step with index `step`, which must end as `on` says.

    With `at_least`, that many of the step's items must have completed instead. With `when`, the
    step's output must also meet that condition.
    """

    step: Count
    on: Literal["success", "failure", "ended"] = "success"
    at_least: Count = 0
    when: Condition | None = None  # from level 7 on


class Wait(Struct, array_like=True, frozen=True, gc=False):
    """The definition of a step that waits for an event or a time.

    With `event`, `limit_ms` is the timeout. Otherwise the step sleeps for `limit_ms` or until
    `until_ms`. If `takes` is true, the step consumes the event, so a later wait needs a new one.
    """

    event: str = ""
    limit_ms: Ms = 0
    until_ms: Ms = 0
    takes: bool = False  # from level 9 on


class StepPlan(Struct, array_like=True, frozen=True, gc=False):
    """The definition of a step.

    The payload is `texts` with `inputs` inserted between them. An input is the output of an earlier
    step, or the current item. A map step runs one job per item of the output of step `each`, or of
    the literal list `items`. `awaited_counts` lists the counts of completed items that later steps
    wait for.
    """

    id: str
    spec: JobSpec
    texts: tuple[bytes, ...]
    inputs: tuple[int, ...] = ()
    after: tuple[Edge, ...] = ()
    join: Count = 0  # how many edges of `after` must be met; 0: all
    each: int | None = None
    items: bytes = b""
    max_parallel: Count = 0
    awaited_counts: tuple[Count, ...] = ()
    queue_timeout_ms: Ms = 0
    total_timeout_ms: Ms = 0
    undo: Callback | None = None
    needs: Needs | None = None
    wait: Wait | None = None  # if set, the step waits instead of running a job
    # Stands for a nested workflow: ends as the steps in `after` did, and returns its payload.
    is_whole: bool = False
    on_success: Callback | None = None  # Callbacks for each job of the step, from level 9 on.
    on_failure: Callback | None = None
    # From level 13 on:
    # Whether it makes up for the steps whose failure or end it waits for. None: only at a join.
    handles_failure: bool | None = None
    teardown_of: tuple[Count, ...] | None = None  # the setup steps of a teardown, perhaps none
    # From level 14 on, the same in all steps of a workflow: see `which_failures_are_handled`.
    failure_rule: FailureRule | None = None
    # From level 18 on: whether its wait ignores the events from before the run was created.
    needs_new_event: bool = False
    # From level 19 on: the description of the payload around `inputs`; see `input_types`.
    type_texts: tuple[str, ...] = ()
    on_workflow_failure: bool = False  # see `failure_handlers`

    @property
    def has_job(self) -> bool:
        return self.wait is None and not self.is_whole

    def finishes_once_begun(self, level: int) -> bool:
        """Return whether the step's begun jobs outlast a cancellation or a timeout of the workflow,
        so that they can be undone. A teardown does so with or without an undo, by its own rules."""
        return self.undo is not None and self.teardown_of is None and level >= LEVEL_18

    @property
    def is_group(self) -> bool:
        return self.each is not None or bool(self.items)

    @property
    def is_followed(self) -> bool:
        """Whether the step or its undo has a callback."""
        plans = (self, self.undo) if self.undo is not None else (self,)
        return any(each.on_success or each.on_failure for each in plans)

    def sources(self) -> list[int]:
        """Return the indexes of the steps whose outcomes this step reads."""
        return [*self.data_sources(), *(e.step for e in self.after if e.when is not None)]

    def data_sources(self) -> list[int]:
        """Return the indexes of the steps whose results are in this step's payloads."""
        input_steps = [parse_ref(ref)[0] for ref in self.inputs if ref not in REFS_WITHOUT_STEP]
        return input_steps if self.each is None else [*input_steps, self.each]

    def item_sources(self) -> list[int]:
        """Return the map steps whose items' results are among this step's inputs."""
        return [
            parse_ref(ref)[0] for ref in self.inputs if FAILURES_REF < ref < -1 - _REFS_PER_FORM
        ]


class Workflow(Struct, array_like=True, gc=False):
    """One run of a workflow. `state` uses the states of jobs, and stays RUNNING while steps are
    being undone. Jobs that start before `deadline_ms` must end by then, unless their step has an
    undo."""

    id: int
    name: str
    key: str
    plans: tuple[StepPlan, ...]
    steps: list[Step]
    created_ms: int
    state: int = RUNNING
    ended_ms: int = 0
    cancelled: str | None = None  # the reason, if it was cancelled
    undoes: bool = False
    completions: int = 0
    paused_ms: int = 0  # when it was paused; 0: not paused
    timeout_ms: int = 0
    deadline_ms: int = 0  # 0: no deadline
    unjudged: bool = False  # Steps were reset, and have not been evaluated since.
    key_ttl_ms: int = 0  # how long it keeps its key after its end
    # From level 12 on: how often each step was reset after it had started, by step index.
    reruns: dict[int, int] = {}
    logical: LogicalTime | None = None  # All of its jobs get this logical time.
    schedule_id: str = ""  # set if the workflow is a run of that schedule
    # Set for a run of a schedule that is rerun. It may start when fewer than this many such runs
    # are active.
    rerun_limit: int = 0
    is_queued: bool = False  # Its pause ends when `rerun_limit` allows it.
    # Set for a finished run of a schedule that a rerun or a mark has reopened. It is then outside
    # the overlap policy.
    was_reopened: bool = False
    is_superseded: bool = False  # A later run of its schedule has replaced it; from level 13 on.
    # From level 13 on: earlier runs of its date whose attempts were stopping when it was created.
    # From level 18 on, for a submitted run: the cancelled runs of its key that had not ended.
    awaited_runs: tuple[int, ...] = ()
    replaced_graphs: int = 0  # how many reruns have changed its graph; from level 14 on
    continued_step: int | None = None  # only in snapshots, from level 14 on; see `_snapshot_rows`

    @property
    def owner(self) -> str:
        return owner_of_plans(self.plans)

    def is_late(self, now_ms: int) -> bool:
        return 0 < self.deadline_ms <= now_ms

    @property
    def pause_ends_ms(self) -> int:
        """When the pause ends by itself, or 0 for never. A pause ends at the workflow's deadline. A
        pause that begins after the deadline, during clean-up, has no end."""
        return self.deadline_ms if 0 < self.paused_ms < self.deadline_ms else 0

    def size(self) -> int:
        """Estimate the bytes that the workflow holds."""
        plans = sum(sum(map(len, plan.texts)) + len(plan.items) + 500 for plan in self.plans)
        return plans + sum(
            len(step.outcome)
            + len(step.owed_payload or b"")
            + sum(map(len, step.items))
            + size_of_pages(step.bare_items + step.done_pages)
            + sum(map(len, step.frame))
            + sum(map(len, step.done))
            + sum(map(len, step.bad.values()))
            + 50 * (len(step.bad) + len(step.items) + len(step.indexes))
            + 4 * step.next_index
            + sum(map(len, step.item_types))
            + 8 * len(step.item_type_numbers)
            for step in self.steps
        )


def size_of_pages(pages: list[ValuePage]) -> int:
    return sum([len(page.data) for page in pages])


def owner_of_plans(plans: Sequence[StepPlan]) -> str:
    """Return the tenant whose share a workflow counts against. All steps of a tenant's workflow are
    in that tenant's queues."""
    return prefix_owner(plans[0].spec.queue) if plans else ""


def outcome_ref(step: int) -> int:
    """Return the negative number in `StepPlan.inputs` that refers to a step's whole outcome, such
    as its status and error. The plain step index refers only to its output."""
    return -2 - step


def input_ref(step: int, form: str) -> int:
    """Return the number in `StepPlan.inputs` that refers to a step's result in this form."""
    position = INPUT_FORMS.index(form)
    return outcome_ref(step) - (position - 1) * _REFS_PER_FORM if position else step


FAILURES_REF = input_ref(0, "failures")  # in `StepPlan.inputs`: see `failure_handlers`
REFS_WITHOUT_STEP = frozenset((MAP_ITEM_REF, FAILURES_REF))


def parse_ref(ref: int) -> tuple[int, str]:
    """Return the step and the form of an input other than MAP_ITEM_REF."""
    if ref >= 0:
        return ref, "output"
    position = min((-2 - ref) // _REFS_PER_FORM, len(INPUT_FORMS) - 2)
    return -2 - ref - position * _REFS_PER_FORM, INPUT_FORMS[position + 1]


class ItemAllowance(Struct, array_like=True, gc=False):
    """How many more jobs all map steps together may create, as the leader has memory for them.

    Without an allowance, a step still keeps ITEMS_WITHOUT_ALLOWANCE jobs open. On a full node, a
    step starts no further items once so many have failed, because each keeps its memory. The same
    holds for its undo jobs, but those wait for the next allowance instead of failing the step.
    """

    items: Count
    is_full: bool
    is_awaited: bool = False  # A step has created fewer jobs than it wanted.
    holds_undos: bool = False  # A step has no open job, so only a new allowance can resume it.

    def take(self, wanted: int, open_jobs: int) -> int:
        """Return how many of the wanted jobs a step with this many open jobs may create."""
        count = min(wanted, max(self.items, ITEMS_WITHOUT_ALLOWANCE - open_jobs))
        self.items = max(self.items - count, 0)
        self.is_awaited |= count < wanted
        return count

    def stops(self, failed_jobs: int) -> bool:
        """Return whether a step with this many failed jobs must create no more."""
        return self.is_full and failed_jobs >= ITEMS_WITHOUT_ALLOWANCE
