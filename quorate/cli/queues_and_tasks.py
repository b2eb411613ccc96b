"""`quorate queues` and `quorate tasks`: inspect, pause and limit queues and tasks."""

import argparse
from argparse import Namespace
from typing import Any

from ..wire.limits import UNLIMITED
from .command_helpers import (
    Printer,
    add_client_command,
    add_yes_option,
    is_interactive,
    item_printer,
    table_printer,
    text_printer,
    to_dicts,
    wait_for_abort,
)
from .generated_crud_commands import add_show
from .limit_cells import declared_limits_text, fill_limit_cells
from .options import Subparsers, UsageError, add_subcommand, option, seconds, with_client
from .output import format_count, is_for_person, print_done, print_lines, wants_json
from .progress import progress
from .undo import bulk_undo_hint
lazy from ..clients.client import Client

COLUMNS = (
    "name", "ready", "scheduled", "retrying", "running", "sleeping", "oldest_ready_seconds",
    "paused", "all_paused", "jobs_max", "concurrency", "rate", "burst", "fair_by", "sticky_by",
    "weight", "opens_at", "note",
)  # fmt: skip
TASK_COLUMNS = (
    "name",
    "paused",
    "paused_at",
    "concurrency",
    "rate",
    "burst",
    "breaker",
    "breaker_opened_at",
    "note",
    "default_queue",
    "options",
)
OVERRIDE_HELP = (
    "Each flag overrides the limit that the code declares, until you remove the override. With the "
    "value `unlimited`, --concurrency, --rate and --breaker lift that limit."
)
PURGED_IN_PART = (
    "purge the queue again to cancel the rest; `quorate undo --list` shows what was "
    "cancelled so far"
)


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_client_command(verbs, "list", run_list, "list queues")
    add_show(verbs, "queues", "show a queue's job counts, limits and pause state")
    pause = add_client_command(
        verbs, "pause", run_pause, "stop starting the jobs of a queue; running jobs continue"
    )
    resume = add_client_command(verbs, "resume", run_resume, "resume starting the jobs of a queue")
    limit_parser = add_client_command(
        verbs, "limit", run_limit, "set a queue's size, concurrency and rate limits"
    )
    purge = add_subcommand(verbs, "purge", run_purge, "cancel all pending jobs of a queue")
    add_yes_option(purge)
    for parser in (pause, resume, limit_parser, purge):
        parser.add_argument("name")
    limit_parser.add_argument(
        "jobs_max",
        metavar="JOBS",
        nargs="?",
        help="the maximum number of pending jobs, or none for no limit",
    )
    add_limit_options(limit_parser)
    limit_parser.add_argument(
        "--weight",
        metavar="N",
        help="the queue's share of workers relative to other queues, or none",
    )
    share = add_client_command(
        verbs, "share", run_share, "share a queue fairly among the values of a key"
    )
    stick = add_client_command(
        verbs, "stick", run_stick, "route jobs with the same key value to the same worker"
    )
    for parser in (share, stick):
        parser.add_argument("name")
        parser.add_argument(
            "key", help="the name of the limit key, e.g. customer, or none to turn this off"
        )
    order = add_client_command(
        verbs, "order", run_order, "set the order in which a queue's jobs start"
    )
    order.add_argument("name")
    order.add_argument(
        "--aging",
        metavar="TIME",
        help="raise a waiting job's priority by one level after each such period, or none",
    )
    order.add_argument(
        "--by-deadline",
        choices=("yes", "no"),
        help="within a priority, start the job with the earliest deadline first",
    )
    windows = add_client_command(
        verbs, "windows", run_windows, "start a queue's new jobs only at certain times of day"
    )
    windows.add_argument("name")
    windows.add_argument(
        "windows",
        metavar="WINDOW",
        nargs="+",
        help="local times such as 22:00-06:00 or sat,sun@00:00-24:00; off_peak for 22:00-06:00; or "
        "none to remove the windows",
    )
    windows.add_argument(
        "--timezone", help="the time zone of the windows (default: the present one, or UTC)"
    )
    option(pause, "--note", scope="queue", help="the reason, which is shown to other users")


def add_tasks(verbs: Subparsers) -> None:
    """Adds the subcommands of `quorate tasks`."""
    add_client_command(
        verbs,
        "list",
        run_tasks,
        "list the tasks of current releases, and other tasks with options, limits or a pause",
    )
    show = add_client_command(
        verbs, "show", run_show_task, "show the declared options, pause state and limits of a task"
    )
    forget = add_client_command(
        verbs, "forget", run_forget_task, "delete the declared options of a task"
    )
    limit_task = add_client_command(
        verbs,
        "limit",
        run_limit_task,
        "set a task's concurrency limit, rate limit and circuit breaker, overriding its code",
    )
    pause_task = add_client_command(
        verbs, "pause", run_pause_task, "stop starting the jobs of a task"
    )
    resume_task = add_client_command(
        verbs, "resume", run_resume_task, "resume starting the jobs of a task"
    )
    limit_task.epilog = OVERRIDE_HELP
    add_limit_options(limit_task)
    add_adaptive_option(limit_task)
    add_breaker_options(limit_task)
    break_task = add_client_command(
        verbs, "breaker", run_break_task, "open or close the circuit breaker of a task"
    )
    break_task.add_argument("name")
    add_open_close_options(break_task)
    for parser in (show, forget, pause_task, resume_task, limit_task):
        parser.add_argument("name")
    option(pause_task, "--note", scope="queue", help="the reason, which is shown to other users")


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues list`. A terminal gets one status instead of two pause flags."""
    queues = to_dicts(await client.queues.list())
    if not is_for_person(args):
        return table_printer(queues, COLUMNS)
    for queue in queues:
        own_status = "paused" if queue["paused"] else "active"
        queue["status"] = "paused (all)" if queue["all_paused"] else own_status
    others = (name for name in COLUMNS[1:] if name not in ("paused", "all_paused"))
    return table_printer(queues, ("name", "status", *others))


async def run_pause(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues pause`."""
    view = await client.queues.pause(args.name, note=args.note)
    return text_printer(
        f"queue {view.name} is paused; {format_count(view.running, 'job')} still running", view
    )


async def run_resume(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues resume`."""
    view = await client.queues.resume(args.name)
    if view.all_paused:
        text = f"queue {view.name} is resumed, but its jobs wait until `quorate queues resume '*'`"
        return text_printer(text, view)
    return text_printer(
        f"queue {view.name} is resumed, with {format_count(view.ready, 'job')} ready", view
    )


async def run_limit(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues limit`."""
    limits = limits_from_args(args, needed=args.jobs_max is None and args.weight is None)
    if args.weight is not None:
        limits["weight"] = _parse_limit(args.weight)
    if args.jobs_max is not None:
        limits["jobs_max"] = _parse_limit(args.jobs_max)
    view = await client.queues.change(args.name, **limits)
    size_text = f"takes up to {view.jobs_max} pending jobs" if view.jobs_max else ""
    weight_text = f"has a weight of {view.weight}" if view.weight else ""
    phrases = (
        " and ".join(filter(None, [size_text, limits_text(view), weight_text]))
        or "has no limit of its own"
    )
    return text_printer(f"queue {view.name} {phrases}", view)


def run_purge(args: Namespace) -> int:
    """Runs `quorate queues purge`."""
    pending = None
    if is_interactive(args):
        view = with_client(args, lambda client: client.queues.get(args.name))
        pending = view.scheduled + view.ready + view.retrying + view.sleeping
        if not wait_for_abort(f"cancel {format_count(pending, 'job')} of queue {args.name}"):
            print_lines("nothing was changed")
            return 1
    with progress(lambda: PURGED_IN_PART, pending) as report_progress:
        result = with_client(
            args, lambda client: client.queues.purged(args.name, tell=report_progress)
        )
    undo_hint = bulk_undo_hint(args, result.undo)
    text = f"cancelled {format_count(result.cancelled, 'job')} of queue {args.name}"
    print_done(args, [text, *undo_hint], {"cancelled": result.cancelled, "undo": result.undo})
    return 0


async def run_tasks(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks list`."""
    tasks = to_dicts(await client.task_names.list())
    for task in () if wants_json(args) else tasks:
        task["options"] = "; ".join(filter(None, map(_options_text, task["declared"]))) or None
        fill_limit_cells(task)
    return table_printer(tasks, TASK_COLUMNS)


def _options_text(declared: dict[str, Any]) -> str:
    """Formats a task's declared options as `name=value`. An option whose value is a list or a dict
    appears by name only; `quorate tasks show` prints its value."""
    return " ".join(
        name if isinstance(value, dict | list) else f"{name}={value}"
        for name, value in declared["options"].items()
        if name != "limits"
    )


async def run_show_task(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks show`."""
    return item_printer(await client.task_names.get(args.name))


async def run_forget_task(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks forget`."""
    await client.task_names.forget(args.name)
    text = f"deleted the options of task {args.name}; its next worker declares them again"
    return text_printer(text, {"name": args.name})


async def run_share(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues share`."""
    key = None if args.key == "none" else args.key
    view = await client.queues.change(args.name, fair_by=key)
    description = (
        f"is shared fairly by {view.fair_by}"
        if view.fair_by
        else ("is no longer shared fairly by a key")
    )
    return text_printer(f"queue {view.name} {description}", view)


async def run_stick(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues stick`."""
    key = None if args.key == "none" else args.key
    view = await client.queues.change(args.name, sticky_by=key)
    key = view.sticky_by
    description = (
        f"jobs with the same {key} go to the same worker" if key else "jobs go to any worker"
    )
    return text_printer(f"queue {view.name}: {description}", view)


async def run_windows(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues windows`."""
    changes: dict[str, Any] = {"windows": args.windows}
    if args.windows == ["none"]:
        changes["windows"] = None
    elif args.windows == ["off_peak"]:
        changes["windows"] = "off_peak"
    if args.timezone is not None:
        changes["timezone"] = args.timezone
    try:
        view = await client.queues.change(args.name, **changes)
    except ValueError as error:
        raise UsageError(str(error)) from None
    if not view.windows:
        return text_printer(f"queue {view.name} starts jobs at any time", view)
    state = f"opens at {view.opens_at}" if view.opens_at else "is open now"
    text = f"starts new jobs only within {' and '.join(args.windows)} ({view.timezone})"
    return text_printer(f"queue {view.name} {text}, and {state}", view)


async def run_order(client: Client, args: Namespace) -> Printer:
    """Runs `quorate queues order`."""
    changes: dict[str, Any] = {}
    if args.aging is not None:
        try:
            changes["aging_seconds"] = None if args.aging == "none" else seconds(args.aging)
        except argparse.ArgumentTypeError as error:
            raise UsageError(f"the value of --aging must be a duration or none: {error}") from None
    if args.by_deadline is not None:
        changes["by_deadline"] = args.by_deadline == "yes"
    if not changes:
        raise UsageError("no order was chosen for the queue's jobs: give --aging or --by-deadline")
    view = await client.queues.change(args.name, **changes)
    clauses = [
        f"a waiting job's priority rises by one level every {view.aging_seconds:g} s"
        if view.aging_seconds
        else "",
        "within a priority, the earliest deadline comes first" if view.by_deadline else "",
    ]
    phrases = " and ".join(filter(None, clauses)) or "jobs start by priority, the oldest first"
    return text_printer(f"queue {view.name}: {phrases}", view)


async def run_limit_task(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks limit`."""
    limits = limits_from_args(args, needed=True)
    view = await client.task_names.change(args.name, **limits)
    declared = declared_limits_text(vars(view))
    text = limits_text(view) or ("has no override" if declared else "has no limit")
    return text_printer(f"{view.name} {text}{declared}", view)


async def run_break_task(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks breaker`."""
    if args.state == "close":
        view = await client.task_names.close_breaker(args.name)
    else:
        view = await client.task_names.open_breaker(args.name, note=args.note or "")
    return text_printer(f"jobs named {view.name} {breaker_text(args.state)}", view)


async def run_pause_task(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks pause`."""
    view = await client.task_names.pause(args.name, note=args.note)
    return text_printer(f"jobs named {view.name} are paused", view)


async def run_resume_task(client: Client, args: Namespace) -> Printer:
    """Runs `quorate tasks resume`."""
    view = await client.task_names.resume(args.name)
    return text_printer(f"jobs named {view.name} are resumed", view)


def add_limit_options(parser: argparse.ArgumentParser) -> None:
    """Adds the limit flags that queues, tasks and keys share."""
    parser.add_argument(
        "--concurrency", metavar="JOBS", help="the maximum number of jobs running at once, or none"
    )
    parser.add_argument("--rate", help="the maximum start rate, e.g. 100/s, 6000/m, 3/10s, or none")
    parser.add_argument(
        "--burst", metavar="JOBS", help="how many jobs the rate limit lets start at once, or none"
    )


def add_adaptive_option(parser: argparse.ArgumentParser) -> None:
    """Adds the flag that makes a concurrency limit adaptive."""
    parser.add_argument(
        "--adaptive",
        action=argparse.BooleanOptionalAction,
        help="lower the concurrency limit on outage errors, and raise it again on successes, "
        "between 1 and --concurrency",
    )


def add_breaker_options(parser: argparse.ArgumentParser) -> None:
    """Adds the flags that configure a circuit breaker."""
    parser.add_argument(
        "--breaker",
        metavar="FAILURES",
        help="open the circuit breaker after this many outage failures in a row, or none",
    )
    parser.add_argument(
        "--probe-seconds",
        type=seconds,
        metavar="S",
        help="while the breaker is open, try one job every S seconds (default: 30)",
    )


def add_open_close_options(parser: argparse.ArgumentParser) -> None:
    """Adds the arguments for opening or closing a circuit breaker manually."""
    parser.add_argument(
        "state",
        choices=("open", "close"),
        help="`open` the circuit breaker to hold jobs back and try one at a time until one "
        "succeeds; `close` it to release them",
    )
    option(parser, "--note", scope="queue", help="the reason, which is shown to other users")


def breaker_text(state: str) -> str:
    return "are resumed" if state == "close" else "are held back until one succeeds"


def limits_from_args(args: Namespace, *, needed: bool) -> dict[str, Any]:
    """Returns the limits that the flags set. If `needed` is true, raises UsageError when the flags
    set no limit."""
    limits: dict[str, Any] = {}
    if args.concurrency is not None:
        limits["concurrency"] = _parse_override(args.concurrency)
    if args.rate is not None:
        limits["rate"] = None if args.rate == "none" else args.rate
    if args.burst is not None:
        limits["burst"] = _parse_limit(args.burst)
    if getattr(args, "adaptive", None) is not None:
        limits["adaptive"] = args.adaptive
    if getattr(args, "breaker", None) is not None:
        limits["breaker"] = _parse_override(args.breaker)
    if getattr(args, "probe_seconds", None) is not None:
        limits["probe_seconds"] = args.probe_seconds
    if needed and not limits:
        raise UsageError(
            "give a limit, such as --concurrency 5 or --rate 100/s; the value none removes a limit"
        )
    return limits


def limits_text(view: Any) -> str:
    """Describes the limits of a queue, task or key in words."""
    burst = f", {view.burst} at once" if view.burst else ""
    count = view.concurrency
    phrases = [f"runs {count} job{'s' if count != 1 else ''} at a time"] if count else []
    if getattr(view, "adaptive", False):
        phrases.append("runs fewer after outage errors")
    if view.rate:
        phrases.append(f"starts {view.rate}{burst}")
    if breaker := getattr(view, "breaker", None):
        phrases.append(
            f"is held back by its circuit breaker after {breaker} outage failures in a row"
        )
    phrases += [f"has no {name} limit" for name in getattr(view, "unlimited", ())]
    return " and ".join(phrases)


def _parse_override(text: str) -> int | str | None:
    return text if text == UNLIMITED else _parse_limit(text)


def _parse_limit(text: str) -> int | None:
    if text == "none":
        return None
    if not text.isdecimal() or not int(text):
        raise UsageError(f"{text!r} is not a valid limit: give a number of at least 1, or none")
    return int(text)
