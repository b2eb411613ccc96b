"""`quorate queues ...` and `quorate tasks ...`: what waits, and what is paused or limited."""

from __future__ import annotations

import argparse
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from .answers import Shown, ask, done, item, plain, rows
from .irreversible import goes_on, is_watched, yes_option
from .options import Commands, UsageError, leaf, option, seconds, with_client
from .output import print_done, wants_json
from .progress import progress
from .simple import add_list, add_show
from .undo import way_back_for_many

if TYPE_CHECKING:
    from ..clients.client import Client

COLUMNS = (
    "name", "ready", "scheduled", "retrying", "running", "oldest_ready_seconds", "paused",
    "jobs_max", "concurrency", "rate", "fair_by", "sticky_by", "weight",
    "note",
)  # fmt: skip
TASK_COLUMNS = (
    "name", "paused", "paused_at", "concurrency", "rate", "breaker", "breaker_opened_at", "note",
    "default_queue", "options",
)  # fmt: skip
PURGED_IN_PART = "purge it again for the rest; `quorate undo --list` has what was done until then"


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    add_list(verbs, "queues", COLUMNS, "list queues")
    add_show(verbs, "queues", "what waits in a queue, and whether it is paused")
    pause = ask(verbs, "pause", run_pause, "start nothing more of a queue; what runs goes on")
    resume = ask(verbs, "resume", run_resume, "start jobs of a queue again")
    bound = ask(verbs, "limit", run_limit, "how many jobs of a queue wait, run, or start in a time")
    purge = leaf(verbs, "purge", run_purge, "cancel all that is pending in a queue")
    yes_option(purge)
    for parser in (pause, resume, bound, purge):
        parser.add_argument("name")
    bound.add_argument(
        "jobs_max", metavar="JOBS", nargs="?", help="pending ones: a number, or none for no bound"
    )
    limit_options(bound)
    bound.add_argument("--weight", metavar="N", help="so many times as much as others, or none")
    share = ask(verbs, "share", run_share, "let the values of a key share a queue fairly")
    stick = ask(verbs, "stick", run_stick, "send the same value of a key to the same worker")
    for parser in (share, stick):
        parser.add_argument("name")
        parser.add_argument("key", help="as jobs name it: customer; or none")
    order = ask(verbs, "order", run_order, "which jobs of a queue come first")
    order.add_argument("name")
    order.add_argument(
        "--aging", metavar="TIME", help="a job gets one priority more urgent each time, or none"
    )
    order.add_argument(
        "--by-deadline", choices=("yes", "no"), help="the earliest deadline of a priority first"
    )
    option(pause, "--note", scope="queue", help="why, for whoever wonders")


def add_tasks(verbs: Commands) -> None:
    """Declares the verbs of `tasks`."""
    ask(verbs, "list", run_tasks, "list the tasks that are paused, limited or have options")
    show = ask(verbs, "show", run_show_task, "the declared options, pause and limits of a task")
    forget = ask(verbs, "forget", run_forget_task, "delete the declared options of a task")
    limit_task = ask(verbs, "limit", run_limit_task, "how many jobs of a name run, or start")
    pause_task = ask(verbs, "pause", run_pause_task, "start no more jobs of a name")
    resume_task = ask(verbs, "resume", run_resume_task, "start jobs of a name again")
    limit_options(limit_task)
    breaker_options(limit_task)
    break_task = ask(verbs, "breaker", run_break_task, "hold jobs back until one succeeds")
    break_task.add_argument("name")
    open_options(break_task)
    for parser in (show, forget, pause_task, resume_task, limit_task):
        parser.add_argument("name")
    option(pause_task, "--note", scope="queue", help="why, for whoever wonders")


async def run_pause(client: Client, args: Namespace) -> Shown:
    """quorate queues pause"""
    view = await client.queues.pause(args.name, note=args.note)
    return done(f"queue {view.name} is paused; {view.running} jobs still run", view)


async def run_resume(client: Client, args: Namespace) -> Shown:
    """quorate queues resume"""
    view = await client.queues.resume(args.name)
    return done(f"queue {view.name} goes on, with {view.ready} jobs ready", view)


async def run_limit(client: Client, args: Namespace) -> Shown:
    """quorate queues limit"""
    limits = limits_of(args, needed=args.jobs_max is None and args.weight is None)
    if args.weight is not None:
        limits["weight"] = _count(args.weight)
    if args.jobs_max is not None:
        limits["jobs_max"] = _count(args.jobs_max)
    view = await client.queues.change(args.name, **limits)
    bound = f"takes up to {view.jobs_max} pending jobs" if view.jobs_max else ""
    share = f"has a weight of {view.weight}" if view.weight else ""
    said = (
        " and ".join(filter(None, [bound, limits_text(view), share])) or "has no bound of its own"
    )
    return done(f"queue {view.name} {said}", view)


def run_purge(args: Namespace) -> int:
    """quorate queues purge"""
    if is_watched(args):
        view = with_client(args, lambda client: client.queues.get(args.name))
        pending = view.scheduled + view.ready + view.retrying
        if not goes_on(f"cancel {pending} jobs of queue {args.name}"):
            print("nothing was done")
            return 1
    with progress(lambda: PURGED_IN_PART) as tell:
        told = with_client(args, lambda client: client.queues.purged(args.name, tell=tell))
    text = (
        f"cancelled {told.cancelled} jobs of queue {args.name}{way_back_for_many(args, told.undo)}"
    )
    print_done(args, text, {"cancelled": told.cancelled, "undo": told.undo})
    return 0


async def run_tasks(client: Client, args: Namespace) -> Shown:
    """quorate tasks list"""
    found = plain(await client.task_names.list())
    for each in () if wants_json(args) else found:
        each["options"] = "; ".join(filter(None, map(_options_text, each["declared"]))) or None
    return rows(found, TASK_COLUMNS)


def _options_text(declared: dict[str, Any]) -> str:
    """Simple values are shown in full. `quorate tasks show` has the others."""
    return " ".join(
        name if isinstance(value, dict | list) else f"{name}={value}"
        for name, value in declared["options"].items()
    )


async def run_show_task(client: Client, args: Namespace) -> Shown:
    """quorate tasks show"""
    return item(await client.task_names.get(args.name))


async def run_forget_task(client: Client, args: Namespace) -> Shown:
    """quorate tasks forget"""
    await client.task_names.forget(args.name)
    text = f"deleted the options of task {args.name}; its next worker declares them again"
    return done(text, {"name": args.name})


async def run_share(client: Client, args: Namespace) -> Shown:
    """quorate queues share"""
    key = None if args.key == "none" else args.key
    view = await client.queues.change(args.name, fair_by=key)
    how = f"is shared by {view.fair_by}" if view.fair_by else "is served in order"
    return done(f"queue {view.name} {how}", view)


async def run_stick(client: Client, args: Namespace) -> Shown:
    """quorate queues stick"""
    key = None if args.key == "none" else args.key
    view = await client.queues.change(args.name, sticky_by=key)
    key = view.sticky_by
    how = f"the same {key} goes to the same worker" if key else "jobs go to any worker"
    return done(f"queue {view.name}: {how}", view)


async def run_order(client: Client, args: Namespace) -> Shown:
    """quorate queues order"""
    changes: dict[str, Any] = {}
    if args.aging is not None:
        try:
            changes["aging_seconds"] = None if args.aging == "none" else seconds(args.aging)
        except argparse.ArgumentTypeError as error:
            raise UsageError(f"--aging: {error}, or none") from None
    if args.by_deadline is not None:
        changes["by_deadline"] = args.by_deadline == "yes"
    if not changes:
        raise UsageError("say --aging or --by-deadline")
    view = await client.queues.change(args.name, **changes)
    how = [
        f"a job gets one priority more urgent every {view.aging_seconds:g} s"
        if view.aging_seconds
        else "",
        "the earliest deadline of a priority comes first" if view.by_deadline else "",
    ]
    said = " and ".join(filter(None, how)) or "jobs start by priority, the oldest first"
    return done(f"queue {view.name}: {said}", view)


async def run_limit_task(client: Client, args: Namespace) -> Shown:
    """quorate tasks limit"""
    limits = limits_of(args, needed=True)
    view = await client.task_names.change(args.name, **limits)
    return done(f"{view.name} {limits_text(view) or 'has no limit'}", view)


async def run_break_task(client: Client, args: Namespace) -> Shown:
    """quorate tasks breaker"""
    if args.state == "close":
        view = await client.task_names.close_breaker(args.name)
    else:
        view = await client.task_names.open_breaker(args.name, note=args.note or "")
    return done(f"jobs named {view.name} {breaker_text(args.state)}", view)


async def run_pause_task(client: Client, args: Namespace) -> Shown:
    """quorate tasks pause"""
    view = await client.task_names.pause(args.name, note=args.note)
    return done(f"jobs named {view.name} are paused", view)


async def run_resume_task(client: Client, args: Namespace) -> Shown:
    """quorate tasks resume"""
    view = await client.task_names.resume(args.name)
    return done(f"jobs named {view.name} go on", view)


def limit_options(parser: argparse.ArgumentParser) -> None:
    """Those of everything that can be limited."""
    parser.add_argument("--concurrency", metavar="JOBS", help="so many run at a time, or none")
    parser.add_argument("--rate", help="so many start in a time: 100/s, 6000/m, 3/10s, or none")
    parser.add_argument(
        "--burst", metavar="JOBS", help="so many of the rate start at once, or none"
    )


def breaker_options(parser: argparse.ArgumentParser) -> None:
    """Those of what may be down."""
    parser.add_argument(
        "--breaker", metavar="FAILURES", help="so many outages in a row hold jobs back, or none"
    )
    parser.add_argument(
        "--probe-seconds", type=seconds, metavar="S", help="then one job tries every S seconds (30)"
    )


def open_options(parser: argparse.ArgumentParser) -> None:
    """Of a breaker that is set by hand."""
    parser.add_argument("state", choices=("open", "close"), help="open: one job at a time tries")
    option(parser, "--note", scope="queue", help="why, for whoever wonders")


def breaker_text(state: str) -> str:
    return "go on" if state == "close" else "are held back until one succeeds"


def limits_of(args: Namespace, *, needed: bool) -> dict[str, Any]:
    """What the flags say; UsageError when they say nothing that is `needed`."""
    limits: dict[str, Any] = {}
    if args.concurrency is not None:
        limits["concurrency"] = _count(args.concurrency)
    if args.rate is not None:
        limits["rate"] = None if args.rate == "none" else args.rate
    if args.burst is not None:
        limits["burst"] = _count(args.burst)
    if getattr(args, "breaker", None) is not None:
        limits["breaker"] = _count(args.breaker)
    if getattr(args, "probe_seconds", None) is not None:
        limits["probe_seconds"] = args.probe_seconds
    if needed and not limits:
        raise UsageError("say which limit: --concurrency 5 or --rate 100/s, none takes it away")
    return limits


def limits_text(view: Any) -> str:
    """For people."""
    burst = f", {view.burst} at once" if view.burst else ""
    count = view.concurrency
    said = [f"runs {count} job{'s' if count != 1 else ''} at a time"] if count else []
    if view.rate:
        said.append(f"starts {view.rate}{burst}")
    if breaker := getattr(view, "breaker", None):
        said.append(f"is held back after {breaker} outages in a row")
    return " and ".join(said)


def _count(text: str) -> int | None:
    if text == "none":
        return None
    if not text.isdecimal() or not int(text):
        raise UsageError(f"{text!r} is no bound: write a number from 1 on, or none")
    return int(text)
