"""Reads the command line, runs what it names, and turns whatever goes wrong into one line."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from .. import extend
from ..clients.texts import print_any_text
from .options import (
    LateParser,
    UsageError,
    common_options,
    switch_variable,
    use_key_file,
    verbs_of,
)
from .output import complain


class Command(NamedTuple):
    """Does something by itself. `add` of a file in this folder declares its options."""

    help: str
    file: str
    function: str = "add"

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        _load(self.file, self.function)(parser)


class Noun(NamedTuple):
    """Has verbs, which `add` of a file in this folder declares."""

    help: str
    file: str
    function: str = "add"

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        _load(self.file, self.function)(verbs_of(parser))


def _load(file: str, function: str) -> Callable[[Any], None]:
    found: Callable[[Any], None] = getattr(import_module(f".{file}", __package__), function)
    return found


class Simple(NamedTuple):
    """A noun that needs no file: its verbs follow from the resource of the client that has its
    name, and `list` shows these columns."""

    help: str
    columns: str

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        from . import simple

        simple.add(verbs_of(parser), name, self.columns.split())


class Extension(NamedTuple):
    """A command that an extension implements."""

    entry: extend.CommandEntry

    @property
    def help(self) -> str:
        return self.entry.help

    def declare(self, name: str, parser: argparse.ArgumentParser) -> None:
        add = extend.load_added(self.entry.target)
        add(verbs_of(parser) if self.entry.has_verbs else parser)


COMMANDS: dict[str, Command | Noun | Simple | Extension] = {
    "dev": Command("a local cluster with workers, for trying things out", "processes.dev"),
    "node": Command("run one node of a cluster until a signal ends it", "processes.node"),
    "worker": Command("run jobs until a signal or a drain ends it", "processes.worker"),
    "submit": Command("submit a job by the name of its task", "jobs.submit"),
    "jobs": Noun("look at jobs, cancel them, run them again", "jobs.verbs"),
    "why": Command("what a job waits for", "jobs.verbs", "add_why"),
    "workflows": Noun("graphs of jobs: how far they are; cancel, try again", "workflows"),
    "events": Noun("what steps of workflows wait for", "events"),
    "messages": Noun("mailboxes of jobs: send messages, read replies and state", "messages"),
    "questions": Noun("what functions ask people, and their answers", "questions"),
    "schedules": Noun("recurring jobs", "schedules.verbs"),
    "calendars": Noun("days that schedules look at: holidays and the like", "calendars"),
    "checkins": Noun("work that runs elsewhere, and tells when it has run", "checkins"),
    "hooks": Noun("webhooks of others that start jobs", "hooks"),
    "queues": Noun("what waits in queues; pause, limit and empty them", "queues"),
    "tasks": Noun("the declared options, pauses and limits of tasks", "queues", "add_tasks"),
    "locks": Noun("names that one owner at a time may have", "locks"),
    "limits": Noun("how many jobs run or start for each customer, API ...", "limits"),
    "dlq": Noun("jobs that failed for good", "jobs.dlq"),
    "outbox": Extension(extend.BUNDLED_COMMANDS["outbox"]),
    "undo": Command("take back what a command has done to many", "undo"),
    "report": Command("success, durations and worker time, by task or queue", "cluster.report"),
    "forecast": Command("when queues are empty, and what ends in time", "cluster.forecast"),
    "workers": Noun("the registered workers", "cluster.workers"),
    "scaling": Command("how many workers each pool needs; run a command for it", "cluster.scaling"),
    "cluster": Noun("the nodes and their leader", "cluster.verbs"),
    "stats": Command("counts of jobs by status and queue", "cluster.stats"),
    "backup": Noun("copies of the whole state, and new clusters made of them", "backup"),
    "debug": Noun("what to look at when a cluster misbehaves", "cluster.debug"),
    "bisect": Command("when a trouble began, and who changed what before", "past", "add_bisect"),
    "incident": Noun("a trouble of the past as a file that is a test", "past", "add_incident"),
    "rehearse": Command("does this release go on as the cluster's does?", "rehearsal"),
    "drill": Extension(extend.BUNDLED_COMMANDS["drill"]),
    "access": Noun("who may do what: keys, their roles, their end", "access.verbs"),
    "secrets": Noun("passwords and API keys that only workers can read", "access.secrets"),
    "alerts": Noun("tell people when jobs fail, wait, or stay away", "alerts"),
    "channels": Noun("ways to tell people of alerts", "alerts", "add_channels"),
    "audit": Noun("who changed what, where keys are asked for", "access.audit"),
    "mcp": Extension(extend.BUNDLED_COMMANDS["mcp"]),
    "templates": Noun("jobs, schedules, workflows that are defined once", "templates.verbs"),
    "tls": Noun("certificates with which nodes prove who they are", "access.tls"),
}


def build_parser() -> argparse.ArgumentParser:
    """The whole command line. A start reads only the file of the command that it runs."""
    parser = LateParser(
        prog="quorate",
        description="Submit jobs to a Quorate cluster, run them, look after them.",
        epilog="A variable in brackets, such as QUORATE_NODES, sets the same option.",
    )
    parser.add_argument("--version", action="store_true", help="print the version and exit")
    common_options(parser)
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", dest="command")
    rows = dict(COMMANDS)
    for name, entry in extend.added_commands().items():
        rows.setdefault(name, Extension(entry))
    for name, row in rows.items():
        has_help = name != "node"  # which asks the server for it
        added = commands.add_parser(name, help=row.help, description=row.help, add_help=has_help)
        added.declare = partial(row.declare, name)
    return parser


def _split(arguments: list[str]) -> tuple[list[str], list[str]]:
    """What stands after `--` is somebody else's, where a command passes flags on; and all that
    stands after `node`."""
    if arguments[:1] == ["node"]:
        return arguments[:1], arguments[1:]
    if "--" not in arguments or arguments[:2] != ["backup", "restore"]:
        return arguments, []
    at = arguments.index("--")
    return arguments[:at], arguments[at + 1 :]


def _require_text(arguments: list[str]) -> None:
    """Else it would fail where it is sent or shown, perhaps after something was done."""
    for argument in arguments:
        try:
            argument.encode()
        except UnicodeEncodeError:
            raise UsageError(f"the argument {argument!r} is not UTF-8") from None


def run(argv: Sequence[str] | None = None) -> int:
    """The exit code. A KeyboardInterrupt is the caller's."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    print_any_text()  # what a command has done is done, whatever stdout can show of it
    own, rest = _split(arguments)
    try:
        _require_text(arguments)
        parser = build_parser()
        args = parser.parse_args(own)
    except (UsageError, extend.ExtensionError) as error:
        return _complain(error, 2)
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else 2
    args.rest = rest
    if args.version:
        from quorate import __version__

        print(f"quorate {__version__}")
        return 0
    command = getattr(args, "run", None)
    if command is None:
        (getattr(args, "parser", None) or parser).print_help(sys.stderr)
        return 2
    try:
        use_key_file(args)
        switch_variable("QUORATE_JSON")  # or it would be refused when something is done
        return int(command(args) or 0)
    except UsageError as error:
        return _complain(error, 2)
    except BrokenPipeError:  # `quorate jobs list | head` is no failure
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except Exception as error:
        from ..errors import QuorateError

        if isinstance(error, (QuorateError, OSError, ValueError)):
            return _complain(error, 1)
        raise


def _complain(error: Exception, code: int) -> int:
    complain(str(error).strip() or type(error).__name__)
    return code
