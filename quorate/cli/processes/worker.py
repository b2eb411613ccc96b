"""`quorate worker [module:app]`: runs one worker process until a signal or a drain ends it."""

from __future__ import annotations

import argparse
import gc
import importlib
import logging
import math
import os
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ... import extend
from ...clients.texts.log_lines import configure
from ...wire.parsing.variables import bare
from ..options import (
    UsageError,
    amounts_of,
    command,
    option,
    pairs_of,
    queue_names,
    seconds,
    size,
)
from . import container_options, engine_options, log_options, metrics, price_options
from .first_process import begin_anew, leave_first_place, say_left

if TYPE_CHECKING:
    from ...application.app import Scheduler
    from ...application.worker_defaults import WorkerDefaults, WorkerFlags
    from ...executors.fork_server import ForkServer
    from ...worker import Worker

logger = logging.getLogger("quorate.worker")

HERE = str(Path(__file__).parents[2])  # this package
SPARE_SECONDS = 0.5  # for a worker that ends by itself just in time
EXIT_FAILED = 1
EXIT_ABORTED = 130


def add(parser: argparse.ArgumentParser) -> None:
    """Declares the command."""
    command(parser, run, ["--nodes", "--key-file"])
    parser.add_argument(
        "app",
        nargs="?",
        help="module:name of a Scheduler, or of a Celery of quorate.celery; without it only the "
        "built-in tasks",
    )
    add_options(parser)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Those of every command that runs a worker."""
    option(parser, "--slots", type=int, help="jobs at the same time (16)")
    option(
        parser,
        "--processes",
        type=_process_count,
        help="run plain functions in so many processes, not threads: for work that computes, or "
        "may crash; then this is the number of slots, too. `auto`: one per core",
    )
    option(
        parser,
        "--process-jobs-max",
        type=int,
        help="replace a process after so many jobs (1000); 0: never",
    )
    option(
        parser,
        "--process-memory-max",
        type=size,
        help="replace a process that holds more memory after a job, such as 500MB; 0: never (0)",
    )
    option(parser, "--no-command", action="store_true", help="do not run the task `command`")
    option(parser, "--no-http", action="store_true", help="do not run the task `http`")
    option(parser, "--command-queues", help="take the task `command` from these queues only")
    option(parser, "--http-queues", help="take the task `http` from these queues only")
    container_options.add(parser)
    engine_options.add(parser)
    option(
        parser,
        "--http-to",
        default="any",
        help="where the task `http` may connect to: any (but where clouds hand out credentials), "
        "public, or networks like 10.2.0.0/16, separated by commas (any)",
    )
    option(
        parser,
        "--sandbox",
        action="store_true",
        help="commands, and functions that have a process, have no network and write to temporary "
        "files only (Linux)",
    )
    what = "of each command, and of each function that has a process"
    option(parser, "--job-memory-max", type=size, default=0, help=f"memory {what}, such as 1GB")
    option(parser, "--job-cpu-max", type=seconds, default=0, help=f"CPU time {what}, such as 10min")
    option(parser, "--job-files-max", type=int, default=0, help=f"open files {what}")
    option(parser, "--job-file-size-max", type=size, default=0, help=f"size of files {what}")
    option(
        parser,
        "--restart",
        action="store_true",
        help="start the worker again if a task or the system has killed it; always so with "
        "--processes",
    )
    option(
        parser,
        "--large-outputs",
        metavar="ADDRESS",
        help="where large outputs go, such as s3://bucket/outputs or file:///shared/outputs",
    )
    metrics.add_option(parser)
    option(parser, "--queues", help="queues to serve, separated by commas")
    option(parser, "--name", scope="worker", help="how the worker is shown (host-pid)")
    option(
        parser,
        "--label",
        action="append",
        metavar="NAME=VALUE",
        help="what jobs may require or avoid, as zone=eu; may be given more than once",
    )
    option(
        parser,
        "--resource",
        action="append",
        metavar="NAME=AMOUNT",
        help="what jobs may take, as gpu=2; may be given more than once",
    )
    price_options.add(parser)
    option(parser, "--release", help="of the code, as 4f2c: for jobs that ask for the same")
    option(
        parser,
        "--outbox",
        action="append",
        metavar="DATABASE",
        help="hand on the jobs that transactions have left there, such as postgresql://host/shop; "
        "may be given more than once",
    )
    option(
        parser,
        "--protocol",
        choices=("stream", "poll"),
        default="stream",
        help="WebSocket stream or HTTP long-poll (stream)",
    )
    option(
        parser,
        "--grace-seconds",
        type=seconds,
        help="how long running jobs may go on after a signal (5)",
    )
    log_options.add(parser)


def _process_count(text: str) -> int:
    if text != "auto":
        try:
            return int(text)
        except ValueError:
            raise argparse.ArgumentTypeError(f"{text!r} is neither a number nor auto") from None
    if hasattr(os, "sched_getaffinity"):  # Linux: those that this process may use
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def run(args: argparse.Namespace) -> int:
    """Runs the worker; 0 after a clean leave."""
    queues = queue_names(args.queues or None)  # then `default`
    configure(args.log_level.upper(), is_json=args.log_format == "json")
    leave_first_place(restarts=args.restart or bool(args.processes))
    try:
        return _work(args, queues)
    finally:
        say_left()


def _work(args: argparse.Namespace, queues: list[str] | None) -> int:
    from ...errors import QuorateError
    from ...executors import JobLimits
    from ...worker import DEFAULT_GRACE_SECONDS, Worker, WorkerAborted
    from ...worker.bound import RISKS, unconfined, what_strangers_may

    nodes = getattr(args, "nodes", None) or bare(os.environ.get("QUORATE_NODES", "")) or None
    app = _application(args, nodes)
    forks = app is not None and app._prepare_worker(_flags(args, queues))
    said = _said(args, app)
    labels = pairs_of(args.label, "--label", "zone=eu")
    resources = amounts_of(args.resource)
    asked = {
        name: queue_names(getattr(args, f"{name}_queues"), f"--{name}-queues") for name in RISKS
    }
    bound = {name: queues for name, queues in asked.items() if queues}
    worker: Worker | None = None

    async def main() -> None:
        nonlocal worker
        try:
            worker = Worker(
                app,
                nodes=nodes,
                slots=said.slots,
                processes=said.processes,
                process_jobs_max=1000 if said.process_jobs_max is None else said.process_jobs_max,
                process_memory_max=said.process_memory_max or 0,
                log_prints=args.log_prints,
                limits=JobLimits(
                    args.job_memory_max,
                    math.ceil(args.job_cpu_max),
                    args.job_files_max,
                    args.job_file_size_max,
                ),
                sandbox=args.sandbox,
                without=[name for name in RISKS if getattr(args, f"no_{name}", False)],
                built_in_queues=bound,
                http_to=args.http_to,
                containers=container_options.rules_of(args),
                engines=engine_options.engines_of(args),
                queues=queues,
                name=args.name,
                labels=labels,
                resources=resources,
                **price_options.said(args),
                protocol=args.protocol,
                grace=DEFAULT_GRACE_SECONDS if said.grace_seconds is None else said.grace_seconds,
                large_outputs=args.large_outputs,
            )
        except ValueError as error:
            raise UsageError(str(error)) from error
        metrics.serve(args.metrics, worker)
        worker.restarts, worker.fork_server = True, fork_server
        worker.on_hurry = partial(_end_in_time, worker)
        for sentence in what_strangers_may([worker, *worker.beside]):
            logger.info("%s", sentence)
        if worker.sandbox and (free := unconfined(worker)):
            logger.warning("no sandbox holds %s: they have no process each", ", ".join(free))
        try:
            async with _relays(args.outbox, app, nodes):
                await worker.run(handle_signals=True)
        finally:
            _end_in_time(worker)
            if app is not None:
                await app.client.close()

    gc.collect()
    gc.freeze()  # what was imported stays: looking through it again and again costs every job
    fork_server = _fork_server(args) if forks and said.processes else None
    try:
        _run_fast(main())
    except WorkerAborted as error:
        print(f"quorate: {error}", file=sys.stderr, flush=True)
        _exit_now(EXIT_ABORTED)
    except QuorateError:
        if worker is None or not worker.needs_restart:
            raise
    if worker is not None and worker.needs_restart:
        _start_anew()
    _exit_if_threads_remain()
    return 0


def _application(args: argparse.Namespace, nodes: str | None) -> Scheduler | None:
    """Loads it with the worker's settings, because its jobs submit others and wait for them."""
    for name in ("large_outputs", "release"):
        if value := getattr(args, name):
            os.environ[f"QUORATE_{name.upper()}"] = value
    app = load_app(args.app) if args.app else None
    if app is not None and nodes:
        app.use_nodes(nodes)
    return app


def _flags(args: argparse.Namespace, queues: list[str] | None) -> WorkerFlags:
    from ...application.worker_defaults import WorkerFlags

    return WorkerFlags(name=args.name, queues=queues, slots=args.slots, processes=args.processes)


def _fork_server(args: argparse.Namespace) -> ForkServer | None:
    """None where forking is unsafe. A forked process would bring open files and connections into
    the sandbox, and the system libraries of macOS crash after a fork."""
    if args.sandbox or sys.platform == "darwin":
        return None
    from ...executors.fork_server import ForkServer
    from ...executors.process_child import serve

    return ForkServer(serve)


def _said(args: argparse.Namespace, app: Scheduler | None) -> WorkerDefaults:
    """The flags, and for the others what the application wants."""
    from ...application.worker_defaults import WorkerDefaults

    wanted = WorkerDefaults() if app is None else app.worker_defaults
    names = WorkerDefaults.__struct_fields__
    said = {name: value for name in names if (value := getattr(args, name)) is not None}
    if said.keys() & {"slots", "processes"}:  # one of them decides about both
        wanted = replace(wanted, slots=None, processes=None)
    return replace(wanted, **said)


@asynccontextmanager
async def _relays(
    databases: list[str] | None, app: Scheduler | None, nodes: str | None
) -> AsyncIterator[None]:
    """Beside the worker."""
    async with AsyncExitStack() as relays:
        for database in databases or ():
            make_relay = extend.hook("outbox.relay")
            try:
                await relays.enter_async_context(make_relay(database, app, nodes=nodes))
            except ValueError as error:
                raise UsageError(f"--outbox: {error}") from None
        yield


def _run_fast(work: Coroutine[Any, Any, None]) -> None:
    """On uvloop where it is installed. Only the end of `work` ends it: what a job does beside its
    own coroutine may stop the loop, as `sys.exit()` in a task of a TaskGroup does."""
    import asyncio

    new_loop = None
    with suppress(ImportError):
        import uvloop

        new_loop = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=new_loop) as runner:
        loop = runner.get_loop()
        task = loop.create_task(work)
        task.add_done_callback(lambda _: loop.stop())
        while not task.done():
            how = "loop.stop()"
            try:
                loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                    raise  # Ctrl-C before the worker listens for it
                how = repr(error)
            if not task.done():
                logger.warning("a job has stopped the event loop by %s: going on", how)
        task.result()


def _start_anew() -> None:
    """The same program in the same process: what hung in a thread ends here."""
    _flush()
    begin_anew()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def _end_in_time(worker: Worker) -> None:
    """Hooks may wait for what hangs, as the pool of a database does for its connections. At its end
    Python waits for threads, processes and exit handlers that tasks have left behind."""
    import threading

    def end() -> None:
        if worker.needs_restart:
            _start_anew()
        logger.warning("ending without a hook, thread, process or exit handler that does not end")
        _exit_now(0 if worker.has_left else EXIT_FAILED)

    timer = threading.Timer(worker.left_seconds() + SPARE_SECONDS, end)
    timer.daemon = True
    timer.start()


def _exit_if_threads_remain() -> None:
    """A job's thread that ignores its stop flag would keep the interpreter alive for ever."""
    import threading

    if any(thread.name.startswith("quorate-job") for thread in threading.enumerate()):
        _exit_now(0)


def _exit_now(code: int) -> None:
    _flush()
    say_left()
    os._exit(code)


def _flush() -> None:
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()


def _where(error: BaseException) -> str:
    """The innermost place in a file of the user's; a syntax error says its own."""
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith((HERE, "<frozen"))
    ]
    if isinstance(error, SyntaxError) or not frames:
        return ""
    return f" ({frames[-1].filename}, line {frames[-1].lineno})"


def load_module(spec: str) -> tuple[ModuleType, str]:
    """Imports `module:name`, without a name `app`. UsageError says what is wrong."""
    from ...application import django_project

    module_name, _, name = spec.partition(":")
    file = Path(module_name)  # as a shell completes it
    if "/" in module_name or (file.suffix == ".py" and file.is_file()):
        is_below = not file.is_absolute() and ".." not in file.parts
        meant = ".".join(file.with_suffix("").parts) if is_below else file.stem
        place = "" if is_below else " in its folder"
        raise UsageError(f"{spec!r} names a file: write {meant}:{name or 'app'}{place}")
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.insert(0, here)
    try:
        django_project.set_up()
        return importlib.import_module(module_name), name or "app"
    except ModuleNotFoundError as error:
        raise UsageError(f"cannot import {module_name!r}: {error}") from error
    except Exception as error:  # whatever the user's module does when it is loaded
        raise UsageError(
            f"cannot import {module_name!r}: {type(error).__name__}: {error}{_where(error)}"
        ) from error


def load_app(spec: str) -> Scheduler:
    """The Scheduler at `module:name`. UsageError says what is wrong."""
    from ...application.carriers import has_scheduler, scheduler_of
    from ...errors import TaskDefinitionError

    module, name = load_module(spec)
    try:
        app = scheduler_of(getattr(module, name, None), module.__name__)
    except TaskDefinitionError as error:
        raise UsageError(str(error)) from error
    except Exception as error:  # modules with tasks that are only imported now
        raise UsageError(
            f"cannot load {spec!r}: {type(error).__name__}: {error}{_where(error)}"
        ) from error
    if app is None:
        found = [each for each, value in vars(module).items() if has_scheduler(value)]
        hint = f": write {module.__name__}:{found[0]}" if found else ""
        raise UsageError(f"{module.__name__} has no Scheduler named {name!r}{hint}")
    app.name = f"{module.__name__}:{name}"
    return app
