"""The interface through which extensions plug into Quorate.

The core never imports an extension. It knows extensions only by *targets*, strings of the form
`"package.module:attribute"`, and imports a target when it is first needed.

A third-party extension is a module that calls `add_command`, `add_task` or `add_executor` when it
is imported. The `quorate` command and every worker import the modules that `QUORATE_EXTENSIONS`
lists:

    # acme/plugin.py, with QUORATE_EXTENSIONS=acme.plugin
    from quorate import extend

    extend.add_command("hello", "greet somebody", "acme.commands:add_hello")
    extend.add_task("acme.tasks:ping")

`__all__` is the whole interface, and `docs/use/extensions.md` describes it. Most of its names are
defined in the core; `HELPERS` says where, and each module is imported on first use.

The extensions that come with Quorate are listed in the tables of this module. Those tables, and
the functions that are not in `__all__`, are for the core.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

__all__ = [  # noqa: RUF022 (grouped by purpose)
    # Register commands and tasks.
    "add_command", "add_task", "add_executor", "ExtensionError",
    # Write an executor.
    "Executor", "Tools", "GetContext", "read_payload",
    # Write a command.
    "command", "Subcommands", "option", "seconds", "with_client", "load_module", "UsageError",
    "print_done", "print_rows", "wants_json", "complain",
    # Observe jobs.
    "Watcher", "watch", "Outcome",
    # Log, and mask secrets.
    "configure_logging", "LOG_FORMAT", "is_default_log_handler", "log_event", "mask_secrets",
    "mask_urls", "strip_credentials",
    # Build requests.
    "Transport", "encode_payload", "check_task", "check_schedule_request", "checked_requests",
    "compute_keys", "Duration",
    # Run the tasks of another framework or engine.
    "FrameworkScheduler", "WorkerDefaults", "WorkerFlags", "Hooks", "add_worker_options",
    "run_worker", "ThreadCall", "short_traceback", "StepRecords",
    # Use threads, processes, files and Django.
    "ThreadPool", "run_in_thread", "ChildProcess", "stop_children", "stop_processes",
    "on_stop_signal", "SourceWatcher", "sync_folder", "signature_of", "must_be_awaited",
    "set_up_django", "is_django_in_use", "refresh_django_connections",
]  # fmt: skip

# The helpers of each module. With `new=old`, a helper has another name here than in its module.
HELPERS = {
    "quorate.application.attempts.exception_reports": "short_traceback",
    "quorate.application.attempts.log_and_print_capture": "log_event",
    "quorate.application.computed_limit_keys": "compute_keys",
    "quorate.application.durable.interruptible_thread_call": "ThreadCall",
    "quorate.application.durable.step_store_interface": "StepRecords",
    "quorate.application.find_scheduler_in_app": "FrameworkScheduler",
    "quorate.application.lifecycle_hooks": "Hooks",
    "quorate.application.option_validation": ("check_schedule_request check_task checked_requests"),
    "quorate.application.telemetry_observers": "Outcome Watcher watch",
    "quorate.application.worker_defaults": "WorkerDefaults WorkerFlags",
    "quorate.cli.options": "Subcommands UsageError command option seconds with_client",
    "quorate.cli.output": "complain print_done print_rows wants_json",
    "quorate.cli.processes.worker": "add_worker_options load_module run_worker",
    "quorate.clients.durations": "Duration",
    "quorate.clients.payloads": "encode_payload",
    "quorate.clients.texts.logging_setup": ("LOG_FORMAT configure_logging is_default_log_handler"),
    "quorate.clients.texts.log_masking": "mask_secrets",
    "quorate.clients.texts.secret_masking": "mask_urls",
    "quorate.clients.transport": "Transport",
    "quorate.application.tasks": "must_be_awaited",
    "quorate.clients.upload_file_to_url": "strip_credentials",
    "quorate.executors": "Executor GetContext Tools read_payload",
    "quorate.utils.atomic_files": "sync_folder",
    "quorate.utils.child_processes": ("ChildProcess stop_children stop_processes"),
    "quorate.utils.django_connections": ("is_django_in_use refresh_django_connections"),
    "quorate.utils.django_setup": "set_up_django",
    "quorate.utils.lazy_annotations": "signature_of=header_of",
    "quorate.utils.minimal_thread_pool": "ThreadPool run_in_thread",
    "quorate.utils.source_change_detection": "SourceWatcher",
    "quorate.utils.stop_signals": "on_stop_signal=listen",
}

if TYPE_CHECKING:
    from .application.attempts.exception_reports import short_traceback
    from .application.attempts.log_and_print_capture import log_event
    from .application.computed_limit_keys import compute_keys
    from .application.durable.interruptible_thread_call import ThreadCall
    from .application.durable.step_store_interface import StepRecords
    from .application.find_scheduler_in_app import FrameworkScheduler
    from .application.lifecycle_hooks import Hooks
    from .application.option_validation import check_schedule_request, check_task, checked_requests
    from .application.static_task_types import TaskOptions as TaskOptions  # noqa: PLC0414
    from .application.tasks import must_be_awaited
    from .application.telemetry_observers import Outcome, Watcher, watch
    from .application.worker_defaults import WorkerDefaults, WorkerFlags
    from .cli.options import Subcommands, UsageError, command, option, seconds, with_client
    from .cli.output import complain, print_done, print_rows, wants_json
    from .cli.processes.worker import add_worker_options, load_module, run_worker
    from .clients.durations import Duration
    from .clients.payloads import encode_payload
    from .clients.texts.log_masking import mask_secrets
    from .clients.texts.logging_setup import LOG_FORMAT, configure_logging, is_default_log_handler
    from .clients.texts.secret_masking import mask_urls
    from .clients.transport import Transport
    from .clients.upload_file_to_url import strip_credentials
    from .executors import Executor, GetContext, Tools, read_payload
    from .utils.atomic_files import sync_folder
    from .utils.child_processes import ChildProcess, stop_children, stop_processes
    from .utils.django_connections import is_django_in_use, refresh_django_connections
    from .utils.django_setup import set_up_django
    from .utils.lazy_annotations import header_of as signature_of
    from .utils.minimal_thread_pool import ThreadPool, run_in_thread
    from .utils.source_change_detection import SourceWatcher
    from .utils.stop_signals import listen as on_stop_signal
else:

    def __getattr__(name: str) -> Any:
        for module, helpers in HELPERS.items():
            for helper in helpers.split():
                if helper.partition("=")[0] == name:
                    return load(f"{module}:{helper.rpartition('=')[2]}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


VARIABLE = "QUORATE_EXTENSIONS"


class ExtensionError(ValueError):
    """An extension cannot be registered or loaded."""


class CommandEntry(NamedTuple):
    """A subcommand of `quorate`. The arguments are those of `add_command`."""

    help: str
    target: str


BUNDLED_COMMANDS = {
    "outbox": CommandEntry(
        "manage the transactional outbox: jobs that commit with your database's data",
        "quorate.contrib.outbox.cli:add",
    ),
    "drill": CommandEntry(
        "run a failure drill on the live cluster and report whether it passed",
        "quorate.contrib.drill.cli:add",
    ),
    "mcp": CommandEntry(
        "serve the cluster to an AI assistant (Model Context Protocol)",
        "quorate.contrib.mcp.server:add",
    ),
}
# The options of the core that a bundled extension implements, such as `outbox=` and `kind="ray"`.
# The table is fixed, because each entry belongs to an option that the core declares and validates.
HOOKS = {
    "outbox.submit": "quorate.contrib.outbox:submit",
    "outbox.submit_sync": "quorate.contrib.outbox:submit_sync",
    "outbox.relay": "quorate.contrib.outbox:Relay",
    "schedules.import": "quorate.contrib.importers.cli.schedules_import_command:add",
    "metrics.serve": "quorate.contrib.integrations.prometheus:serve",
    "logging.job_fields": "quorate.contrib.integrations.logging:JobFields",
    "engines.require": "quorate.contrib.engines.engine_config_checks:require_engines",
    "engines.end_leftovers": "quorate.contrib.engines.orphan_cleanup:end_leftovers",
    "engines.wait_removed": "quorate.contrib.engines.base:wait_removed",
    "container.api": "quorate.contrib.engines.containers.docker_api_client:EngineApi",
    "container.executor": "quorate.contrib.engines.executors.container:ContainerJob",
    "container.payload": "quorate.contrib.engines.containers.task_payload:ContainerPayload",
    "kubernetes.executor": "quorate.contrib.engines.executors.kubernetes:KubernetesJob",
    "kubernetes.payload": "quorate.contrib.engines.kubernetes.task_payload:KubernetesPayload",
    "ray.executor": "quorate.contrib.engines.executors.ray:RayJob",
    "ray.payload": "quorate.contrib.engines.ray.task_payload:RayPayload",
    "dask.executor": "quorate.contrib.engines.executors.dask:DaskJob",
    "dask.payload": "quorate.contrib.engines.dask.task_payload:DaskPayload",
}

_commands: dict[str, CommandEntry] = {}
_tasks: list[str] = []
_executors: dict[str, str] = {}


def add_command(name: str, help: str, target: str) -> None:
    """Adds the subcommand `quorate <name>`, unless Quorate has a command of that name.

    `target` names a function that takes an `argparse.ArgumentParser`. The function declares the
    options and calls `parser.set_defaults(run=...)` with a function that takes the parsed
    arguments and returns the exit code."""
    entry = CommandEntry(help, _check_target(target))
    if _commands.setdefault(name, entry) != entry:
        raise ExtensionError(f"Two extensions add the command {name!r}. Rename one of them.")


def add_task(target: str) -> None:
    """Adds a built-in task to every worker that starts in this process from now on.

    `target` names a function that is decorated with `@app.task()`. A task of the same name in the
    worker's own application replaces it."""
    if _check_target(target) not in _tasks:
        _tasks.append(target)


def add_executor(name: str, target: str) -> None:
    """Adds the built-in task `name` to every worker that starts in this process from now on, unless
    Quorate has a built-in task of that name.

    `target` names a subclass of `Executor`. Each worker creates one instance, and passes its
    `Tools` to the constructor. A task of the same name in the worker's own application replaces
    the executor."""
    if _executors.setdefault(name, _check_target(target)) != target:
        raise ExtensionError(f"Two extensions add the executor {name!r}. Rename one of them.")


def added_commands() -> dict[str, CommandEntry]:
    """Returns the commands of third-party extensions, by name."""
    _import_extensions()
    return dict(_commands)


def added_tasks() -> list[Any]:
    """Returns the tasks of third-party extensions."""
    _import_extensions()
    return [load_added(target) for target in _tasks]


def added_executors() -> dict[str, str]:
    """Returns the targets of the executors of third-party extensions, by task name."""
    _import_extensions()
    return dict(_executors)


def hook(name: str) -> Any:
    """Returns the function or class with which a bundled extension implements a core option, such
    as "outbox.submit" (see `HOOKS`). Imports its module if necessary."""
    return load(HOOKS[name])


def is_loaded(name: str) -> bool:
    """Returns whether the module that implements an entry of `HOOKS` has been imported."""
    return HOOKS[name].partition(":")[0] in sys.modules


def load(target: str) -> Any:
    """Returns the object that a target names."""
    module, _, attribute = target.partition(":")
    return getattr(import_module(module), attribute)


def load_added(target: str) -> Any:
    """Imports the object that a third-party extension has registered as `module:attribute`. Raises
    ExtensionError if that fails."""
    try:
        return load(target)
    except (ImportError, AttributeError) as error:
        raise ExtensionError(
            f"An extension refers to {target}, which cannot be loaded: {error}"
        ) from error


def _check_target(target: str) -> str:
    module, _, attribute = target.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), attribute)):
        raise ExtensionError(f'The target {target!r} must have the form "package.module:name".')
    return target


def _import_extensions() -> None:
    for name in os.environ.get(VARIABLE, "").replace(",", " ").split():
        try:
            import_module(name)
        except Exception as error:
            raise ExtensionError(
                f"{VARIABLE} lists {name}, which cannot be imported: {error}. Fix the module, or "
                "remove it from the variable."
            ) from error
