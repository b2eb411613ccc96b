"""Signatures: task calls that can be stored, sent and combined into chains, groups and chords.

Every signature is a dict, so a task can receive one as an argument and restore it with
`signature(...)`. `canvas_to_steps.py` reduces a canvas to a list of steps, which
`canvas_submission.py` sends to the cluster and `eager_execution.py` runs eagerly.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, NoReturn, Self

from .task_contracts import framework_call
from .utils import uuid

if TYPE_CHECKING:
    from .app import Celery
    from .app.task import Task

MAP, STARMAP = "celery.map", "celery.starmap"
LINKS = ("link", "link_error")
FIXED = "fixed"  # This field marks a group that stays a group even if it has fewer than two tasks.
EMPTY_HEADER = "empty_header"  # Marks an empty group that the next `|` turns into a chord.
NO_STAMPS = (
    "Stamping is not supported. Pass headers={...} to give a task metadata. To cancel related "
    "tasks together, send them with tags=[...] and call app.scheduler.client.jobs.cancel_many()."
)


CONTRACT = "quorate_contract"  # the field of a stored signature that has its contract


class Signature(dict[str, Any]):
    """A task call with its arguments and options. `a | b` builds a chain."""

    kind: str | None = None
    contract: str | None = None  # of the release that has stored this call in a canvas

    def __init__(
        self,
        task: Any = None,
        args: Any = None,
        kwargs: Any = None,
        options: Any = None,
        type: Any = None,
        subtask_type: Any = None,
        immutable: bool = False,
        app: Celery | None = None,
        **more: Any,
    ) -> None:
        self._app = app
        if isinstance(task, Mapping):  # The dict form of another signature.
            super().__init__(task)
            return
        super().__init__(
            task=task if isinstance(task, str) else task.name,
            args=tuple(args or ()),
            kwargs=dict(kwargs or {}),
            options={**(options or {}), **more},
            subtask_type=self.kind,
            immutable=immutable,
        )

    # -- its parts ---------------------------------------------------------------------------------

    @property
    def app(self) -> Celery:
        if self._app is not None:
            return self._app
        from .app import current_application

        return current_application()

    task = property(lambda self: self["task"], lambda self, value: self.__setitem__("task", value))
    args = property(lambda self: self["args"], lambda self, value: self.__setitem__("args", value))
    kwargs = property(lambda self: self["kwargs"], lambda self, v: self.__setitem__("kwargs", v))
    options = property(lambda self: self["options"], lambda self, v: self.__setitem__("options", v))
    immutable = property(lambda self: self.get("immutable", False))

    @property
    def type(self) -> Task:
        """The task object. Raises NotRegistered if this process does not have the task."""
        task: Task = self.app.tasks[self.task]
        return task

    @property
    def name(self) -> str:
        return str(self.task)

    @property
    def id(self) -> Any:
        return self.options.get("task_id")

    # -- changing it -------------------------------------------------------------------------------

    def clone(self, args: Any = None, kwargs: Any = None, **options: Any) -> Self:
        """Returns a copy. `args` are put before the signature's own arguments."""
        copy: Self = type_of(self).restored(self, self._app)
        if not self.immutable:
            copy.args = (*(args or ()), *self.args)
            copy.kwargs.update(kwargs or {})
        copy.options.update(options)
        return copy

    partial = clone

    def replace(self, args: Any = None, kwargs: Any = None, options: Any = None) -> Self:
        """Returns a copy with other arguments or options."""
        copy = self.clone()
        overrides = {"args": args, "kwargs": kwargs, "options": options}
        copy.update({name: value for name, value in overrides.items() if value is not None})
        return copy

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any], app: Celery | None = None) -> Any:
        return type_of(fields).restored(fields, app)

    @classmethod
    def restored(cls, fields: Mapping[str, Any], app: Celery | None) -> Self:
        """Builds a signature that shares no list or dict of options with `fields`."""
        copy = cls.__new__(cls)
        dict.__init__(copy, {"args": (), "subtask_type": None, "immutable": False, **fields})
        copy._app = app
        copy.contract = copy.pop(CONTRACT, None) or getattr(fields, "contract", None)
        copy.kwargs, copy.options = dict(copy.get("kwargs", ())), dict(copy.get("options", ()))
        for name in copy.options.keys() & LINKS:
            copy.options[name] = listed(copy.options[name])
        return copy

    def set(self, immutable: bool | None = None, **options: Any) -> Self:
        """Sets execution options and returns this signature."""
        if immutable is not None:
            self.set_immutable(immutable)
        self.options.update(options)
        return self

    def set_immutable(self, immutable: bool) -> None:
        self["immutable"] = immutable

    def link(self, callback: Any) -> Any:
        """Adds a callback, which is called with the result of this task."""
        return self._add_link("link", callback)

    def link_error(self, errback: Any) -> Any:
        """Adds an errback, which is called if this task fails."""
        return self._add_link("link_error", errback)

    def _add_link(self, name: str, callback: Any) -> Any:
        links = self.options[name] = listed(self.options.get(name))
        if callback not in links:
            links.append(callback)
        return callback

    def on_error(self, errback: Any) -> Self:
        self.link_error(errback)
        return self

    def stamp(self, *args: Any, **headers: Any) -> NoReturn:
        raise NotImplementedError(NO_STAMPS)

    def __invert__(self) -> Any:
        return self.apply_async().get()

    def __or__(self, other: Any) -> Any:
        if not isinstance(other, Signature):
            return NotImplemented
        before, after = [*_chain_steps(self)], [*_chain_steps(other)]
        # As in Celery, the steps of an existing chain are copied, and other operands are shared.
        if isinstance(self, chain) or (isinstance(self, chord) and other.kind in (None, "chord")):
            before = [*map(_copy_step, before)]
        if isinstance(other, chain):
            after = [*map(_copy_step, after)]
        # As in Celery, `task | group([]) | body` is a chord. A longer chain skips an empty group.
        if isinstance(other, group) and not other.tasks:
            if not isinstance(self, chain):
                after = [other.clone()]
                after[0][EMPTY_HEADER] = True
            elif before and before[-1].get(EMPTY_HEADER):
                after = []
        elif before and after and before[-1].get(EMPTY_HEADER):
            is_body = not isinstance(after[0], group) or len(after[0]) == 1
            before[-1:] = [chord([], after.pop(0), app=self._app)] if is_body else []
        return chain.from_steps([*before, *after], self._app)

    def __ior__(self, other: Any) -> Any:
        return self | other

    # -- running it --------------------------------------------------------------------------------

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the task function in this process."""
        bound = self.clone(args, kwargs)
        return bound.type(*bound.args, **bound.kwargs)

    def delay(self, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Sends the signature. These options override its own."""
        from .canvas_submission import send

        set_options = {name: value for name, value in options.items() if value is not None}
        if self.kind is None and self.task in self.app.tasks:  # The task may override apply_async.
            call = self.clone(args, kwargs, **set_options)
            return call.type.apply_async(call.args, call.kwargs, **call.options)
        if self.app.conf.task_always_eager:
            return self.apply(args, kwargs, **set_options)
        return send(self.clone(args, kwargs, **set_options))

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Runs the signature eagerly in this process."""
        from .eager_execution import run_canvas

        throw = options.pop("throw", None)
        throws = self.app.conf.task_eager_propagates if throw is None else throw
        return run_canvas(self.clone(args, kwargs, **options), bool(throws))

    def freeze(self, _id: str | None = None, **more: Any) -> Any:
        """Assigns the task ids without sending anything, and returns the result object for those
        ids.
        """
        from .canvas_to_steps import plan_of, result_of

        self._assign_ids(_id)
        return result_of(plan_of(self), self.app)

    def _assign_ids(self, preferred_id: str | None) -> None:
        self.options["task_id"] = self.id or preferred_id or uuid()

    def __deepcopy__(self, memo: Any) -> Self:
        return self.clone()

    def __reduce__(self) -> Any:
        return signature, (dict(self),)

    def __repr__(self) -> str:
        arguments = [*map(repr, self.args), *(f"{name}={v!r}" for name, v in self.kwargs.items())]
        return f"{self.task}({', '.join(arguments)})"


def _short_repr(node: Any) -> str:
    return repr(node).replace(node.task, node.task.rpartition(".")[2], 1)


def _chain_steps(node: Signature) -> tuple[Any, ...]:
    """Returns the steps that `node` adds to a chain. A chain with options stays one step."""
    return tuple(node.tasks) if isinstance(node, chain) and not node.options else (node,)


def _copy_step(node: Signature) -> Signature:
    """Copies a step of a chain. As in Celery, the copy of a group shares the group's members."""
    copy = node.clone()
    if isinstance(node, group):
        copy.kwargs["tasks"] = [*node.tasks]
    return copy


def listed(links: Any) -> list[Any]:
    """Returns the value as a list. Options such as `link` take one signature or several."""
    if not links:
        return []
    return list(links) if isinstance(links, (list, tuple)) else [links]


class LazyHeader(list[Signature]):
    """A chord header given as a generator. Its first tasks can run while it is still producing."""

    def __init__(self, source: Iterator[Signature]) -> None:
        super().__init__()
        self._source = source

    def __iter__(self) -> Iterator[Signature]:
        position = 0
        while True:
            if position == super().__len__():
                if (member := next(self._source, None)) is None:
                    return
                self.append(member)
            yield super().__getitem__(position)
            position += 1

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, index: Any) -> Any:
        return [*self][index]

    def __repr__(self) -> str:
        return repr([*self])


def _members(tasks: tuple[Any, ...], app: Celery | None) -> list[Signature]:
    """Returns the arguments as a list of signatures, for `group(a, b)` and `group([a, b])`
    alike.
    """
    items = tasks[0] if len(tasks) == 1 and not isinstance(tasks[0], Mapping) else tasks
    return [signature(each, app=app) for each in items]


class _CompositeSignature(Signature):
    """A signature that is made of other signatures."""

    @classmethod
    def restored(cls, fields: Mapping[str, Any], app: Celery | None) -> Self:
        copy = super().restored(fields, app)
        parts = copy.kwargs
        if "header" in parts and "tasks" not in parts:  # A chord that Celery has serialised.
            header = parts.pop("header")
            parts["tasks"] = header["kwargs"]["tasks"] if isinstance(header, Mapping) else header
            parts.update(parts.pop("kwargs", {}))
        if isinstance(tasks := parts["tasks"], LazyHeader):
            parts["tasks"] = LazyHeader(each.clone() for each in tasks)
        else:
            parts["tasks"] = [maybe_signature(each, app, clone=True) for each in tasks]
        if "body" in parts and cls.kind == "chord":
            parts["body"] = maybe_signature(parts["body"], app, clone=True)
        return copy

    @property
    def app(self) -> Celery:
        """The application that was given, or else the application of the first task."""
        if self._app is None and not isinstance(self.tasks, LazyHeader) and self.tasks:
            return self.tasks[0].app
        return super().app

    @property
    def tasks(self) -> list[Signature]:
        tasks: list[Signature] = self.kwargs["tasks"]
        return tasks

    @tasks.setter
    def tasks(self, tasks: Iterable[Any]) -> None:
        self.kwargs["tasks"] = _members((tasks,), self._app)

    def _assign_member_ids(self, preferred_last_id: str | None = None) -> None:
        """Assigns task ids to the members.

        As in Celery, a chain writes the ids into its own signatures, and a group into copies. A
        chain that contains the same signature several times uses copies too, so that the ids
        differ.
        """
        object_ids = [*map(id, _frozen_in_place(self))]
        if not isinstance(self, chain) or len({*object_ids}) < len(object_ids):
            self.tasks = [each.clone() for each in self.tasks]
        for each in reversed(self.tasks):
            each._assign_ids(preferred_last_id)
            if not is_empty(each):
                preferred_last_id = None

    @property
    def given(self) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """The arguments of the canvas itself, which are passed to its first tasks."""
        parts = ("tasks", "body") if self.kind == "chord" else ("tasks",)
        kwargs = {name: v for name, v in self.kwargs.items() if name not in parts}
        return tuple(self.args), kwargs

    def __len__(self) -> int:
        return len(self.kwargs["tasks"])

    def __bool__(self) -> bool:
        return True


def _frozen_in_place(node: Signature) -> Iterator[Signature]:
    """Yields the signatures into which `node.freeze()` writes an id without copying them."""
    yield node
    if isinstance(node, chain):
        for step in node.tasks:
            yield from _frozen_in_place(step)
    elif isinstance(node, chord) and node.body is not None:
        yield from _frozen_in_place(node.body)


def is_empty(node: Signature) -> bool:
    return isinstance(node, (chain, group)) and all(map(is_empty, node.tasks))


class chain(_CompositeSignature):
    """Runs tasks one after the other. Each task gets the result of the previous one."""

    kind = "chain"

    def __init__(self, *tasks: Any, app: Celery | None = None, **options: Any) -> None:
        steps = _members(tasks, app)
        is_single = len(tasks) == 1 and isinstance(tasks[0], Mapping)
        if steps and app is None and not options and not is_single:
            # Celery joins these steps with `|`, which shares only the last one with the caller.
            copied = len(steps) if isinstance(steps[-1], chain) else -1
            steps[:copied] = map(_copy_step, steps[:copied])
        super().__init__("celery.chain", (), {"tasks": steps}, options, app=app)

    @classmethod
    def from_steps(cls, steps: Iterable[Signature], app: Celery | None = None) -> Self:
        """Builds a chain without copying any step."""
        new_chain = cls(app=app)
        new_chain.tasks = steps
        return new_chain

    def _assign_ids(self, preferred_id: str | None) -> None:
        """Assigns task ids. A chain has the id of its last task."""
        self._assign_member_ids(self.id or preferred_id)
        ids = [each.id for each in self.tasks if not is_empty(each)]
        super()._assign_ids(ids[-1] if ids else preferred_id)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    def __repr__(self) -> str:
        first, *rest = self.tasks or [signature("nothing")]
        return " | ".join([repr(first), *map(_short_repr, rest)])


class group(_CompositeSignature):
    """Runs tasks in parallel. A task after the group gets the list of their results."""

    kind = "group"

    def __init__(self, *tasks: Any, app: Celery | None = None, **options: Any) -> None:
        members = _members(tasks, app)
        if len(tasks) == 1 and isinstance(tasks[0], Signature) and not isinstance(tasks[0], group):
            members = [tasks[0].clone()]  # Celery copies a single signature, but not several.
        super().__init__("celery.group", (), {"tasks": members}, options, app=app)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self.apply_async(args, **options)

    def __or__(self, other: Any) -> Any:
        if not isinstance(other, Signature):
            return NotImplemented
        return self if is_empty(other) else chord(self, other, app=self._app)

    def _assign_ids(self, preferred_id: str | None) -> None:
        self._assign_member_ids()
        super()._assign_ids(preferred_id)

    def set_immutable(self, immutable: bool) -> None:
        for each in self.tasks:
            each.set_immutable(immutable)

    def link(self, callback: Any) -> Any:
        """Adds a callback. As in Celery, the callback follows the first task only and gets no
        result. Use a chord to wait for all tasks."""
        self.kwargs["tasks"][0] = first = self.tasks[0].clone()
        return first.link(signature(callback).clone().set(immutable=True))

    def link_error(self, errback: Any) -> Any:
        """Adds an errback, which is called once for each task that fails."""
        return tuple(each.link_error(errback) for each in self.tasks)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.tasks)

    def skew(self, start: float = 1.0, stop: float | None = None, step: float = 1.0) -> Self:
        """Gives the tasks countdowns that are `step` seconds apart."""
        for number, each in enumerate(self.tasks):
            seconds = start + number * step
            each.set(countdown=seconds if stop is None else min(seconds, stop))
        return self

    def __repr__(self) -> str:
        first, *rest = [*map(repr, self.tasks[:1]), *map(_short_repr, self.tasks[1:])] or [""]
        return f"group(({', '.join([first, *rest])}))" if rest else f"group([{first}])"


class chord(_CompositeSignature):
    """A group, and a task that gets the list of its results: `chord(header)(body)`."""

    kind = "chord"

    def __init__(
        self, header: Any, body: Any = None, app: Celery | None = None, **options: Any
    ) -> None:
        members: list[Signature]
        if isinstance(header, Generator):
            members = LazyHeader(signature(each, app=app).clone() for each in header)
        else:
            members = _header_members(header, app)
            if not isinstance(header, group):  # As in Celery, only a group shares its signatures.
                members = [each.clone() for each in members]
        parts = {"tasks": members, "body": maybe_signature(body, app)}
        super().__init__("celery.chord", (), parts, options, app=app)

    @property
    def body(self) -> Signature | None:
        body: Signature | None = self.kwargs["body"]
        return body

    @body.setter
    def body(self, body: Any) -> None:
        self.kwargs["body"] = maybe_signature(body, self._app)

    def _assign_ids(self, preferred_id: str | None) -> None:
        """Assigns task ids. A chord has the id of its body."""
        self._assign_member_ids()
        self.options.setdefault("header_id", uuid())
        if self.body is not None:
            self.body._assign_ids(self.id or preferred_id)
            self.options["task_id"] = self.body.id

    def set_immutable(self, immutable: bool) -> None:
        for each in self.tasks:
            each.set_immutable(immutable)

    def __call__(self, body: Any = None, **options: Any) -> Any:
        """Sends the chord and returns the result of its body."""
        bound = self.clone(**options)
        if body is not None:
            bound.body = body
        return bound.apply_async()

    def link(self, callback: Any) -> Any:
        return self._body().link(callback)

    def link_error(self, errback: Any) -> Any:
        if self.app.conf.get("task_allow_error_cb_on_chord_header"):
            for each in self.tasks:
                each.link_error(errback)
        return self._body().link_error(errback)

    def _body(self) -> Signature:
        if self.body is None:
            raise TypeError("This chord has no body yet. Write chord(header, body).")
        return self.body

    def __repr__(self) -> str:
        return f"%{self.body!r} of {self.tasks!r}"


def _header_members(header: Any, app: Celery | None) -> list[Signature]:
    if not isinstance(header, Mapping):
        return _members((header,), app)
    node = signature(header, app=app)
    if isinstance(node, chain) and all(map(_can_run_alone, node.tasks[1:])):
        return [*node.tasks]  # Celery runs the tasks of such a header in parallel.
    if isinstance(node, group) and not (node.options or any(node.given)):
        return [*node.tasks]
    return [node]


def _can_run_alone(node: Signature) -> bool:
    """Returns whether the task has all its arguments without the result of a previous task."""
    try:
        node.type.check_arguments(node.args, node.kwargs)
    except TypeError:
        return False
    except KeyError:  # The task is not registered here.
        return bool(node.immutable)
    return True


def xmap(task: Any, it: Iterable[Any], app: Celery | None = None, **options: Any) -> Signature:
    """Returns the signature of one job that calls the task for each item."""
    return _mapping(MAP, task, [*it], options, app)


def xstarmap(task: Any, it: Iterable[Any], app: Celery | None = None, **options: Any) -> Signature:
    """Returns the signature of one job that calls the task for each item, with the item as its
    argument list."""
    return _mapping(STARMAP, task, [*it], options, app)


def _mapping(
    name: str, task: Any, items: list[Any], options: dict[str, Any], app: Celery | None
) -> Signature:
    if isinstance(task, Signature) and items and task.task in task.app.tasks:
        args = items[0] if name == STARMAP else items[:1]
        if isinstance(args, list | tuple) and (
            contract := framework_call(task.type).contract_for(args, {})
        ):
            task = task.clone()
            task[CONTRACT] = contract
    return Signature(name, (), {"task": task, "it": items}, options, immutable=True, app=app)


class chunks(group):
    """A group of jobs that call the task for up to `n` items each."""

    def __init__(
        self, task: Any, it: Iterable[Any], n: int, *, app: Celery | None = None, **options: Any
    ) -> None:
        items = iter(it)
        parts = iter(lambda: list(islice(items, n)), [])
        members = [xstarmap(task, part, app=app) for part in parts]
        super().__init__(members, app=app, **options)
        self[FIXED] = True

    def group(self) -> Any:
        return group(self.tasks, app=self._app)


KINDS: dict[Any, type[Signature]] = {"chain": chain, "group": group, "chord": chord}


def type_of(fields: Mapping[str, Any]) -> Any:
    return KINDS.get(fields.get("subtask_type"), Signature)


def signature(
    task: Any, args: Any = None, kwargs: Any = None, *, app: Celery | None = None, **options: Any
) -> Any:
    """Returns a signature for a task, a task name, or the dict form of a signature."""
    if isinstance(task, Signature):
        return task
    if isinstance(task, Mapping):
        return type_of(task).restored(task, app)
    return Signature(task, args, kwargs, app=app, **options)


def maybe_signature(value: Any, app: Celery | None = None, clone: bool = False) -> Any:
    """Converts a value to a signature, but returns None for None."""
    if value is None:
        return None
    sig = signature(value, app=app)
    return sig.clone() if clone else sig


subtask = signature
_chain = chain
