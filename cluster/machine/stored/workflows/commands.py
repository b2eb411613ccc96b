"""The commands for workflows."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.durable.rows import WorkflowDecision
from cluster.machine.stored.workflows.rows import StepPlan
from quorate.wire.parsing.size_limits import STEPS_MAX
from quorate.wire.schedule_logical_time import LogicalTime


class SubmitWorkflow(Struct, array_like=True, frozen=True, gc=False, tag=76):
    """Start a workflow. Each step comes after its dependencies, so there are no cycles.

    Only one workflow can hold a `key`, until `key_ttl_ms` after its end. `timeout_ms` limits the
    whole workflow.
    """

    name: str
    steps: Annotated[tuple[StepPlan, ...], Meta(min_length=1, max_length=STEPS_MAX)]
    key: str = ""
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0
    timeout_ms: Ms = 0  # from level 7 on
    key_ttl_ms: Ms = 0  # from level 9 on

    def __post_init__(self) -> None:
        for step_index, step in enumerate(self.steps):
            referenced = [edge.step for edge in step.after]
            referenced += step.teardown_of or ()
            if step.inputs or step.each is not None:
                referenced += step.sources()
            if referenced and not 0 <= min(referenced) <= max(referenced) < step_index:
                raise ValueError(
                    "the log command is malformed: a workflow step depends on a step that does "
                    "not come before it"
                )
            if step.type_texts and len(step.type_texts) != len(step.texts):
                raise ValueError(
                    "the log command is malformed: a workflow step's types do not fit its payload"
                )
            if len(step.texts) != len(step.inputs) + 1:
                raise ValueError(
                    "the log command is malformed: a workflow step's payload template needs "
                    "exactly one more text than it has inputs"
                )


class SubmitDatedWorkflow(SubmitWorkflow, array_like=True, frozen=True, gc=False, tag=265):
    """A `SubmitWorkflow` whose jobs get the logical time of a scheduled run."""

    logical: LogicalTime | None = None


class CancelWorkflow(Struct, array_like=True, frozen=True, gc=False, tag=77):
    workflow_id: int
    reason: str = ""


class RetryWorkflow(Struct, array_like=True, frozen=True, gc=False, tag=78):
    """Rerun the steps that did not complete and their dependents, or all steps if `failed_only` is
    false."""

    workflow_id: int
    failed_only: bool = True
    decision: WorkflowDecision | None = None  # from level 16 on


class PauseWorkflow(Struct, array_like=True, frozen=True, gc=False, tag=85):
    """Pause or resume a workflow. A pause stops new jobs, and submitted jobs keep running."""

    workflow_id: int
    paused: bool = True


class _Decided(Struct, array_like=True, frozen=True, gc=False, kw_only=True):
    """A keyword-only field is encoded after the fields of all subclasses."""

    decision: WorkflowDecision | None = None  # from level 16 on


class RerunSteps(_Decided, array_like=True, frozen=True, gc=False, tag=270):
    """Clear steps in all of these workflows or in none, so that the steps run again.

    `steps` are step ids, and none means every step. `only_failed` keeps those of them that failed
    or were cancelled. With `downstream`, all steps that depend on them are cleared too.
    """

    workflow_ids: Annotated[tuple[int, ...], Meta(min_length=1)]
    steps: tuple[str, ...] = ()
    downstream: bool = True
    only_failed: bool = False
    max_parallel: Count = 0  # limits the finished runs of a schedule that run again at once


class RerunWithGraph(RerunSteps, array_like=True, frozen=True, gc=False, tag=272):
    """A `RerunSteps` that also gives the workflows another graph: `plans`, or else the current one
    of their schedule. `steps` are ids in that graph."""

    plans: Annotated[tuple[StepPlan, ...], Meta(max_length=STEPS_MAX)] = ()
    # The workflows and steps whose literal items are unchanged, although encrypted differently.
    same_items: tuple[tuple[int, str], ...] = ()

    def __post_init__(self) -> None:
        SubmitWorkflow("", self.plans)  # checks the order of the steps


class TakeCurrentGraph(Struct, array_like=True, frozen=True, gc=False, tag=275):
    """Give a submitted run the graph of its application's current version, unless the run has
    started by now."""

    workflow_id: int
    plans: Annotated[tuple[StepPlan, ...], Meta(min_length=1, max_length=STEPS_MAX)]

    def __post_init__(self) -> None:
        SubmitWorkflow("", self.plans)  # checks the order of the steps


class EvictWorkflows(Struct, array_like=True, frozen=True, gc=False, tag=273):
    """Forget those of these workflows that have finished and have no dead letter."""

    workflow_ids: tuple[int, ...]


class LimitFanOuts(Struct, array_like=True, frozen=True, gc=False, tag=381):
    """Replace the state's `ItemAllowance`. If `items` is None, map steps have no common limit."""

    items: Count | None
    is_full: bool = False


class NameAwaitedEvent(Struct, array_like=True, frozen=True, gc=False, tag=274):
    """Let a step that waits for `old`, a name with placeholders, wait for `new` instead."""

    workflow_id: int
    step_index: int
    old: str
    new: str


class MarkStep(Struct, array_like=True, frozen=True, gc=False, tag=271):
    """End a step as succeeded or skipped without running it. `output` is JSON, or empty if none was
    given. `by` names the caller in the step's reason. `events` has the id and the event name, with
    its date filled in, of each marked step that has not begun to wait."""

    workflow_id: int
    step: str
    skips: bool = False
    output: bytes = b""
    by: str = ""
    events: tuple[tuple[str, str], ...] = ()
