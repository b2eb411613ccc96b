"""The tables in which the core finds bundled and third-party extensions.

The core knows an extension only by *targets*, strings of the form `"package.module:attribute"`, so
this module imports nothing of Quorate. Extensions register through `quorate.extend`.
"""

import os
import sys
from importlib import import_module
from typing import Any, NamedTuple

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
    "after_commit.submit": "quorate.contrib.outbox.after_commit:submit",
    "after_commit.submit_sync": "quorate.contrib.outbox.after_commit:submit_sync",
    "after_commit.stand_in_for_outbox": "quorate.contrib.outbox.after_commit:stand_in_for_outbox",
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

    `target` names a function that is decorated with `@app.task`. A task of the same name in the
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
