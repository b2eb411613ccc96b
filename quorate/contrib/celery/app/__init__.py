"""The `Celery` application, whose tasks run as jobs in a Quorate cluster.

The application holds the tasks and settings. Its `scheduler` is the native Quorate application, to
which `worker_setup.py` adds the tasks when a worker starts.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, tzinfo
from functools import cached_property
from typing import Any
from zoneinfo import ZoneInfo

from .... import extend
from ....application.app import Scheduler
from .. import internal_canvas_jobs
from ..broker_connection_shim import Connection
from ..canvas import CONTRACT, MAP, STARMAP, Signature, signature
from ..conf import Settings
from ..control import Control
from ..exceptions import ImproperlyConfigured
from ..registry import SHARED, TaskRegistry, make_task
from ..request import Message, current
from ..result import AsyncResult, GroupResult
from ..send_task_override import ASKED_FOR
from ..signals import Signal
from ..task_contracts import call_by_name
from ..utils import uuid
from .task import Task as BaseTask
from .task import retrying

# Unsupported attributes of Celery's application, with the advice for the error message.
INSTEAD = {
    **dict.fromkeys(
        (*("producer_or_acquire", "pool", "amqp"),),
        "there is no broker: use app.scheduler.client, or `quorate queues list`",
    ),
    **dict.fromkeys(("backend", "events"), "use AsyncResult, or quorate.Client"),
    "bugreport": "use `quorate --version` and app.conf",
    "Worker": "write quorate.Worker(app)",
    "steps": "use app.scheduler.hooks",
}


class Celery:
    """A Celery application: its tasks and settings. QUORATE_NODES names its cluster.

    `quorate_application` is the name under which it is deployed, as in `Scheduler(name=...)`.
    """

    task_cls: Any = BaseTask

    def __init__(
        self,
        main: str | None = None,
        *,
        broker: str | None = None,
        backend: str | None = None,
        include: Iterable[str] | None = None,
        config_source: Any = None,
        namespace: str | None = None,
        task_cls: Any = None,
        set_as_current: bool = True,
        changes: Mapping[str, Any] | None = None,
        quorate_application: str | None = None,
        **settings: Any,
    ) -> None:
        self.main = main
        self.quorate_application = quorate_application
        self.on_after_configure = Signal("app.on_after_configure")
        self.on_after_finalize = Signal("app.on_after_finalize")
        arguments = {"broker_url": broker, "result_backend": backend, "include": include}
        overrides = {name: value for name, value in arguments.items() if value is not None}
        self.conf = Settings(
            {**overrides, **(changes or {}), **settings},
            self._on_configured,
            self._before_configure,
        )
        if config_source is not None:
            self.config_from_object(config_source, namespace=namespace)
        self._tasks = TaskRegistry()
        self._pending_discoveries: list[tuple[Any, str | None]] = []
        self._is_finalized = False
        self.task_cls = task_cls or self.task_cls
        if set_as_current:
            self.set_current()
        make_task(self, _map, {"name": MAP, "base": BaseTask})
        make_task(self, _starmap, {"name": STARMAP, "base": BaseTask})
        internal_canvas_jobs.register(self, BaseTask)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.main or '__main__'}>"

    def __getattr__(self, name: str) -> Any:
        if name in INSTEAD:
            raise AttributeError(f"Celery's app.{name} has no counterpart: {INSTEAD[name]}")
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "Task" and "_tasks" in vars(self):
            self._tasks.change_default_base(value)

    @cached_property
    def Task(self) -> Any:
        """The base class of this application's tasks. It is imported on first use, because its
        module often imports the application."""
        return _import_if_path(self.task_cls)

    def set_current(self) -> None:
        """Makes this the application that `shared_task` and `current_app` refer to."""
        _Current.app = self

    set_default = set_current

    @cached_property
    def scheduler(self) -> Scheduler:
        """The native Quorate application, which has the client, the hooks and native tasks."""
        from ..worker_setup import CeleryScheduler

        return CeleryScheduler(self)

    def __quorate_scheduler__(self, module: str) -> Scheduler:
        from ..worker_setup import equip

        return equip(self, module)

    # -- settings ----------------------------------------------------------------------------------

    def config_from_object(
        self, obj: Any, silent: bool = False, force: bool = False, namespace: str | None = None
    ) -> None:
        """Reads the settings from a module, class or dict, or from its import path.

        Example: `config_from_object("django.conf:settings", namespace="CELERY")`.
        """
        self.conf.read_from(obj, namespace or "")
        if force:
            len(self.conf)

    def config_from_envvar(self, variable_name: str, silent: bool = False, **more: Any) -> None:
        import os

        if module := os.environ.get(variable_name):
            self.config_from_object(module)
        elif not silent:
            raise ImproperlyConfigured(
                f"the environment variable {variable_name} is not set. Set it to the name of the "
                "module with your Celery settings"
            )

    def _before_configure(self) -> None:
        if callable(on_configure := getattr(self, "on_configure", None)):  # A subclass defines it.
            on_configure()

    def _on_configured(self) -> None:
        self.on_after_configure.send(self, source=self.conf)

    @property
    def timezone(self) -> tzinfo:
        """The time zone of `crontab` and of `now()`."""
        name = self.zone_name
        return datetime.now().astimezone().tzinfo or UTC if name is None else ZoneInfo(name)

    @property
    def zone_name(self) -> str | None:
        """The name of the time zone, or None if the machine's local time zone applies."""
        zone = self.conf.timezone
        return str(zone) if zone else "UTC" if self.conf.enable_utc else None

    def now(self) -> datetime:
        return datetime.now(self.timezone)

    def aware(self, moment: datetime | str) -> datetime:
        """Returns the time with a time zone. A naive `eta` or `expires` is UTC, as in Celery,
        whatever `timezone` says."""
        if isinstance(moment, str):
            moment = datetime.fromisoformat(moment)
        return moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)

    def seconds_until(self, moment: datetime | str) -> float:
        return (self.aware(moment) - datetime.now(UTC)).total_seconds()

    # -- tasks -------------------------------------------------------------------------------------

    def task(self, *args: Any, **options: Any) -> Any:
        """Declares a function as a task: `@app.task` or `@app.task(bind=True, ...)`."""

        def decorator(function: Callable[..., Any]) -> Any:
            return make_task(self, function, options)

        if len(args) == 1 and callable(args[0]):
            return decorator(args[0])
        if args:
            raise TypeError(
                "@app.task() accepts only keyword arguments, as in @app.task(name='mail')"
            )
        return decorator

    def register_task(self, task: Any, **options: Any) -> Any:
        """Registers a task that is written as a class, and returns its instance."""
        task = task() if isinstance(task, type) else task
        task.name = task.name or self.gen_task_name(type(task).__name__, type(task).__module__)
        task._app = self
        if type(task) is not BaseTask:
            type(task)._app = self
        if task.autoretry_for and "run" not in vars(task):
            task.run = retrying(task, task.run)
        self._tasks[task.name] = task
        return task

    def gen_task_name(self, name: str, module: str) -> str:
        """Returns `module.name`. In a script, the application's name replaces `__main__`."""
        if module == "__main__" and self.main:
            module = self.main
        return f"{module}.{name}"

    @property
    def tasks(self) -> TaskRegistry:
        """All registered tasks by name, including shared tasks."""
        self._tasks.complete(self, SHARED)
        return self._tasks

    @property
    def current_task(self) -> BaseTask | None:
        task_and_request = current()
        return task_and_request[0] if task_and_request else None

    current_worker_task = current_task

    def autodiscover_tasks(
        self, packages: Any = None, related_name: str | None = "tasks", force: bool = False
    ) -> None:
        """Imports the module `tasks` of each package, or of each installed Django app.

        The import happens when a worker starts, or immediately with `force`.
        """
        self._pending_discoveries.append((packages, related_name))
        if force:
            self._discover()

    def _discover(self) -> None:
        discoveries, self._pending_discoveries = self._pending_discoveries, []
        for packages, related_name in discoveries:
            names = packages() if callable(packages) else packages
            for package in _django_packages() if names is None else names:
                _import_related(package, related_name)

    def finalize(self, auto: bool = False) -> None:
        """Imports the task modules that the settings and `autodiscover_tasks` name, once."""
        if self._is_finalized:
            return
        self._is_finalized = True
        extend.set_up_django()
        for name in (*(self.conf.imports or ()), *(self.conf.include or ())):
            importlib.import_module(name)
        self._discover()
        _import_views()
        self.on_after_finalize.send(self)

    def add_periodic_task(
        self,
        schedule: Any,
        sig: Any,
        args: Any = (),
        kwargs: Any = None,
        name: str | None = None,
        **options: Any,
    ) -> str:
        """Adds an entry to `beat_schedule` and returns its key."""
        sig = signature(sig, app=self).clone(args, kwargs)
        key = name or repr(sig)
        entry = {"schedule": schedule, "task": sig.task, "args": sig.args, "kwargs": sig.kwargs}
        entry["options"] = {**sig.options, **options}
        self.conf.beat_schedule = {**self.conf.beat_schedule, key: entry}
        return key

    # -- sending -----------------------------------------------------------------------------------

    def send_task(self, name: str, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Sends a task by name. The task does not have to be registered in this process."""
        from ..canvas_submission import send

        if (task := ASKED_FOR.get()) is not None and task.task == name:
            task.set(headers=options.get("headers"))
            return self.AsyncResult(task.id or uuid())
        return send(Signature(name, args, kwargs, options, app=self), has_headers=True)

    @property
    def _overrides_send_task(self) -> bool:
        return type(self).send_task is not Celery.send_task

    def signature(self, *args: Any, **options: Any) -> Any:
        return signature(*args, app=self, **options)

    def AsyncResult(self, id: str, **more: Any) -> AsyncResult:
        return AsyncResult(id, app=self)

    @cached_property
    def GroupResult(self) -> type[GroupResult]:
        """A subclass whose results and `restore()` use this application."""
        return type("GroupResult", (GroupResult,), {"_default_app": self})

    def connection(self, *args: Any, **more: Any) -> Connection:
        """Returns a stand-in for a broker connection, which supports `ensure_connection()`."""
        return Connection(self)

    connection_for_write = connection_for_read = connection
    connection_or_acquire = broker_connection = connection

    @cached_property
    def control(self) -> Control:
        return Control(self)

    def ignores(self, name: str, message: Message) -> bool:
        """Returns whether the result of this task call is ignored."""
        if message.ignore_result is not None:
            return message.ignore_result
        task = self.tasks.get(name)
        return task.ignores_result if task is not None else bool(self.conf.task_ignore_result)

    def tracks_started(self, name: str) -> bool:
        task_setting = getattr(self.tasks.get(name), "track_started", None)
        return bool(self.conf.task_track_started if task_setting is None else task_setting)

    def modules_of(self, name: str) -> list[str]:
        """Returns the modules in which to look up the exception classes of a task."""
        task = self.tasks.get(name)
        return [task.run.__module__] if task is not None else []

    # -- running -----------------------------------------------------------------------------------

    def worker_main(self, argv: list[str] | None = None) -> int:
        """Runs a worker with the arguments of Celery's command line, and returns its exit code."""
        return self.start(["worker", *([] if argv is None else argv[argv[:1] == ["worker"] :])])

    def start(self, argv: list[str] | None = None) -> int:
        from ..command import main

        return main(sys.argv[1:] if argv is None else argv, self)

    def close(self) -> None:
        """Closes the connections to the cluster. They are reopened when they are needed."""
        self.scheduler.use_nodes(self.scheduler.nodes)

    def __enter__(self) -> Celery:
        return self

    def __exit__(self, *reason: object) -> None:
        self.close()


class _Current:
    app: Celery | None = None


def current_application() -> Celery:
    """Returns the application that was created or set as current last."""
    return _Current.app or Celery("default")


def _map(task: Any, it: list[Any]) -> list[Any]:
    return _starmap(task, [(item,) for item in it])


def _starmap(task: Any, it: list[Any]) -> list[Any]:
    """The arguments keep the names that they had in the release that sent them."""
    function = signature(task).type
    contract = task.get(CONTRACT, "") if isinstance(task, dict) else ""
    return [call_by_name(function, contract, [*item], {}) for item in it]


def _import_if_path(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    module, _, name = value.replace(":", ".").rpartition(".")
    return getattr(importlib.import_module(module), name)


def _django_packages() -> list[str]:
    django = sys.modules.get("django.apps")
    if django is None:
        raise ImproperlyConfigured(
            "autodiscover_tasks() without packages asks Django for them: set "
            "DJANGO_SETTINGS_MODULE, or write autodiscover_tasks(['shop.orders'])"
        )
    return [each.name for each in django.apps.get_app_configs()]


def _import_views() -> None:
    """Imports Django's URL configuration. Many projects declare tasks in modules that only their
    views import, and Celery's worker imports those modules when it runs Django's checks."""
    conf: Any = sys.modules.get("django.conf")
    is_set_up = conf is not None and conf.settings.configured
    if is_set_up and (urls := getattr(conf.settings, "ROOT_URLCONF", None)):
        importlib.import_module(urls)


def _import_related(package: str, related_name: str | None) -> None:
    """Imports `package` and its module `related_name`, for `autodiscover_tasks`.

    As in Celery, a package without the related module is skipped, and a missing package is replaced
    by its parent. If the parent is missing too, the import raises an error.
    """
    try:
        importlib.import_module(package)
    except ModuleNotFoundError as error:
        is_missing = f"{package}.".startswith(f"{error.name}.")  # Otherwise its own import failed.
        package = package.rpartition(".")[0]
        if not (is_missing and package and related_name):
            raise
    if related_name is None:
        return
    name = f"{package}.{related_name}"
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name != name:
            raise
