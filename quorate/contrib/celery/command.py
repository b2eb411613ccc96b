"""Runs a Quorate worker from Celery's command line, so Procfiles and service units keep their
flags. Example: `python -m quorate.celery -A proj worker -l info -Q mail -c 4`."""

from __future__ import annotations

import argparse
import importlib
import json
import logging
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .exceptions import ImproperlyConfigured

if TYPE_CHECKING:
    from .app import Celery

INSTEAD = {
    "call": "quorate submit NAME --payload '{\"args\": [1, 2]}'",
    "control": "quorate queues, quorate tasks and quorate workers",
    "events": "the dashboard of a node",
    "flower": "the dashboard of a node",
    "inspect": "quorate jobs list --status running, and quorate workers list",
    "list": "quorate queues list",
    "migrate": "no command, because there is no broker to migrate",
    "multi": "one systemd unit or other service for each `worker`",
    "purge": "quorate queues purge NAME",
    "report": "quorate cluster status",
    "result": "quorate jobs show ID",
    "shell": "python, and `from proj.celery import app`",
    "status": "quorate workers list",
}
# These flags configure the broker or Celery's internals. They are accepted and ignored.
UNUSED = (
    *("--without-gossip", "--without-mingle", "--without-heartbeat", "--task-events"),
    *("--no-color", "--disable-prefetch", "--purge-offline"),
)
UNUSED_WITH_VALUE = ("--heartbeat-interval", "--prefetch-multiplier", "--statedb", "--optimization")
LEVELS = {"FATAL": "error", "CRITICAL": "error", "ERROR": "error", "WARNING": "warning"}
AT_ONCE = "a worker stores the schedules at its start, and the cluster runs them"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m quorate.celery", description=__doc__)
    parser.add_argument("-A", "--app", help="module of the application, or module:name")
    parser.add_argument(
        "-b",
        "--broker",
        help=(
            "the old broker's URL; it is used only to tell whether low or high priority "
            "numbers run first. QUORATE_NODES names the cluster"
        ),
    )
    parser.add_argument("--workdir", help="the working directory")
    commands = parser.add_subparsers(dest="command", required=True, metavar="worker|beat")
    worker = commands.add_parser(
        "worker", help="run Celery tasks until the worker is stopped with SIGTERM or Ctrl-C"
    )
    beat = commands.add_parser(
        "beat",
        help=(
            "run the beat_schedule entries that have their own is_due(); the cluster runs all "
            "others"
        ),
    )
    for subparser in (worker, beat):
        subparser.add_argument("-A", "--app", default=argparse.SUPPRESS, help=argparse.SUPPRESS)
        subparser.add_argument("-l", "--loglevel", default="info")
        subparser.add_argument(
            "-f", "--logfile", help="write the log to this file instead of stderr"
        )
        subparser.add_argument("-s", "--schedule", "--schedule-filename", help="ignored")
        subparser.add_argument(
            "-S",
            "--scheduler",
            help=(
                "Celery's beat scheduler class (beat_scheduler); only the default class is accepted"
            ),
        )
        subparser.add_argument("--pidfile", help="ignored")
    add = worker.add_argument
    add("-Q", "--queues", help="queues to serve, separated by commas")
    add(
        "-c",
        "--concurrency",
        type=int,
        help="number of tasks that run at a time (default: one for each core)",
    )
    add("-P", "--pool", help="how the worker runs tasks: prefork, threads or solo")
    add("-n", "--hostname", help="the name of the worker")
    add(
        "-B",
        "--beat",
        action="store_true",
        help=(
            "also run the beat_schedule entries that have their own is_due(); the cluster "
            "runs all others"
        ),
    )
    add("--autoscale", metavar="MAX,MIN", help="always runs MAX tasks at a time; MIN is ignored")
    add("--max-tasks-per-child", type=int)
    add("--max-memory-per-child", type=int, metavar="KIB")
    add("--time-limit", type=float)
    add("--soft-time-limit", type=float)
    add("-E", *UNUSED, action="store_true", help=argparse.SUPPRESS)
    add("-O", *UNUSED_WITH_VALUE, help=argparse.SUPPRESS)
    return parser


def main(argv: Sequence[str] | None = None, app: Celery | None = None) -> int:
    """Runs the command and returns its exit code."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    commands = (
        word
        for previous, word in zip(["", *arguments], arguments, strict=False)
        if word in (*INSTEAD, "worker", "beat") and previous not in ("-A", "--app", "--workdir")
    )
    if (command := next(commands, "")) in INSTEAD:
        print(f"the command `{command}` is not supported: use {INSTEAD[command]}", file=sys.stderr)
        return 2
    args = _parser().parse_args(arguments)
    if args.workdir:
        os.chdir(args.workdir)
    sys.path.insert(0, str(Path.cwd()))
    level = args.loglevel.upper()
    args.loglevel = LEVELS.get(level, level.lower())
    try:
        spec, celery_app = (find(args.app)) if app is None else _locate_app(app)
        if args.broker:
            celery_app.conf.broker_url = args.broker
        if args.scheduler:
            celery_app.conf.beat_scheduler = args.scheduler
        if args.logfile:
            log = os.open(
                expand_node_name(args.logfile), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644
            )
            os.dup2(log, sys.stderr.fileno())
        return (
            _beat(args, spec, celery_app)
            if args.command == "beat"
            else _worker(args, spec, celery_app)
        )
    except ImproperlyConfigured as error:
        print(f"quorate: {error}", file=sys.stderr)
        return 2


def find(name: str | None) -> tuple[str, Celery]:
    """Returns `module:name` and the application for `-A`. Raises ImproperlyConfigured."""
    from .app import Celery

    name = name or os.environ.get("CELERY_APP")
    if not name:
        raise ImproperlyConfigured(
            "no application was given. Name its module with -A, as in -A proj"
        )
    module_name, _, attribute = name.partition(":")
    for module_path in (module_name, f"{module_name}.celery"):
        try:
            module = importlib.import_module(module_path)
        except ModuleNotFoundError as error:
            if error.name not in (module_path, module_name):
                raise
            continue
        attribute_names = (
            [attribute] if attribute else ["app", "celery", "celery_app", *vars(module)]
        )
        for attribute_name in attribute_names:
            if isinstance(found := getattr(module, attribute_name, None), Celery):
                return f"{module_path}:{attribute_name}", found
    raise ImproperlyConfigured(f"{name!r} has no Celery application: write -A module:name")


def _locate_app(app: Celery) -> tuple[str, Celery]:
    """Returns `module:name` and the application, for an application that starts its own worker. The
    worker needs that path to import the application.
    """
    from .worker_setup import place_of

    name, attribute = place_of(app)
    if not name:
        raise ImproperlyConfigured(
            "the worker cannot import this application. Assign it to a variable of a module, "
            "and pass -A module:name"
        )
    module_name = Path(str(sys.modules[name].__file__)).stem if name == "__main__" else name
    return find(f"{module_name}:{attribute}")


def _worker(args: Any, spec: str, app: Celery) -> int:
    from ...cli import main as run_command
    from .conf import SOFT_TIME_LIMIT_FLAG, TIME_LIMIT_FLAG
    from .worker_setup import CeleryScheduler, queues_of
    from .worker_signals import SETTINGS_VARIABLE

    if args.autoscale and not args.concurrency:
        args.concurrency = max(int(each) for each in args.autoscale.split(","))
    flags = {
        TIME_LIMIT_FLAG: args.time_limit,
        SOFT_TIME_LIMIT_FLAG: args.soft_time_limit,
        "worker_pool": args.pool,
        "worker_concurrency": args.concurrency,
        "worker_max_tasks_per_child": args.max_tasks_per_child,
        "worker_max_memory_per_child": args.max_memory_per_child,
    }
    settings = {name: value for name, value in flags.items() if value}
    app.conf.update(settings)
    os.environ[SETTINGS_VARIABLE] = json.dumps(settings)
    if isinstance(app.scheduler, CeleryScheduler):
        app.scheduler.lifecycle.runs_beat = args.beat
    command = ["worker", spec, "--log-level", args.loglevel]
    if not args.queues:
        app.finalize()  # Import the modules that may declare native tasks.
        native_queues = {
            task.options.get("queue", "default") for task in app.scheduler.tasks.values()
        }
        args.queues = ",".join([*queues_of(app), *sorted(native_queues - {*queues_of(app)})])
    command += ["--queues", args.queues]
    if args.hostname:
        command += ["--name", expand_node_name(args.hostname)]
    return run_command(command)


def expand_node_name(pattern: str) -> str:
    """Expands Celery's placeholders: `%h` is the host name, `%n` and `%d` are its parts."""
    host = os.uname().nodename
    name, _, domain = host.partition(".")
    for placeholder, value in {"%h": host, "%n": name, "%d": domain, "%i": "", "%I": ""}.items():
        pattern = pattern.replace(placeholder, value)
    return pattern


def _beat(args: Any, spec: str, app: Celery) -> int:
    """Runs beat until a signal arrives. Beat keeps running even if it has nothing to do, because a
    process supervisor would restart it after an exit.
    """
    from ...extend import configure_logging
    from .beat import Beat
    from .worker_setup import equip
    from .worker_signals import set_up_logging

    configure_logging(args.loglevel.upper(), is_json=False)
    scheduler = equip(app, "")
    set_up_logging()
    logger = logging.getLogger("quorate.celery")
    if app.quorate_application is None:
        scheduler.name = spec
        client, thread = scheduler.sync_parts()
        stored = thread.run(scheduler.sync_schedules(client))
        text = "%d schedules are stored. No process is needed for them: %s"
        logger.info(text, len(stored), AT_ONCE)
    else:
        logger.info("Deploys store the schedules. No process is needed for them: %s", AT_ONCE)
    beat = Beat(app)
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(signum, lambda signum, frame: beat.stop())
    beat.run()
    return 0
