"""Tasks that an application declares to begin by events: `@app.on("payment:*")`.

Workers bring the rules to the cluster when they start. One whose code is gone stays until somebody
deletes it, as a worker of the release before may still run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, TypedDict

import msgspec

from ..clients import payloads
from ..clients.durations import Duration
from ..clients.requests import option_fields
from ..errors import PayloadInvalid, TaskDefinitionError
from ..wire.event_rules import RuleRequest
from .context import Context
from .keyed import is_computed

if TYPE_CHECKING:
    from .app import Scheduler
    from .tasks import Task


class ReactionOptions(TypedDict, total=False):
    """`when={"currency": "EUR"}`: only if the event says so. `key="customer"`: the field that says
    whose it is; jobs of one key begin in their order, or as `on_conflict` says."""

    when: Mapping[str, Any]
    key: str
    on_conflict: Literal["reject", "return", "replace", "after", "in_order", "in_strict_order"]
    delay: Duration
    delay_max: Duration


class Reaction(msgspec.Struct, frozen=True):
    """What follows its jobs may be defined further down, so the rule is made when workers start."""

    name: str
    event: str
    task: Task[Any]
    options: ReactionOptions

    def rule(self) -> RuleRequest:
        """Raises TaskDefinitionError."""
        about = f"@app.on({self.event!r}) of task {self.task.name}"
        if is_computed(self.task.options):
            raise TaskDefinitionError(f"{about}: its keys and costs have to be fixed")
        when = [
            {"op": "==", "value": value, "pointer": _pointer(name)}
            for name, value in self.options.get("when", {}).items()
        ]
        own = {name: value for name, value in self.options.items() if name not in ("when", "key")}
        job = {**option_fields({**self.task.options, **own}), "name": self.task.name}
        if "key" in self.options:
            job["key"] = _pointer(self.options["key"])
        try:
            # Through JSON, because `convert` cannot make the raw payload of a follow-up job.
            said = payloads.encode({"event": self.event, "job": job, "when": when})
            return msgspec.json.decode(said, type=RuleRequest)
        except (msgspec.ValidationError, PayloadInvalid) as error:
            raise TaskDefinitionError(f"{about}: {error}") from None


def begun_by(app: Scheduler, given: Any) -> Task[Any]:
    """The task that an event begins. A workflow gets one, which submits it once, whoever repeats
    that. Raises TaskDefinitionError for anything else."""
    if given in app.tasks.values():
        task: Task[Any] = given
        return task
    from .flows import Flow

    if not isinstance(given, Flow):
        raise TaskDefinitionError("put @app.on above @app.task, or call it with a workflow")

    async def begin(event: str, body: Any, ctx: Context) -> str:
        run = await given.submit(payload={"event": event, "body": body}, key=f"job {ctx.job_id}")
        return run.id

    made: Task[Any] = app.task(name=f"begin {given.name}")(begin)
    return made


def _pointer(name: str) -> str:
    """To a field, or as RFC 6901 has it."""
    return name if name.startswith("/") else f"/{name}"
