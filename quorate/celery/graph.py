"""Sends signatures: a task or a plain group as jobs, everything else as one workflow, whose steps
the cluster starts by itself.

What a step hands on is a reference to its output, so a list of references is what a group hands on,
and groups may stand in groups and chains at any depth.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from ..errors import Unavailable
from ..wire.parsing.limits import STEPS_MAX
from .canvas import Signature, chain, chord, group, signature
from .exceptions import unreachable
from .lookup import Place
from .request import Message
from .result import AsyncResult, GroupResult
from .submission import request_of, submit
from .utils import uuid

if TYPE_CHECKING:
    from .app import Celery

LINKS = ("link", "link_error")
Wire = dict[str, Any]


def send(node: Signature) -> Any:
    """Its result, or results."""
    app = node.app
    if isinstance(node, group) and not _has_links(node):
        members = [_whole(each, node) for each in node.tasks]
        if all(type(each) is Signature and not _has_links(each) for each in members):
            return GroupResult(node.id or uuid(), _send_all(app, members), app=app)
    if type(node) is Signature and not _has_links(node):
        return _send_all(app, [node])[0]
    return _Graph(app).send(node)


def _send_all(app: Celery, several: Iterable[Signature]) -> list[AsyncResult]:
    messages: list[Message] = []
    requests, outbox = [], None
    for each in several:
        messages.append(Message())
        requests.append(request_of(app, each, messages[-1]))
        outbox = each.options.get("outbox", outbox)
    return submit(app, requests, messages, outbox)


def _has_links(node: Signature) -> bool:
    return any(node.options.get(name) for name in LINKS)


def _whole(node: Signature, around: Signature) -> Signature:
    """A member with what the whole was called with."""
    args, kwargs = around.given  # type: ignore[attr-defined]
    return node.clone(args, kwargs, **{**_shared(around), **node.options})


class _End(msgspec.Struct):
    """Of a part: the steps to wait for, what they hand on, and its result."""

    ids: list[str]
    output: Any
    result: Any
    is_group: bool = False


class _Graph:
    """The steps of one workflow, as they are made."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._steps: list[Wire] = []
        self._results: list[tuple[AsyncResult, str, bool]] = []
        self._callbacks: set[str] = set()  # steps that are no part of what was asked for
        self._root = uuid()

    def send(self, node: Signature) -> Any:
        end = self._add(node, None)
        if len(self._steps) > STEPS_MAX:
            raise ValueError(
                f"{len(self._steps)} tasks that wait for each other are more than a workflow has "
                f"steps ({STEPS_MAX}): put several calls into one task with chunks()"
            )
        client, thread = self._app.scheduler.sync_parts()
        steps = self._steps or [{"id": "nothing", "wait_for": {"seconds": 0.001}}]
        try:
            view = thread.call(client.workflows.submit(node.kind or "task", steps))
        except Unavailable as error:
            raise unreachable(error) from error
        for result, step, is_body in self._results:
            result.place = Place(view.id, step, is_body)
        return end.result

    def _add(self, node: Signature, before: _End | None) -> _End:
        begin = len(self._steps)
        before = self._after_pause(node, before)
        match node:
            case chain():
                end = self._add_chain(node, before)
            case group():
                end = self._add_group(node, before)
            case chord():
                end = self._add_chord(node, before)
            case _:
                end = self._add_task(node, before)
        own = [
            step
            for step in self._steps[begin:]
            if "name" in step and step["id"] not in self._callbacks
        ]
        for callback in _several(node.options.get("link")):
            first = len(self._steps)
            self._add(signature(callback, app=self._app), end)
            self._callbacks |= {step["id"] for step in self._steps[first:]}
        for errback in _several(node.options.get("link_error")):
            for step in own:
                self._add_errback(signature(errback, app=self._app), step)
        return end

    def _after_pause(self, node: Signature, before: _End | None) -> _End | None:
        """`countdown` and `eta` as a step of their own: jobs of a workflow begin in their turn.
        Of a chord they are for its body."""
        if isinstance(node, chord):
            return before
        countdown, eta = node.options.get("countdown"), node.options.get("eta")
        if eta is not None and not countdown:
            countdown = self._app.seconds_until(eta)
        if not countdown or countdown <= 0:
            return before
        ids = [] if before is None else before.ids
        step_id = self._step({"wait_for": {"seconds": float(countdown)}}, ids)
        if before is None:
            return _End([step_id], msgspec.UNSET, None)
        return msgspec.structs.replace(before, ids=[step_id])

    def _step(self, fields: Wire, after: Iterable[Any]) -> str:
        step_id = str(len(self._steps) + 1)
        self._steps.append({**fields, "id": step_id, "after": list(after)})
        return step_id

    def _add_task(self, node: Signature, before: _End | None) -> _End:
        node = node.clone()
        task_id = node.options.setdefault("task_id", uuid())
        for name in ("countdown", "eta"):
            node.options.pop(name, None)
        message = Message(ignore_result=False)
        if before is not None and before.output is not msgspec.UNSET and not node.immutable:
            message.before = [before.output]
        step_id = self._step_of(node, message, [] if before is None else before.ids)
        parent = before.result if before is not None else None
        result = AsyncResult(task_id, app=self._app, parent=parent)
        if parent is not None and not before.is_group:  # type: ignore[union-attr]
            parent.children.append(result)
        self._results.append((result, step_id, before is not None and before.is_group))
        return _End([step_id], {"$output": step_id}, result)

    def _step_of(self, node: Signature, message: Message, after: Iterable[Any]) -> str:
        node.options.setdefault("root_id", self._root)
        if node.options.get("outbox") is not None:
            raise TypeError("outbox= takes single tasks: let one of them send the chain or chord")
        request = request_of(self._app, node, message, is_step=True)
        return self._step(request.to_step(), after)

    def _add_errback(self, errback: Signature, step: Wire) -> None:
        """Runs if this very step fails."""
        if type(errback) is not Signature:
            raise TypeError(f"link_error takes a task, not {errback!r}: let that one send the rest")
        failed = step["id"]
        message = Message(about={"$outcome": failed}, is_immutable=errback.immutable)
        errback = errback.clone()
        errback.options.setdefault("task_id", uuid())
        errback.options["parent_id"] = _task_id(step)
        after = [{"step": failed, "on": "failure"}]
        self._callbacks.add(self._step_of(errback, message, after))

    def _add_chain(self, node: chain, before: _End | None) -> _End:
        """What the chain was called with is for its first task, and its id is that of the last."""
        args, kwargs = node.given
        parts = node.tasks
        if parts:
            parts[0] = parts[0].clone(args, kwargs, **{**_shared(node), **parts[0].options})
            if node.id is not None:
                parts[-1] = parts[-1].clone(task_id=node.id)
        end = before
        for part in parts:
            end = self._add(part, end)
        return end or _End([], [], GroupResult(uuid(), app=self._app), is_group=True)

    def _add_group(self, node: group, before: _End | None) -> _End:
        ends = [self._add(_whole(each, node), before) for each in node.tasks]
        parent = before.result if before is not None else None
        result = GroupResult(node.id or uuid(), [end.result for end in ends], parent, self._app)
        ids = [step_id for end in ends for step_id in end.ids]
        if not ends and before is not None:
            ids = before.ids
        return _End(ids, [end.output for end in ends], result, is_group=True)

    def _add_chord(self, node: chord, before: _End | None) -> _End:
        args, kwargs = node.given
        end = self._add(group(node.tasks, app=self._app).clone(args, kwargs), before)
        if node.body is None:
            return end
        own = {name: value for name, value in node.options.items() if name not in LINKS}
        return self._add(node.body.clone(**{**own, **node.body.options}), end)


def _shared(node: Signature) -> Wire:
    """Its options for the tasks in it."""
    own = (*LINKS, "task_id", "countdown", "eta")
    return {name: value for name, value in node.options.items() if name not in own}


def _several(links: Any) -> Iterator[Any]:
    """One callback, or a list of them."""
    if links:
        yield from links if isinstance(links, (list, tuple)) else [links]


def _task_id(step: Wire) -> str | None:
    found: str | None = msgspec.json.decode(bytes(step["payload"])).get("id")
    return found
