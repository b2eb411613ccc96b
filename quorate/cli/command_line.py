"""Parses the command line, runs the command, and reports an expected error as one line."""

import argparse
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from .. import extension_registry
from ..clients.texts import make_stdout_lenient
from .cell_scopes import run_in_scope
from .help_sections import group_commands
from .no_cluster_notice import NoClusterNotice
from .options import (
    LazyParser,
    UsageError,
    add_global_options,
    make_subparsers,
    read_bool_env,
    use_key_file,
)
from .output import complain, discard_output, flush_stdout, print_lines


class Command(NamedTuple):
    """A top-level command without subcommands. `function` in the module `file` adds its options."""

    help: str
    file: str
    function: str = "add"

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        _load(self.file, self.function)(parser)


class CommandGroup(NamedTuple):
    """A top-level command with subcommands, which `function` in the module `file` adds."""

    help: str
    file: str
    function: str = "add"

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        _load(self.file, self.function)(make_subparsers(parser))


def _load(file: str, function: str) -> Callable[[Any], None]:
    found: Callable[[Any], None] = getattr(import_module(f".{file}", __package__), function)
    return found


class ExtensionCommand(NamedTuple):
    """A command that an extension implements."""

    entry: extension_registry.CommandEntry

    @property
    def help(self) -> str:
        return self.entry.help

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        extension_registry.load_added(self.entry.target)(parser)


COMMANDS: dict[str, Command | CommandGroup | ExtensionCommand] = {
    "dev": Command("run a local cluster with workers, for development", "processes.dev"),
    "node": Command("run one node of a cluster", "processes.node"),
    "worker": Command(
        "run a worker, which executes jobs until it is stopped or drained", "processes.worker"
    ),
    "submit": Command("submit a job by the name of its task", "jobs.submit"),
    "jobs": CommandGroup("inspect, change, cancel and retry jobs", "jobs.commands"),
    "why": Command("explain what a job is waiting for", "jobs.commands", "add_why"),
    "workflows": CommandGroup(
        "inspect, pause, cancel and retry workflows (DAGs of jobs)", "workflows"
    ),
    "events": CommandGroup(
        "send events, and manage the rules that start jobs on events", "events_and_rules"
    ),
    "messages": CommandGroup(
        "mailboxes of jobs: send messages, read replies and state", "mailbox_messages"
    ),
    "questions": CommandGroup(
        "list and answer the questions that durable functions ask people", "questions"
    ),
    "apps": CommandGroup("deploy applications, and inspect their releases", "apps"),
    "schedules": CommandGroup("manage recurring jobs", "schedules.commands"),
    "calendars": CommandGroup(
        "manage calendars of holidays and other dates for schedules", "calendars"
    ),
    "checkins": CommandGroup(
        "monitor work that runs outside Quorate, such as cron jobs", "checkins"
    ),
    "hooks": CommandGroup("manage incoming webhooks that start jobs", "hooks"),
    "queues": CommandGroup("inspect, pause, limit and purge queues", "queues_and_tasks"),
    "tasks": CommandGroup("inspect, pause and limit tasks", "queues_and_tasks", "add_tasks"),
    "locks": CommandGroup("inspect, release and resize distributed locks", "locks"),
    "limits": CommandGroup(
        "set concurrency and rate limits per key, such as per customer", "limits"
    ),
    "dlq": CommandGroup(
        "inspect, replay and purge dead letters (jobs that failed permanently)", "jobs.dlq"
    ),
    "outbox": ExtensionCommand(extension_registry.BUNDLED_COMMANDS["outbox"]),
    "undo": Command("revert a bulk operation, such as a cancellation or a purge", "undo"),
    "problems": Command("list what needs attention, and how to fix it", "cluster.problems"),
    "report": Command(
        "report success rates, durations and worker time, by task or queue",
        "cluster.outcome_and_cost_report",
    ),
    "forecast": Command(
        "predict when queues will be empty and whether deadlines will be met", "cluster.forecast"
    ),
    "workers": CommandGroup("list and drain workers", "cluster.workers"),
    "scaling": Command(
        "show how many workers each pool needs, or autoscale the pools", "cluster.scaling"
    ),
    "cluster": CommandGroup("inspect and manage the nodes of the cluster", "cluster.commands"),
    "cells": CommandGroup("scale out: spread tenants over several clusters", "cluster.cells"),
    "stats": Command("count jobs by status and queue", "cluster.stats"),
    "backup": CommandGroup("take, verify and restore backups", "backup"),
    "debug": CommandGroup("collect diagnostics from the nodes", "cluster.debug"),
    "bisect": Command(
        "find when a problem began, and which changes preceded it",
        "bisect_and_incident",
        "add_bisect",
    ),
    "incident": CommandGroup(
        "record a past problem in a file, and replay it as a test",
        "bisect_and_incident",
        "add_incident",
    ),
    "rehearse": Command(
        "check that a new release replays the cluster's log with the same results",
        "upgrade_rehearsal",
    ),
    "drill": ExtensionCommand(extension_registry.BUNDLED_COMMANDS["drill"]),
    "access": CommandGroup(
        "manage API keys, roles, tenants and single sign-on", "access.keys_and_tenants"
    ),
    "secrets": CommandGroup(
        "manage passwords and API keys that only workers can read", "access.secrets"
    ),
    "alerts": CommandGroup(
        "manage alerts on failed, delayed or missing jobs", "alerts_and_channels"
    ),
    "channels": CommandGroup(
        "manage the notification channels of alerts", "alerts_and_channels", "add_channels"
    ),
    "audit": CommandGroup("list, export and verify the audit trail of changes", "access.audit"),
    "mcp": ExtensionCommand(extension_registry.BUNDLED_COMMANDS["mcp"]),
    "templates": CommandGroup(
        "manage versioned templates for jobs, schedules and workflows", "templates.commands"
    ),
    "tls": CommandGroup(
        "create TLS certificates with which nodes authenticate each other", "access.tls"
    ),
    "manual": Command("read a page of the manual, such as a runbook", "manual"),
    "completion": Command("print a tab completion script for bash, zsh or fish", "completion"),
}


def build_parser() -> argparse.ArgumentParser:
    """Builds the top-level parser. A command's module is imported only when that command is
    parsed."""
    parser = LazyParser(
        prog="quorate",
        description="Submit, run and manage jobs on a Quorate cluster.",
        epilog=(
            "An environment variable in brackets, such as QUORATE_NODES, sets the same "
            "option. A value in parentheses is the default."
        ),
    )
    parser.add_argument("--version", action="store_true", help="print the version and exit")
    add_global_options(parser)
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", dest="command")
    rows = dict(COMMANDS)
    for name, entry in extension_registry.added_commands().items():
        rows.setdefault(name, ExtensionCommand(entry))
    for name, row in rows.items():
        has_help = name != "node"  # The server prints the help of `node`.
        subparser = commands.add_parser(
            name, help=row.help, description=row.help, add_help=has_help
        )
        subparser.set_defaults(prog=subparser.prog)
        subparser.declare = partial(row.declare, name)
    group_commands(parser, commands)
    return parser


def _split(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Splits the command line into the arguments that this program parses and the arguments that it
    passes on. Everything after `node` is passed on, as is everything after `--` in
    `backup restore`."""
    if arguments[:1] == ["node"]:
        return arguments[:1], arguments[1:]
    if "--" not in arguments:
        return arguments, []
    at = arguments.index("--")
    if _without_global_options(arguments[:at])[:2] != ["backup", "restore"]:
        return arguments, []
    return arguments[:at], arguments[at + 1 :]


def _without_global_options(arguments: list[str]) -> list[str]:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    add_global_options(parser)
    try:
        return parser.parse_known_args(arguments)[1]
    except argparse.ArgumentError:  # The command's own parser reports it.
        return arguments


def _require_text(arguments: list[str]) -> None:
    """Rejects arguments that are not UTF-8. They would otherwise fail when they are sent or
    printed, possibly after a change was made."""
    for argument in arguments:
        try:
            argument.encode()
        except UnicodeEncodeError:
            raise UsageError(f"the argument {argument!r} is not UTF-8") from None


def run(argv: Sequence[str] | None = None) -> int:
    """Runs the command line and returns the exit code. The caller handles KeyboardInterrupt."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    make_stdout_lenient()  # An encoding error on stdout must not fail a command that succeeded.
    own_arguments, rest = _split(arguments)
    try:
        _require_text(arguments)
        parser = build_parser()
        args = parser.parse_args(own_arguments)
    except (UsageError, extension_registry.ExtensionError) as error:
        return _print_error(error, 2)
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else 2
    args.rest = rest
    args.no_cluster_notice = NoClusterNotice()
    if args.version:
        from quorate import __version__

        print_lines(f"quorate {__version__}")
        return 0
    command = getattr(args, "run", None)
    if command is None:
        (getattr(args, "parser", None) or parser).print_help(sys.stderr)
        return 2
    try:
        use_key_file(args)
        read_bool_env("QUORATE_JSON")  # Reject a bad value before anything is changed.
        code = int(run_in_scope(command, args))
        flush_stdout()
        return code
    except UsageError as error:
        return _print_error(error, 2)
    except BrokenPipeError:  # `quorate jobs list | head` is not a failure.
        discard_output(sys.stdout)
        return 0
    except Exception as error:
        from ..errors import QuorateError

        if isinstance(error, (QuorateError, OSError, ValueError)):
            return _print_error(error, 1)
        raise


def _print_error(error: Exception, code: int) -> int:
    complain(str(error).strip() or type(error).__name__)
    return code
