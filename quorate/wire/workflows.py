"""Request and response types for workflows, which are DAGs of jobs."""

from typing import Annotated, Any, ClassVar, Literal, get_args

from msgspec import UNSET, Meta, Raw, UnsetType, json

from .base import Answer, JsonValue, Request, Time, choice
from .cross_field_rules import (
    ABSENT,
    NULL,
    FieldRule,
    FieldRules,
    RuleViolation,
    exactly_one,
    excludes_others,
    nested_rules,
    not_both,
    object_schema,
    only_with,
    optional_schema,
)
from .jobs import Warnings
from .parsing.job_fields import (
    BUILT_IN_OPTIONS,
    KEY_CHARACTERS_MAX,
    CallbackRequest,
    Instant,
    Keys,
    LogicalTimeRequest,
    PrintableLabel,
    Priority,
    Seconds,
    Traceparent,
    work,
)
from .parsing.size_limits import COUNT_MAX, STEPS_MAX
from .parsing.value_types import OutputTypes
from .repairs import Confirm, DryRun, RepairPreview
from .workflow_graphs import FailureRule

Comparison = Literal["==", "!=", "<", "<=", ">", ">="]
Status = Literal["running", "paused", "undoing", "completed", "failed", "cancelled"]
WorkflowStatus = Annotated[str, choice(*get_args(Status))]
OVER = frozenset({"completed", "failed", "cancelled"})
OUTPUTS_MAX = 100  # The most outputs that one view of a workflow reads from finished jobs.
On = Literal["success", "failure", "ended"]
STEP_ID = r"^[A-Za-z0-9][A-Za-z0-9_.-]*$(?!\n)"
STEP_ID_RULE = "Its name in this workflow: letters, digits and _ . -"
StepId = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=64,
        extra_json_schema={"pattern": STEP_ID},
        description=STEP_ID_RULE,
    ),
]
Positive = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
# Larger integers lose precision in some JSON decoders.
Whole = Annotated[int, Meta(ge=-(1 << 53), le=1 << 53)]


Pointer = Annotated[str, Meta(max_length=1_000, pattern=r"^(/|$(?!\n))")]


class WhenRequest(Request):
    """A condition on a step's output. Ordering comparisons apply only to two numbers or two
    strings."""

    op: Comparison
    value: Annotated[str, Meta(max_length=1_000)] | Whole | float | bool | None
    pointer: Annotated[
        Pointer,
        Meta(
            description=(
                "A JSON pointer into the output, such as /total. Default: the whole output. "
                "A missing value counts as null."
            ),
        ),
    ] = ""


class AfterRequest(Request):
    """A dependency on another step. `on` is success, failure (including cancellation) or ended (any
    outcome, including skipped). `at_least` is satisfied once that many of the step's items have
    completed. `when` adds a condition on the step's output."""

    RULES = FieldRules(
        not_both(
            "when",
            "at_least",
            "`at_least` is met before the step has an output for `when` to test: leave "
            "one of the two out",
        ),
    )

    step: StepId
    on: On = "success"
    at_least: Positive | None = None
    when: WhenRequest | None = None


class WaitForRequest(Request):
    """What a waiting step waits for: exactly one of `event`, `seconds` and `until`."""

    RULES = FieldRules(
        exactly_one(
            "event", "seconds", "until", message="give one of `event`, `seconds` and `until`", at=""
        ),
        only_with("timeout_seconds", "event"),
        only_with("consume", "event"),
        only_with("new_only", "event"),
    )

    event: Annotated[
        PrintableLabel | None,
        Meta(description="The step returns the payload of POST /v1/events/NAME."),
    ] = None
    timeout_seconds: Annotated[
        Seconds | None, Meta(description="The step fails if the event has not come by then.")
    ] = None
    consume: Annotated[
        bool,
        Meta(description="Consumes the event, so that later waits need a new one."),
    ] = False
    seconds: Annotated[
        Seconds | None, Meta(description="The step completes after this many seconds.")
    ] = None
    until: Annotated[Instant | None, Meta(description="The step completes at this time.")] = None
    new_only: Annotated[
        bool,
        Meta(
            description="Ignores the events from before the run was created. Pass it if all runs "
            "wait for the same name."
        ),
    ] = False


OwnPriority = Annotated[Priority | None, Meta(description="Default: the workflow's priority.")]


class _WorkflowJob(CallbackRequest):
    """This class is not `kw_only`, so that `priority` keeps its place among the fields."""

    priority: OwnPriority = None  # type: ignore[assignment]


class UndoRequest(_WorkflowJob, forbid_unknown_fields=True, gc=False, kw_only=True):
    """The compensation job of a step. Its payload is an object, to which the cluster adds the field
    `job` with the outcome of the step or its item."""


def _wait_step_violation(step: Any) -> RuleViolation | None:
    if step.wait_for is None or (step.priority is None and not step.keys):
        return None
    return "", "a step with `wait_for` runs nothing: it has no priority and no keys"


NO_JOB = {
    "anyOf": [
        optional_schema({"wait_for": NULL}),
        optional_schema({"priority": NULL, "keys": {"maxProperties": 0}}),
    ]
}


def _handler_violation(step: Any) -> RuleViolation | None:
    if step.handles_failure and all(isinstance(e, str) or e.on == "success" for e in step.after):
        detail = 'this step waits for no failure: add a dependency with "on": "failure"'
        return "/handles_failure", detail
    return None


def _teardown_violation(step: Any) -> RuleViolation | None:
    if step.each is not UNSET or step.join != "all" or step.undo or step.handles_failure:
        return "/teardown_of", "a teardown cannot have `each`, `join`, `undo` or `handles_failure`"
    edges = (edge for edge in step.after if not isinstance(edge, str))
    if not step.after or any(edge.when or edge.at_least or edge.on == "failure" for edge in edges):
        detail = "a teardown lists the last steps that use its setup in `after`, without conditions"
        return "/after", detail
    return None


def _workflow_handler_violation(step: Any) -> RuleViolation | None:
    if not step.on_workflow_failure:
        return None
    has_links = step.after or step.join != "all" or step.teardown_of is not None
    if has_links or step.each is not UNSET or step.undo:
        detail = "a failure handler has no `after`, `join`, `each`, `undo` or `teardown_of`"
        return "/on_workflow_failure", detail
    return None


# These rules use `if`, because `anyOf` would multiply the types of a generated client.
_FAILURE_EDGE = {"type": "object", **object_schema({"on": {"enum": ["failure", "ended"]}}, "on")}
_PLAIN_EDGE = optional_schema(
    {"on": {"enum": ["success", "ended"]}, "when": NULL, "at_least": NULL}
)
_HANDLER = {
    "if": object_schema({"handles_failure": {"const": True}}, "handles_failure"),
    "then": object_schema({"after": {"contains": _FAILURE_EDGE}}, "after"),
}
_WORKFLOW_HANDLER = {
    "if": object_schema({"on_workflow_failure": {"const": True}}, "on_workflow_failure"),
    "then": optional_schema(
        {
            "after": {"maxItems": 0},
            "each": ABSENT,
            "join": {"const": "all"},
            "undo": NULL,
            "teardown_of": NULL,
        }
    ),
}
_TEARDOWN = {
    "if": optional_schema({"teardown_of": NULL}),
    "else": object_schema(
        {
            "after": {"minItems": 1, "items": _PLAIN_EDGE},
            "each": ABSENT,
            "join": {"const": "all"},
            "undo": NULL,
            "handles_failure": {"enum": [False, None]},
        },
        "after",
    ),
}


class StepRequest(_WorkflowJob, forbid_unknown_fields=True, gc=False, kw_only=True):
    """A workflow step: a job that is submitted once its dependencies are met. In its payload,
    `{"$output": "a"}` stands for the output of step `a`, `{"$outcome": "a"}` for its outcome, and
    `{"$item": true}` for the current item of `each`. The default payload is the item, or the
    outputs of the steps in `after`. After a dependency on a failure or any end, it is `{"job":
    ...}` with their outcomes. If step `a` has `each`, `{"$output": "a", "as": "list"}` stands for
    the results of its items, and `"as": "stream"` for the address from which to read them."""

    RULES = FieldRules(
        FieldRule(_wait_step_violation, lambda kind: NO_JOB),
        excludes_others(
            "wait_for",
            "id",
            "after",
            "join",
            "queue",
            "priority",
            "keys",
            "handles_failure",
            message="a step with `wait_for` runs nothing: leave this out",
            usual=BUILT_IN_OPTIONS,
        ),
        excludes_others(
            "workflow",
            "id",
            "after",
            "join",
            "payload",
            "priority",
            "keys",
            "handles_failure",
            message="a nested workflow has no such field: "
            "give this to the steps inside of `workflow`",
            usual=BUILT_IN_OPTIONS,
        ),
        work("workflow", "wait_for"),
        only_with("max_parallel", "each"),
        nested_rules("wait_for"),
        FieldRule(_teardown_violation, lambda kind: _TEARDOWN, "teardown_of"),
        FieldRule(_handler_violation, lambda kind: _HANDLER),
        FieldRule(_workflow_handler_violation, lambda kind: _WORKFLOW_HANDLER),
    )

    id: StepId
    after: tuple[StepId | AfterRequest, ...] = ()
    join: Annotated[
        Literal["all", "any"] | Positive,
        Meta(description="How many of `after` are enough; the list of `each` is always needed."),
    ] = "all"
    each: Annotated[
        Raw | UnsetType,
        Meta(
            description="A list, or the id of a step that returns one or has `each` itself.",
            extra_json_schema={"type": ["array", "string"], "items": {}},
        ),
    ] = UNSET
    max_parallel: Annotated[
        Positive | None, Meta(description="The most items that run at once; up to 10,000.")
    ] = None
    undo: Annotated[
        UndoRequest | None,
        Meta(description="Runs if the step has completed and the workflow fails."),
    ] = None
    workflow: (
        Annotated[
            list[StepRequest],
            Meta(
                min_length=1,
                max_length=STEPS_MAX,
                description=(
                    "A nested workflow to run instead of a job. Its first steps get "
                    "`payload`, and its last steps provide this step's output. Its steps "
                    "have ids such as `load.a`."
                ),
            ),
        ]
        | None
    ) = None
    wait_for: Annotated[
        WaitForRequest | None, Meta(description="An event or a time to wait for instead of a job.")
    ] = None
    handles_failure: Annotated[
        bool | None,
        Meta(
            description="With true, the failures in `after` do not fail the workflow if this step "
            "completes. With false, it does not replace the failed steps even at a later join."
        ),
    ] = None
    teardown_of: Annotated[
        Annotated[tuple[StepId, ...], Meta(max_length=STEPS_MAX)] | None,
        Meta(
            description="Makes the step the teardown of these setup steps. It runs when all steps "
            "before it have ended, also after a cancellation."
        ),
    ] = None
    on_workflow_failure: Annotated[
        bool | UnsetType,
        Meta(
            description="Makes the step the workflow's failure handler. It runs once if the "
            "workflow fails, after all other steps and before the undos. In its payload, "
            '`{"$failures": true}` stands for the outcomes of the failed steps by id. The default '
            "payload has them in the field `failures`."
        ),
    ] = UNSET


class WorkflowRequest(Request):
    """Submits a workflow. If a run of this workflow holds `key`, that run is returned instead. A
    key is held until `key_ttl_seconds` after its run ends, unless the run was cancelled or has
    failed without effects. If a failed run or another workflow holds the key, the response is 409.
    """

    RULES = FieldRules(only_with("key_ttl_seconds", "key", "key_ttl_seconds needs a key"))

    name: PrintableLabel
    steps: Annotated[list[StepRequest], Meta(min_length=1, max_length=STEPS_MAX)]
    key: Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX)] | None = None
    key_ttl_seconds: Annotated[Seconds | None, Meta(description="Default: one day.")] = None
    priority: Annotated[
        Priority | UnsetType,
        Meta(description="The default for steps and undos. If omitted, their tasks decide."),
    ] = UNSET
    keys: Annotated[
        Keys | None, Meta(description="Limit keys that are added to every step and undo.")
    ] = None
    timeout_seconds: Annotated[
        Seconds | None,
        Meta(description="Unfinished steps fail after this time. A retry restarts the timeout."),
    ] = None
    traceparent: Traceparent | None = None
    logical_time: LogicalTimeRequest | None = None
    failure_rule: Annotated[
        FailureRule | None,
        Meta(
            description="With `implicit`, a step that runs on a failure handles it, unless the "
            "step receives the outcome. With `declared`, the step needs `handles_failure` or a "
            "later join. The default is `declared`."
        ),
    ] = None


class WorkflowRetryRequest(Request):
    """Retries a workflow. If `failed_only` is false, every step runs again."""

    failed_only: bool = True
    keep_items: Annotated[
        bool,
        Meta(description="A fan-out keeps its completed items, although its setup runs again."),
    ] = False
    dry_run: DryRun = False
    confirm: Confirm = None


StepPath = Annotated[
    str,
    Meta(min_length=1, max_length=4_000, description="A step's id, such as `load` or `load.a`."),
]


class RerunRequest(Request):
    """Clears steps of a workflow, so that they run again with the results of the other steps."""

    steps: Annotated[
        list[StepPath],
        Meta(max_length=STEPS_MAX, description="The steps to rerun. Default: every step."),
    ] = []
    downstream: Annotated[
        bool, Meta(description="Also rerun all steps that depend on these steps.")
    ] = True
    only_failed: Annotated[
        bool, Meta(description="Start only from those of `steps` that failed or were cancelled.")
    ] = False
    ignore_missing: Annotated[
        bool,
        Meta(description="Go ahead although runs, steps or results of items are no longer kept."),
    ] = False
    dry_run: Annotated[bool, Meta(description="Only report what would be cleared.")] = False
    graph: Annotated[
        Literal["original", "current"]
        | Annotated[list[StepRequest], Meta(min_length=1, max_length=STEPS_MAX)]
        | None,
        Meta(
            description="The run's own graph, the current one of its schedule or application, or a "
            "list of steps. With another graph, its new, changed and unfinished steps run too. "
            "Default: `current` for an application whose graph has changed, else `original`."
        ),
    ] = None
    confirm: Confirm = None


class MarkRequest(Request):
    """Ends a step as completed or skipped without running it. Its running jobs are cancelled."""

    step: StepPath
    status: Literal["completed", "skipped"] = "completed"
    output: Annotated[
        Raw | UnsetType,
        Meta(description="The completed step's result. Required if a later step reads it."),
    ] = UNSET
    allow_partial: Annotated[
        bool,
        Meta(description="Lets later steps continue with only the completed items of `each`."),
    ] = False


# -- answers -------------------------------------------------------------------------------------


class Condition(Answer):
    """A condition on a step's output, at a JSON pointer such as /total."""

    COMPONENT: ClassVar[str] = "WhenAnswer"

    op: str
    value: str | int | float | bool | None
    pointer: str = ""

    def __str__(self) -> str:
        return f"{self.pointer} {self.op} {json.encode(self.value).decode()}".lstrip()


class EdgeView(Answer):
    """A step's dependency on another step."""

    COMPONENT: ClassVar[str] = "AfterAnswer"

    step: str
    on: Annotated[str, choice(*get_args(On))] = "success"
    at_least: int | None = None
    when: Condition | None = None


class ItemCounts(Answer):
    """The item counts of a step with `each`. `running` includes jobs that wait for a worker."""

    COMPONENT: ClassVar[str] = "CountsAnswer"

    total: int = 0
    completed: int = 0
    failed: int = 0
    running: int = 0
    waiting: int = 0
    cancelled: int = 0


class ItemError(Answer):
    """One of the first items that failed."""

    job_id: str
    error: str = ""


class UndoView(Answer):
    """The job that undoes a step."""

    status: str
    job_id: str = ""


class StepView(Answer):
    """A workflow step. `needed` is how many dependencies in `after` must be met. `reason` explains
    the outcome, or what a running step's job waits for. A step with `each` has `counts` and its
    first ten `errors`, and its jobs have the tag `workflow:ID/STEP`."""

    id: str
    name: str = ""
    queue: str = "default"
    status: Annotated[
        str, choice("waiting", "running", "completed", "failed", "cancelled", "skipped")
    ] = "waiting"
    reason: str | None = None
    after: list[EdgeView] = []
    needed: int = 0
    each: str | None = None
    job_id: str | None = None
    started_at: Time | None = None
    finished_at: Time | None = None
    output: JsonValue = None
    counts: ItemCounts | None = None
    errors: list[ItemError] = []
    undo: UndoView | None = None
    marked: Annotated[bool, Meta(description="A user set its status; see `reason`.")] = False
    reruns: Annotated[int, Meta(description="How often it was cleared after it had started.")] = 0
    handles_failure: bool = False
    teardown_of: Annotated[list[str] | None, Meta(description="A teardown's setup steps.")] = None
    sent_by: Annotated[str | None, Meta(description="The sender of the received event.")] = None
    output_types: OutputTypes | UnsetType = UNSET
    on_workflow_failure: bool = False


class ItemResult(Answer):
    """The result of one item of a step with `each`. The first item has the index 0."""

    index: int
    job_id: str
    output: JsonValue = None
    output_types: OutputTypes | UnsetType = UNSET


class ClearedRun(Answer):
    """A workflow with the steps that a rerun clears. `cancels` lists those that are running."""

    workflow_id: str
    nominal_at: Time | None = None
    date: str | None = None
    steps: list[str] = []
    cancels: list[str] = []


class RerunAnswer(Answer):
    """What a rerun has cleared, or would clear. Workflows with nothing to clear are left out."""

    dry_run: bool = False
    runs: list[ClearedRun] = []
    warnings: list[str] = []
    graph: Annotated[
        str | None, Meta(description="The graph that runs: `original`, `current` or `given`.")
    ] = None
    preview: RepairPreview | None = None


ScheduleOfRun = Annotated[str | None, Meta(description="The schedule that started the workflow.")]
RunDate = Annotated[
    str | None, Meta(description="The date of `nominal_at` in the schedule's time zone.")
]
FailedUndos = Annotated[
    list[str], Meta(description="The steps whose undo has failed or was cancelled.")
]


class _Workflow(Answer):
    id: str
    name: str = ""
    key: str | None = None
    status: WorkflowStatus = "running"
    reason: str | None = None
    created_at: Time | None = None
    deadline: Time | None = None
    finished_at: Time | None = None


class WorkflowSummary(_Workflow):
    """A workflow in a list. `steps` counts its steps by status. The status `undoing` means that a
    step failed and compensations are running."""

    steps: dict[str, int] = {}
    payload: Annotated[
        JsonValue,
        Meta(
            description=(
                "The arguments that it was started with: the payload of its first step that reads "
                "no other step's result, and the named arguments of later steps. Above 500 bytes "
                "it is truncated to a string, and above 64 KiB it is null."
            )
        ),
    ] = None
    template: Annotated[str | None, Meta(description="Its template, as name@version.")] = None
    schedule_id: ScheduleOfRun = None
    run_date: RunDate = None
    nominal_at: Time | None = None
    interval_start: Time | None = None
    failed_undos: FailedUndos = []


class WorkflowView(_Workflow):
    """A workflow, with its steps in topological order."""

    steps: list[StepView] = []
    schedule_id: ScheduleOfRun = None
    run_date: RunDate = None
    nominal_at: Time | None = None
    interval_start: Time | None = None
    graph_version: Annotated[
        str | None, Meta(description="A hash of the steps' tasks, dependencies and inputs.")
    ] = None
    warnings: Warnings = UNSET
    preview: RepairPreview | UnsetType = UNSET
    payload: Annotated[
        JsonValue,
        Meta(description="With `?payload=true`, its arguments, unless they are above 64 KiB."),
    ] = UNSET
    failed_undos: FailedUndos = []

    @property
    def finished(self) -> bool:
        """True once nothing runs any more, undos included."""
        return self.status in OVER

    @property
    def is_forgotten(self) -> bool:
        """Whether the cluster has only the workflow's key and result left."""
        return self.finished and self.created_at is None

    def step(self, step_id: str) -> StepView:
        """Returns the step with this id. Raises KeyError if there is none."""
        for step in self.steps:
            if step.id == step_id:
                return step
        raise KeyError(step_id)
