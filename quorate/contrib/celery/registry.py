"""The task registry of an application, and `shared_task`, whose tasks join every application."""

from __future__ import annotations

import logging
import sys
import typing
from collections.abc import Callable, Mapping
from functools import wraps
from types import UnionType
from typing import TYPE_CHECKING, Any

from ...extend import signature_of
from .app.task import INSTEAD, UNUSED, Task, retrying
from .conf import ACKED, ACKS
from .exceptions import ImproperlyConfigured, NotRegistered

if TYPE_CHECKING:
    from .app import Celery

logger = logging.getLogger("quorate.celery")

Shared = list[tuple[Callable[..., Any], Mapping[str, Any]]]
SHARED: Shared = []
IGNORED = frozenset({"compression"})  # the cluster compresses what it stores


PYDANTIC_OPTIONS = frozenset(
    {"pydantic", "pydantic_strict", "pydantic_context", "pydantic_dump_kwargs"}
)


class TaskRegistry(dict[str, Any]):
    """The tasks of an application, by name."""

    def __init__(self) -> None:
        super().__init__()
        self._shared_count = 0  # The number of shared tasks that have been added.
        self._unannotated: list[Any] = []  # tasks to which the settings have not been applied

    def __missing__(self, name: str) -> Any:
        raise NotRegistered(name)

    def __setitem__(self, name: str, task: Any) -> None:
        super().__setitem__(name, task)
        self._unannotated.append(task)

    def register(self, task: Any) -> None:
        self[task.name] = task

    def change_default_base(self, base: type[Task]) -> None:
        """Gives a new base class to the tasks that name none, unless they are already in use.
        Celery creates a task at its first use, so a factory may assign `app.Task` late."""
        for task in self._unannotated:
            kind = type(task)
            if vars(kind).get("_has_default_base"):
                if task.autoretry_for:
                    vars(task).pop("run", None)
                task.__class__ = type(kind.__name__, (base,), dict(vars(kind)))
                task.__init__()
                if task.autoretry_for:
                    task.run = retrying(task, task.run)

    def complete(self, app: Celery, shared: Shared) -> None:
        """Adds the shared tasks that are new, and applies `task_annotations` to all new tasks."""
        while self._shared_count < len(shared):
            function, options = shared[self._shared_count]
            self._shared_count += 1
            make_task(app, function, options)
        if self._unannotated:
            unannotated, self._unannotated = self._unannotated, []
            for task in unannotated:
                for name, value in annotations_of(app, task):
                    setattr(task, name, value)


def annotations_of(app: Celery, task: Any) -> list[tuple[str, Any]]:
    """Returns a task's attributes from `task_annotations`. Later pairs override earlier ones."""
    configured = app.conf.task_annotations or ()
    attributes: list[tuple[str, Any]] = []
    for annotation in configured if isinstance(configured, (list, tuple)) else (configured,):
        if isinstance(annotation, Mapping):
            for key in ("*", task.name):
                attributes += (annotation.get(key) or {}).items()
        else:
            attributes += (annotation.annotate(task) or {}).items()
    return attributes


def make_task(app: Celery, function: Callable[..., Any], options: Mapping[str, Any]) -> Any:
    """Creates and registers a task. If its name is taken, returns the existing task."""
    task_options = dict(options)
    name = task_options.pop("name", None) or app.gen_task_name(
        function.__name__, function.__module__
    )
    if name in app._tasks:
        existing = app._tasks[name]
        if getattr(existing, "__wrapped__", function).__qualname__ != function.__qualname__:
            logger.warning(
                "two tasks are named %s, and only the first is used. Give one of them a name=", name
            )
        return existing
    _check(name, task_options)
    base = task_options.pop("base", None) or app.Task
    is_bound = task_options.pop("bind", False)
    pydantic_options = {
        option: task_options.pop(option) for option in PYDANTIC_OPTIONS & task_options.keys()
    }
    run = with_models(function, pydantic_options) if pydantic_options.get("pydantic") else function
    fields = {
        **{
            option: value
            for option, value in task_options.items()
            if option not in ("shared", "lazy")
        },
        "name": name,
        "_app": app,
        "_has_default_base": not options.get("base"),
        "run": run if is_bound else staticmethod(run),
        "__doc__": function.__doc__,
        "__module__": function.__module__,
        "__wrapped__": function,
        "abstract": False,
        "pydantic": bool(pydantic_options.get("pydantic")),
    }
    task = type(function.__name__, (base,), fields)()
    task.__name__ = function.__name__
    if task.autoretry_for:
        task.run = retrying(task, task.run)
    app._tasks[name] = task
    return task


def _check(name: str, options: Mapping[str, Any]) -> None:
    """Raises ImproperlyConfigured for unsupported options. Unknown options are allowed."""
    for option in (options.keys() & INSTEAD.keys()) - IGNORED:
        raise ImproperlyConfigured(f"task {name}: {option}= is not supported: {INSTEAD[option]}")
    if options.get("serializer", "json") != "json":
        raise ImproperlyConfigured(
            f"task {name}: serializer= is not supported for a single task. Remove it, and set "
            "task_serializer for the whole application if JSON is not enough"
        )
    for option in options.keys() & {name.removeprefix("task_") for name in ACKS}:
        if options[option] is False:
            raise ImproperlyConfigured(f"task {name} has {option}=False: {ACKED}")
    if unused := sorted(options.keys() & UNUSED):
        logger.info("task %s: these options are ignored: %s", name, ", ".join(unused))


class SharedTask:
    """A proxy for the task of this name in the current application."""

    def __init__(self, function: Callable[..., Any], options: Mapping[str, Any]) -> None:
        self.__dict__.update(
            _function=function, _options=options, __wrapped__=function,
            __doc__=function.__doc__, __module__=function.__module__, __name__=function.__name__,
        )  # fmt: skip

    def _task(self) -> Any:
        from .app import current_application

        app = current_application()
        function = self._function
        name = self._options.get("name") or app.gen_task_name(
            function.__name__, function.__module__
        )
        return app.tasks[name]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__header__":
            raise AttributeError(name)
        return getattr(self._task(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Sets the attribute on the real task, so that the task also calls a test's mock."""
        setattr(self._task(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._task(), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._task()(*args, **kwargs)

    def __repr__(self) -> str:
        return repr(self._task())

    def __eq__(self, other: object) -> bool:
        return other is self or other == self._task()

    def __hash__(self) -> int:
        return hash(self._task())


def shared_task(*args: Any, **options: Any) -> Any:
    """Declares a task without importing the application. Takes the options of `app.task`."""

    def make(function: Callable[..., Any]) -> SharedTask:
        SHARED.append((function, options))
        return SharedTask(function, options)

    return make(args[0]) if len(args) == 1 and callable(args[0]) else make


__all__ = ["SHARED", "SharedTask", "Task", "TaskRegistry", "make_task", "shared_task"]


def with_models(function: Callable[..., Any], options: Mapping[str, Any]) -> Callable[..., Any]:
    """Implements `@app.task(pydantic=True)`. Arguments that are annotated with a model are
    validated into that model, and a returned model is converted to a dict."""
    signature = signature_of(function)
    validate_options = {
        "strict": options.get("pydantic_strict"),
        "context": options.get("pydantic_context"),
    }
    dump_options = {"mode": "json", **(options.get("pydantic_dump_kwargs") or {})}

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        hints = typing.get_type_hints(function)
        for name, value in bound.arguments.items():
            model = model_in(hints.get(name))
            if model is not None and value is not None and not isinstance(value, model):
                bound.arguments[name] = model.model_validate(value, **validate_options)
        result = function(*bound.args, **bound.kwargs)
        return result.model_dump(**dump_options) if _is_model(type(result)) else result

    vars(call)["pydantic_options"] = validate_options
    return call


def model_in(hint: Any) -> Any:
    """Returns the pydantic model in a parameter's annotation, or None."""
    is_union = typing.get_origin(hint) in (typing.Union, UnionType)
    return next(filter(_is_model, typing.get_args(hint) if is_union else [hint]), None)


def _is_model(annotation: Any) -> bool:
    base = getattr(sys.modules.get("pydantic"), "BaseModel", ())
    return isinstance(annotation, type) and issubclass(annotation, base)
