"""Workflows: graphs of jobs, and what has become of their steps."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal, get_args

from msgspec import UNSET, Meta, Raw, UnsetType, json

from .base import Answer, JsonValue, Request, Time, choice
from .parsing.job_fields import (
    BUILT_IN_OPTIONS,
    KEY_CHARACTERS_MAX,
    CallbackRequest,
    Instant,
    Keys,
    Label,
    PrintableLabel,
    Priority,
    Seconds,
    Traceparent,
    work,
)
from .parsing.limits import COUNT_MAX, STEPS_MAX
from .rules import (
    NULL,
    Broken,
    Rule,
    Rules,
    alone,
    exactly_one,
    needs,
    not_both,
    unless,
    within,
)

Comparison = Literal["==", "!=", "<", "<=", ">", ">="]
Status = Literal["running", "paused", "undoing", "completed", "failed", "cancelled"]
WorkflowStatus = Annotated[str, choice(*get_args(Status))]
OVER = frozenset({"completed", "failed", "cancelled"})
On = Literal["success", "failure", "ended"]
STEP_ID = r"^[A-Za-z0-9][A-Za-z0-9_.-]*$(?!\n)"
STEP_ID_RULE = "Its name in this workflow: letters, digits and _ . -"
StepId = Annotated[
    str,
    Meta(
        min_length=1, max_length=64,
        extra_json_schema={"pattern": STEP_ID}, description=STEP_ID_RULE,
    ),
]  # fmt: skip
Positive = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
# Larger ones are not the same number everywhere.
Whole = Annotated[int, Meta(ge=-(1 << 53), le=1 << 53)]


Pointer = Annotated[str, Meta(max_length=1_000, pattern=r"^(/|$(?!\n))")]


class WhenRequest(Request):
    """What a step must have returned. Only two numbers, or two texts, are less or greater than each
    other."""

    op: Comparison
    value: Annotated[str, Meta(max_length=1_000)] | Whole | float | bool | None
    pointer: Annotated[
        Pointer,
        Meta(
            description="Where in the output, such as /total (RFC 6901); left out: all of it. What "
            "is not there is null.",
        ),
    ] = ""


class AfterRequest(Request):
    """`on`: success, failure (also cancelled) or ended (in any way, also skipped). `at_least`: so
    many items of that step have completed; the others may go on. `when`: only if it returned such a
    thing."""

    RULES = Rules(
        not_both(
            "when",
            "at_least",
            "these items count before the step has an output: leave one of the two out",
        ),
    )

    step: StepId
    on: On = "success"
    at_least: Positive | None = None
    when: WhenRequest | None = None


class WaitForRequest(Request):
    """One of `event`, `seconds` and `until`."""

    RULES = Rules(
        exactly_one(
            "event", "seconds", "until", told="give one of `event`, `seconds` and `until`", at=""
        ),
        needs("timeout_seconds", "event"),
        needs("consume", "event"),
    )

    event: Annotated[
        Label | None, Meta(description="The step returns the payload of POST /v1/events/NAME.")
    ] = None
    timeout_seconds: Annotated[
        Seconds | None, Meta(description="The step fails if the event has not come by then.")
    ] = None
    consume: Annotated[
        bool,
        Meta(description="The event is used up: who waits for that name later needs another one."),
    ] = False
    seconds: Annotated[Seconds | None, Meta(description="It completes so much later.")] = None
    until: Annotated[Instant | None, Meta(description="It completes at this moment.")] = None


OwnPriority = Annotated[Priority | None, Meta(description="Left out: that of the workflow.")]


class UndoRequest(CallbackRequest, forbid_unknown_fields=True, gc=False, kw_only=True):
    """A job of the workflow, as a step is. Its payload is an object, to which the field `job` is
    added: how the step ended, or its item."""

    priority: OwnPriority = None  # type: ignore[assignment]


def _waits_as_a_job(step: Any) -> Broken | None:
    if step.wait_for is None or (step.priority is None and not step.keys):
        return None
    return "", "a step with `wait_for` runs nothing: it has no priority and no keys"


NO_JOB = {
    "anyOf": [unless({"wait_for": NULL}), unless({"priority": NULL, "keys": {"maxProperties": 0}})]
}


class StepRequest(CallbackRequest, forbid_unknown_fields=True, gc=False, kw_only=True):
    """A job that is submitted when its turn comes. In its payload, `{"$output": "a"}` stands for
    what step `a` returned, `{"$outcome": "a"}` for how it ended, and `{"$item": true}` for the item
    with `each`. Left out, the payload is the item, what the steps in `after` returned, or, after a
    failure or any end, `{"job": ...}` with how they ended."""

    RULES = Rules(
        Rule(_waits_as_a_job, lambda kind: NO_JOB),
        alone(
            "wait_for", "id", "after", "join", "queue", "priority", "keys",
            told="a step with `wait_for` runs nothing: leave this out", usual=BUILT_IN_OPTIONS,
        ),
        alone(
            "workflow", "id", "after", "join", "payload", "priority", "keys",
            told="give this to the steps inside of `workflow`", usual=BUILT_IN_OPTIONS,
        ),
        work("workflow", "wait_for"),
        needs("max_parallel", "each"),
        within("wait_for"),
    )  # fmt: skip

    id: StepId
    after: tuple[StepId | AfterRequest, ...] = ()
    join: Annotated[
        Literal["all", "any"] | Positive,
        Meta(description="How many of `after` are enough; the list of `each` is always needed."),
    ] = "all"
    each: Annotated[
        Raw | UnsetType,
        Meta(
            description="A list, or the id of a step that returns one: a job for each item.",
            extra_json_schema={"type": ["array", "string"]},
        ),
    ] = UNSET
    max_parallel: Annotated[
        Positive | None, Meta(description="So many items run at a time; at most 10,000.")
    ] = None
    undo: Annotated[
        UndoRequest | None,
        Meta(description="Runs if the step has completed and the workflow fails."),
    ] = None
    priority: OwnPriority = None  # type: ignore[assignment]
    workflow: (
        Annotated[
            list[StepRequest],
            Meta(
                min_length=1,
                max_length=STEPS_MAX,
                description="In place of a job: steps of its own. Those that wait for nobody get "
                "`payload`, and what the last of them return is what this step returns. They are "
                "known as `load.a`.",
            ),
        ]
        | None
    ) = None
    wait_for: Annotated[
        WaitForRequest | None, Meta(description="In place of a job: an event or a time.")
    ] = None


class WorkflowRequest(Request):
    """`key`: a second workflow with it is not made; the answer is the first. It stays taken for
    `key_ttl_seconds` after the end of that one."""

    RULES = Rules(needs("key_ttl_seconds", "key", "this needs a key"))

    name: PrintableLabel
    steps: Annotated[list[StepRequest], Meta(min_length=1, max_length=STEPS_MAX)]
    key: Annotated[str, Meta(min_length=1, max_length=KEY_CHARACTERS_MAX)] | None = None
    key_ttl_seconds: Annotated[Seconds | None, Meta(description="Left out: a day.")] = None
    priority: Annotated[
        Priority | UnsetType,
        Meta(description="Of steps and undos that have none. Left out: as their tasks declare."),
    ] = UNSET
    keys: Annotated[Keys | None, Meta(description="Every step and undo has these, too.")] = None
    timeout_seconds: Annotated[
        Seconds | None,
        Meta(description="What still runs or waits then has failed. Each retry has it anew."),
    ] = None
    traceparent: Traceparent | None = None


class WorkflowRetryRequest(Request):
    """`failed_only` false: every step runs again."""

    failed_only: bool = True


# -- answers -------------------------------------------------------------------------------------


class Condition(Answer):
    """What a step must have returned, at a place in its output such as /total."""

    COMPONENT: ClassVar[str] = "WhenAnswer"

    op: str
    value: str | int | float | bool | None
    pointer: str = ""

    def __str__(self) -> str:
        return f"{self.pointer} {self.op} {json.encode(self.value).decode()}".lstrip()


class EdgeView(Answer):
    """A step that another waits for."""

    COMPONENT: ClassVar[str] = "AfterAnswer"

    step: str
    on: Annotated[str, choice(*get_args(On))] = "success"
    at_least: int | None = None
    when: Condition | None = None


class ItemCounts(Answer):
    """Items. `running` ones have a job, which may still wait for a worker."""

    COMPONENT: ClassVar[str] = "CountsAnswer"

    total: int = 0
    completed: int = 0
    failed: int = 0
    running: int = 0
    waiting: int = 0


class ItemError(Answer):
    """One of the first items that failed."""

    job_id: str
    error: str = ""


class UndoView(Answer):
    """The job that undoes a step."""

    status: str
    job_id: str = ""


class StepView(Answer):
    """`needed`: how many of `after` are enough. `reason` says why a step ended so, or of a running
    one what its job waits for. `counts` and the first ten `errors` are those of a
    step with `each`; its jobs have the tag `workflow:ID/STEP`."""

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
    """`steps`: how many are in each status. `undoing`: a step failed, and what completed before is
    undone."""

    steps: dict[str, int] = {}


class WorkflowView(_Workflow):
    """The steps stand in an order in which they may run."""

    steps: list[StepView] = []

    @property
    def finished(self) -> bool:
        """True once nothing runs any more, undos included."""
        return self.status in OVER

    @property
    def is_forgotten(self) -> bool:
        """Whether only its key is still known, and what it returned."""
        return self.finished and self.created_at is None

    def step(self, step_id: str) -> StepView:
        """KeyError for an unknown one."""
        for step in self.steps:
            if step.id == step_id:
                return step
        raise KeyError(step_id)
