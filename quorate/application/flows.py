"""A workflow as typed functions: the graph follows from the code.

    flow = app.workflow("order")

    @flow.task()
    async def charge(order: int) -> str: ...

    @charge.undo
    async def refund(job: EndedJob) -> None: ...

    @flow.task(after=charge)
    async def ship(receipt: str) -> None: ...

    run = await flow.submit(7)

Holds no state of a run; that is the cluster's.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from ..clients.durations import Duration, to_seconds
from ..clients.requests import job_request
from ..clients.resources.workflows import Run
from ..clients.sync import SyncRun
from ..clients.views import EndedJob
from ..errors import TaskDefinitionError
from .annotations import header_of
from .binding import is_ended_job
from .definitions import check_task
from .edges import Edge, Output
from .keyed import require_fixed
from .only_jobs import require_no_outbox
from .undoing import Undoable

if TYPE_CHECKING:
    from ..clients.client import Client
    from .app import Scheduler
    from .tasks import Task


class FlowNode:
    """What others may wait for in a workflow."""

    def __init__(self, flow: Flow, step_id: str, fields: dict[str, Any]) -> None:
        self.id = step_id
        self.fields = fields
        self._flow = flow

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._flow.name}>"

    @property
    def failed(self) -> Edge:
        """For `after`: goes on if this step failed or was cancelled."""
        return Edge(self.id, "failure")

    @property
    def ended(self) -> Edge:
        """For `after`: goes on whatever became of this step."""
        return Edge(self.id, "ended")

    @property
    def output(self) -> Output:
        """For `after`, compared with something: goes on if that is so of what this step returned,
        as in `check.output["total"] > 100`."""
        return Output(self.id)

    def at_least(self, count: int) -> Edge:
        """For `after`: goes on once so many items have completed."""
        return Edge(self.id, "success", count)


class Pause(FlowNode):
    """Waits for an event or a time, and runs nothing."""


class Whole(FlowNode):
    """A workflow inside of another one."""

    def __init__(self, flow: Flow, step_id: str, fields: dict[str, Any], inner: Flow) -> None:
        super().__init__(flow, step_id, fields)
        self.inner = inner


class Step(FlowNode, Undoable):
    """A task in its place of a workflow. Calling it runs the function here and now."""

    def __init__(
        self, flow: Flow, step_id: str, task: Task[Any], fields: dict[str, Any], payload: Any
    ) -> None:
        super().__init__(flow, step_id, fields)
        self.task = task
        self.payload = payload
        self.undo_task = task.undo_task
        self.__doc__ = task.__doc__

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.task(*args, **kwargs)

    @property
    def _title(self) -> str:
        return f"step {self.id}"

    def _declare(self, function: Callable[..., Any], options: Mapping[str, Any]) -> Task[Any]:
        return self._flow.declare(function, options)


Place = FlowNode  # as programs may have it in annotations
After = FlowNode | Edge | Iterable[FlowNode | Edge]
Join = Literal["all", "any", "ended"] | int


class First(msgspec.Struct):
    """What a run begins with: for each of its first steps the first argument, as in a call."""

    value: Any

    def of(self, task: Task[Any]) -> Any:
        return task.signature().split((self.value,), {}, task.name)[0]


class Flow:
    """A graph of tasks. Its tasks belong to the application, so its workers run them."""

    def __init__(self, app: Scheduler, name: str) -> None:
        self.name = name
        self.steps: dict[str, FlowNode] = {}
        self._app = app

    def declare(self, function: Callable[..., Any], options: Mapping[str, Any]) -> Task[Any]:
        """A task of the application, with a name from this workflow and the function."""
        named = {"name": f"{self.name}.{function.__name__}", **options}
        task: Task[Any] = self._app.task(**named)(function)
        return task

    def task(
        self,
        *,
        after: After = (),
        join: Join = "all",
        each: Step | Iterable[Any] | None = None,
        max_parallel: int | None = None,
        **options: Any,
    ) -> Callable[[Callable[..., Any]], Step]:
        """Declares a step; further options are those of `app.task`.

        It starts when the steps in `after` have completed: all, any, or a number of them; with
        "ended", when they are over in any way. Parameters named after earlier steps get what these
        returned, or how they ended if they are an `EndedJob`; without `after` it waits for these.
        With `each` it runs for every item of a list, or of what a step returned."""

        own = {name: options.pop(name) for name in ("keys", "costs", "locks") if name in options}

        def make(function: Callable[..., Any]) -> Step:
            task = self.declare(function, options)
            return self.add(
                task, function.__name__, after=after, join=join, each=each,
                max_parallel=max_parallel, **own,
            )  # fmt: skip

        return make

    def add(
        self,
        task: Task[Any],
        step_id: str | None = None,
        *,
        after: After = (),
        join: Join = "all",
        each: Step | Iterable[Any] | None = None,
        max_parallel: int | None = None,
        payload: Any = UNSET,
        keys: Mapping[str, str] | None = None,
        costs: Mapping[str, int] | None = None,
        locks: Iterable[str] = (),
    ) -> Step:
        """A step that runs a task which exists, perhaps with a payload of its own."""
        step_id = step_id or task.name
        locks = list(locks)
        check_task(step_id, {"keys": keys or {}, "costs": costs or {}, "locks": locks})
        joined = self._joined(step_id, after, join)
        if not joined["after"] and each is None and payload is UNSET:
            joined["after"] = self._asked_for(task)
        fields: dict[str, Any] = {
            **joined,
            "each": each.id if isinstance(each, Step) else None if each is None else list(each),
            "max_parallel": max_parallel,
            "keys": keys,
            "costs": costs,
            "locks": locks,
        }
        step = self.steps[step_id] = Step(self, step_id, task, fields, payload)
        return step

    def include(
        self, inner: Flow, step_id: str | None = None, *, after: After = (), join: Join = "all"
    ) -> Whole:
        """A step that is another workflow: its first steps get what those in `after` returned, and
        it returns what its last ones do."""
        step_id = step_id or inner.name
        if inner is self:
            raise TaskDefinitionError(f"{self.name} cannot be a step of itself")
        whole = Whole(self, step_id, self._joined(step_id, after, join), inner)
        self.steps[step_id] = whole
        return whole

    def wait(
        self,
        step_id: str,
        duration: Duration | None = None,
        *,
        until: datetime | None = None,
        event: str | Callable[[Any], str] | None = None,
        timeout: Duration | None = None,
        consume: bool = False,
        after: After = (),
        join: Join = "all",
    ) -> Pause:
        """A step that takes no slot: it completes after `duration`, `until` a moment, or when
        somebody sends the `event`, whose payload it returns. `event` may be a function of what the
        run was submitted with; without one within `timeout` the step fails. With `consume` it uses
        the event up, and whoever waits for that name later needs another one."""
        wait = {
            "event": event,
            "timeout_seconds": None if timeout is None else to_seconds(timeout),
            "seconds": None if duration is None else to_seconds(duration),
            "until": until,
            "consume": consume or None,
        }
        wait_for = {name: value for name, value in wait.items() if value is not None}
        if len(wait_for.keys() - {"timeout_seconds", "consume"}) != 1:
            raise TaskDefinitionError(f"{step_id} waits for one thing: a time, until or event")
        pause = Pause(self, step_id, {**self._joined(step_id, after, join), "wait_for": wait_for})
        self.steps[step_id] = pause
        return pause

    def _joined(self, step_id: str, after: After, join: Join) -> dict[str, Any]:
        if step_id in self.steps:
            raise TaskDefinitionError(f"two steps of {self.name} are named {step_id!r}")
        several = [after] if isinstance(after, (FlowNode, Edge)) else list(after)
        edges = [Edge(each.id) if isinstance(each, FlowNode) else each for each in several]
        if join == "ended":
            edges = [replace(edge, on="ended") for edge in edges]
        unknown = [edge.step for edge in edges if edge.step not in self.steps]
        if unknown:
            raise TaskDefinitionError(f"{step_id} waits for {unknown[0]}, a step of another flow")
        return {"after": edges, "join": "all" if join == "ended" else join}

    def _asked_for(self, task: Task[Any]) -> list[Edge]:
        """Earlier steps that parameters are named after: who says no more waits for these."""
        parameters = header_of(task.function).parameters
        return [
            Edge(name, "ended" if _is_outcome(parameter.annotation) else "success")
            for name, parameter in parameters.items()
            if name in self.steps
        ]

    def definition(self, payload: Any = UNSET) -> list[dict[str, Any]]:
        """The steps as the API takes them; those that wait for nobody get `payload`."""
        return self._definition(payload, payload)

    def _definition(self, payload: Any, begun_with: Any) -> list[dict[str, Any]]:
        """`begun_with`: what the whole run got, also where these steps are inside of another."""
        return [self._wire(step, payload, begun_with) for step in self.steps.values()]

    def _wire(self, step: FlowNode, payload: Any, begun_with: Any) -> dict[str, Any]:
        if isinstance(step, Whole):
            given = UNSET if step.fields["after"] else payload
            inner = step.inner._definition(given, begun_with)
            return {**step.fields, "id": step.id, "workflow": inner}
        if not isinstance(step, Step):
            wait_for = dict(step.fields["wait_for"])
            if callable(wait_for.get("event")):
                wait_for["event"] = wait_for["event"](begun_with)
            return {**step.fields, "id": step.id, "wait_for": wait_for}
        options = require_fixed(step.task.options, step.task.name)
        request = job_request(step.task.name, UNSET, options).to_step()
        fields = {name: value for name, value in step.fields.items() if value not in (None, [])}
        wire = {**request, **fields, "id": step.id}
        told = step.payload if step.payload is not UNSET else self._payload_for(step, payload)
        if told is not UNSET:
            waits = step.fields["after"] or step.fields["each"] is not None
            wire["payload"] = told if waits else step.task.signature().given(told)
        if (undo := step.undo_request()) is not None:
            wire["undo"] = undo
        return wire

    def _payload_for(self, step: Step, payload: Any) -> Any:
        """What its parameters say that it wants; UNSET leaves it to the server."""
        signature = step.task.signature()
        if not (names := signature.names):
            return None
        if step.fields["each"] is not None:
            return signature.handed({"$item": True})
        if not step.fields["after"]:
            return payload.of(step.task) if isinstance(payload, First) else payload
        hints = typing.get_type_hints(step.task.function)
        told = {
            name: {"$outcome" if is_ended_job(hints.get(name)) else "$output": name}
            for name in names
            if name in self.steps
        }
        if told:
            is_alone = len(names) == 1 and not is_ended_job(hints.get(names[0]))
            return told[names[0]] if is_alone else told
        first, *others = step.fields["after"]
        if others or first.on != "success":
            return {} if signature.asks_for_nothing else UNSET
        return signature.handed({"$output": first.step})

    async def submit(
        self,
        value: Any = UNSET,
        /,
        *,
        payload: Any = UNSET,
        key: str | None = None,
        key_ttl: Duration | None = None,
        priority: int | str | None = None,
        keys: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        client: Client | None = None,
        outbox: None = None,
    ) -> Run:
        """Begins a run; steps that wait for nobody get the value as `task.submit(value)` takes it,
        or all arguments in one piece as `payload`. Of one `key` there is one run, until `key_ttl`
        (a day) after its end. Steps and undos without a `priority` or `keys` of their own have
        these. What has not ended within `timeout` fails.

        Raises PayloadInvalid, and begins nothing, if one of them cannot take it."""
        require_no_outbox(outbox)
        if value is not UNSET and payload is not UNSET:
            raise TypeError(
                f"workflow {self.name} begins with one value or with payload=, not both"
            )
        begins = payload if value is UNSET else First(value)
        self._check_first(begins)
        workflows = (client or self._app.client).workflows
        steps = self._definition(begins, payload if value is UNSET else value)
        view = await workflows.submit(
            self.name,
            steps,
            key=key,
            key_ttl=key_ttl,
            priority=priority,
            keys=keys,
            timeout=timeout,
        )
        return Run(workflows, view.id, view)

    def _check_first(self, payload: Any) -> None:
        for step in self.steps.values():
            if step.fields["after"]:
                continue
            if isinstance(step, Whole):
                step.inner._check_first(payload)
            elif isinstance(step, Step) and step.payload is UNSET and step.fields["each"] is None:
                step.task.request(self._payload_for(step, payload), {})

    def submit_sync(
        self,
        value: Any = UNSET,
        /,
        *,
        payload: Any = UNSET,
        key: str | None = None,
        key_ttl: Duration | None = None,
        priority: int | str | None = None,
        keys: Mapping[str, str] | None = None,
        timeout: Duration | None = None,
        outbox: None = None,
    ) -> SyncRun:
        """`submit` for code without an event loop."""
        require_no_outbox(outbox)
        client, thread = self._app.sync_parts()
        begun = self.submit(
            value,
            payload=payload,
            key=key,
            key_ttl=key_ttl,
            priority=priority,
            keys=keys,
            timeout=timeout,
            client=client,
        )
        return SyncRun(thread.call(begun), thread)


def _is_outcome(annotation: object) -> bool:
    """Whether a parameter asks how a step ended; its annotation may be text that nothing can
    resolve yet."""
    told = getattr(annotation, "__forward_arg__", annotation)
    return annotation is EndedJob or str(told).rpartition(".")[2] == "EndedJob"
