"""`quorate limits`: concurrency limits, rate limits, budgets and circuit breakers per key."""

from argparse import ArgumentParser, Namespace

from .command_helpers import Printer, add_client_command, table_printer, text_printer, to_dicts
from .dropped_options import add_replace_flag, refuse_dropped_options
from .limit_cells import Row, budget_text, declared_limits_text, fill_limit_cells
from .options import Subparsers, UsageError, option
from .output import wants_json
from .queues_and_tasks import (
    OVERRIDE_HELP,
    add_adaptive_option,
    add_breaker_options,
    add_limit_options,
    add_open_close_options,
    breaker_text,
    limits_from_args,
    limits_text,
)
lazy from ..clients.client import Client
lazy from ..clients.resources.limits import LimitView

DEFAULT_PROBE_SECONDS = 30  # A node shows this value for a breaker that has set none.
COLUMNS = (
    "key",
    "value",
    "concurrency",
    "rate",
    "burst",
    "weight",
    "running",
    "paused",
    "breaker",
    "breaker_opened_at",
    "note",
)
BUDGET_COLUMNS = ("budget", "spent", "left", "resets_at")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_client_command(verbs, "list", run_list, "list the limits of keys")
    show = add_client_command(
        verbs, "show", run_show, "show the limits of a key or value, and what is left of its budget"
    )
    set_parser = add_client_command(
        verbs, "set", run_set, "set limits for each value of a key, or for one value"
    )
    set_parser.epilog = OVERRIDE_HELP
    add_limit_options(set_parser)
    add_adaptive_option(set_parser)
    add_breaker_options(set_parser)
    _add_budget_options(set_parser)
    set_parser.add_argument(
        "--weight",
        type=int,
        help="the relative share in queues that are shared fairly by this limit key (default: 1)",
    )
    add_replace_flag(set_parser)
    delete = add_client_command(verbs, "delete", run_delete, "delete a limit")
    pause = add_client_command(
        verbs, "pause", run_pause, "stop starting the jobs of one key value; running jobs continue"
    )
    resume = add_client_command(
        verbs, "resume", run_resume, "resume starting the jobs of one key value"
    )
    breaker_parser = add_client_command(
        verbs, "breaker", run_break, "open or close the circuit breaker of one key value"
    )
    for parser in (pause, resume, breaker_parser):
        parser.add_argument("key", help="the name of the limit key, e.g. customer")
        parser.add_argument("value")
    add_open_close_options(breaker_parser)
    option(pause, "--note", scope="queue", help="the reason, which is shown to other users")
    for parser in (show, set_parser, delete):
        parser.add_argument("key", help="the name of the limit key, e.g. customer")
        parser.add_argument(
            "value",
            nargs="?",
            help="one value of the limit key; if omitted, the limit applies to each value "
            "separately",
        )


def _add_budget_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--budget",
        help="the most costs per hour, day or month, e.g. 100000/d or 3000000/month; none removes "
        "the budget (default: the budget stays)",
    )
    parser.add_argument(
        "--timezone",
        help="the time zone of the budget's periods (default: as in the overridden budget, or UTC)",
    )
    parser.add_argument(
        "--when-spent",
        choices=("wait", "fail"),
        help="whether further jobs wait for the next period or fail (default: as in the "
        "overridden budget, or wait)",
    )


def _table(limits: list[Row], args: Namespace) -> Printer:
    for limit in () if wants_json(args) else limits:
        fill_limit_cells(limit)
    has_budgets = any(limit["budget"] for limit in limits)
    return table_printer(limits, COLUMNS + BUDGET_COLUMNS if has_budgets else COLUMNS)


async def run_show(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits show`."""
    view = await client.limits.get(args.key, args.value)
    return text_printer("", view) if wants_json(args) else _table(to_dicts([view]), args)


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits list`."""
    return _table(to_dicts(await client.limits.list()), args)


async def run_set(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits set`."""
    if args.budget is None and (args.timezone or args.when_spent):
        raise UsageError("--timezone and --when-spent need --budget: give the budget too")
    limits = limits_from_args(args, needed=args.weight is None and args.budget is None)
    if args.weight is not None:
        limits["weight"] = args.weight
    if limits and not any(limits.values()):
        raise UsageError(
            "these flags set no limit for the limit key, so nothing was changed: use `quorate "
            "limits delete` to remove its limits"
            if args.budget is None
            else "--budget cannot be combined with flags that only remove limits, so nothing was "
            "changed: use `quorate limits delete`, and then set the budget"
        )
    if limits:  # A command with only a budget keeps the other limits.
        await refuse_dropped_options(
            args,
            lambda: client.limits.get(args.key, args.value),
            lambda stored: _dropped(stored, args),
        )
    for name in ("budget", "timezone", "when_spent"):
        limits[name] = getattr(args, name)
    view = await client.limits.set(args.key, args.value, **limits)
    share = [f"has a weight of {view.weight}"] if view.weight else []
    budget = [f"has a budget of {budget_text(vars(view))}"] if view.budget else []
    text = " and ".join(filter(None, [limits_text(view), *budget, *share]))
    return text_printer(f"{_subject(args)} {text}{declared_limits_text(vars(view))}", view)


def _dropped(stored: LimitView, args: Namespace) -> dict[str, object]:
    dropped: dict[str, object] = {
        f"--{name}": getattr(stored, name) or name in stored.unlimited
        for name in ("concurrency", "rate", "burst", "weight", "breaker", "adaptive")
        if getattr(args, name) is None
    }
    if args.probe_seconds is None:
        dropped["--probe-seconds"] = stored.probe_seconds not in (None, DEFAULT_PROBE_SECONDS)
    return dropped


async def run_pause(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits pause`."""
    note = args.note or ""
    view = await client.limits.pause(args.key, args.value, note=note)
    return text_printer(
        f"{_subject(args)} is paused; {view.running} jobs still run", {"paused": True}
    )


async def run_resume(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits resume`."""
    await client.limits.resume(args.key, args.value)
    return text_printer(f"{_subject(args)} is resumed", {"paused": False})


async def run_break(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits breaker`."""
    if args.state == "close":
        view = await client.limits.close_breaker(args.key, args.value)
    else:
        view = await client.limits.open_breaker(args.key, args.value, note=args.note or "")
    text = f"jobs with {_subject(args)} {breaker_text(args.state)}"
    return text_printer(text, view)


async def run_delete(client: Client, args: Namespace) -> Printer:
    """Runs `quorate limits delete`."""
    await client.limits.delete(args.key, args.value)
    declared = declared_limits_text(vars(await client.limits.get(args.key, args.value)))
    text = f"has no override{declared}" if declared else "has no limit of its own"
    return text_printer(f"{_subject(args)} {text}", {"key": args.key})


def _subject(args: Namespace) -> str:
    return f"{args.key} {args.value}" if args.value else f"each {args.key}"
