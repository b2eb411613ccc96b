"""Request and response types for tasks: the options that workers declare, and the pauses and limits
that operators set."""

from typing import Annotated, Any, ClassVar

from msgspec import UNSET, Meta, UnsetType

from .base import Answer, Request, Time
from .limits import (
    Adaptive,
    BreakerCount,
    CurrentConcurrency,
    DeclaredLimitView,
    ProbeSeconds,
    Unlimited,
    UnlimitedFields,
)
from .parsing.job_fields import (
    Label,
    Payload,
    QueueName,
    TaskOptions,
)
from .queues import TaskChange


class DeclareRequest(Request):
    """A worker's tasks and their options. A task with empty options removes earlier ones."""

    tasks: Annotated[dict[Label, TaskOptions], Meta(max_length=1_000)]
    queues: Annotated[
        list[QueueName],
        Meta(
            min_length=1,
            max_length=1_000,
            description="The queues that the worker serves. The options apply only in these.",
        ),
    ]
    release: Annotated[Label | None, Meta(description="Shown beside the options.")] = None
    replace: Annotated[
        bool, Meta(description="false: queues in which a task is already declared stay unchanged.")
    ] = True


class NotDeclared(Answer):
    """Options of one task that were not stored. `code` is that of a problem document."""

    COMPONENT: ClassVar[str] = "NotDeclaredAnswer"

    task: str
    code: str = ""
    detail: str = ""


class DeclareAnswer(Answer):
    """`changed` names the tasks whose options changed. `refused` says what was not stored."""

    changed: list[str] = []
    refused: list[NotDeclared] = []


class DeclaredOptions(Answer):
    """The options that a task has in some queues, and the release that declared them."""

    COMPONENT: ClassVar[str] = "DeclaredOptionsAnswer"

    queues: list[str] = []
    options: dict[str, Any] = {}
    release: str | None = None
    declared_at: Time | None = None


class SharedTaskLimits(Answer):
    """The pause and limits that the cluster's operator has set for all tenants together."""

    paused: bool = False
    concurrency: int | None = None
    rate: str | None = None


class TaskNameView(Answer):
    """The settings for all jobs of one task, across queues."""

    COMPONENT: ClassVar[str] = "TaskAnswer"

    name: str
    paused: bool = False
    paused_at: Time | None = None
    note: str | None = None
    concurrency: int | None = None
    rate: str | None = None
    burst: int | None = None
    breaker: int | None = None
    probe_seconds: float | None = None
    breaker_opened_at: Time | None = None
    default_queue: Annotated[
        str, Meta(description="The queue of a job that does not name one.")
    ] = "default"
    declared: Annotated[list[DeclaredOptions], Meta(description="Newest first.")] = []
    adaptive: bool = False
    current_concurrency: CurrentConcurrency = None
    unlimited: UnlimitedFields = []
    declared_limits: list[DeclaredLimitView] = []
    for_all_tenants: SharedTaskLimits | None = None
    task: Annotated[
        str, Meta(description="The name that the task's jobs have, which is without a tenant.")
    ] = ""


class NameChange(TaskChange, kw_only=True):
    """Changes a task's settings. Omitted fields stay the same, and null removes a limit."""

    breaker: BreakerCount | Unlimited | UnsetType | None = UNSET
    probe_seconds: ProbeSeconds | UnsetType | None = UNSET
    adaptive: Adaptive | UnsetType = UNSET


class PayloadCheckRequest(Request):
    """A payload to check. Without `queue`, the job would go to the task's default queue."""

    payload: Payload = UNSET
    queue: QueueName | None = None
