"""`quorate alerts` and `quorate channels`: manage alerts and their notification channels."""

from argparse import ArgumentTypeError, Namespace
from collections.abc import Sequence
from typing import get_args

from ..wire.alerts import QUIET_SECONDS, WATCHED, AlertView, seconds_of_day
from ..wire.channels import ChannelView, Kind
from .command_helpers import Printer, add_client_command, table_printer, text_printer
from .dropped_options import add_replace_flag, refuse_dropped_options
from .generated_crud_commands import add_delete, add_list
from .options import (
    Subparsers,
    UsageError,
    add_subcommand,
    option,
    seconds,
    value_or_input_line,
    with_client,
)
from .output import complain, print_done
lazy from ..clients.client import Client

DEFAULT_WINDOW_SECONDS = 600  # A node shows this value for an alert that has set none.
COLUMNS = (
    *("name", "watch", "limit", "queue", "task", "schedule", "checkin", "notify"),
    *("open", "pending"),
)
INCIDENT_COLUMNS = (
    *("id", "alert", "subject", "text", "began_at", "fires_at", "fired_at"),
    *("acknowledged_by", "escalated_at", "over_at"),
)
CHANNEL_COLUMNS = ("name", "kind", "server", "signed", "receivers", "state", "error")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_list(verbs, "alerts", COLUMNS, "list the alerts and the number of open incidents of each")
    add_client_command(verbs, "incidents", run_incidents, "list incidents, newest first")
    description = "acknowledge an incident, which stops its reminders and its escalation"
    acknowledge = add_client_command(verbs, "acknowledge", run_acknowledge, description)
    acknowledge.add_argument(
        "id", help="the alert incident's id, as `quorate alerts incidents` shows it"
    )
    set_parser = add_client_command(verbs, "set", run_set, "create or replace an alert")
    set_parser.add_argument("name")
    set_parser.add_argument("watch", choices=WATCHED)
    set_parser.add_argument(
        "limit",
        type=_parse_threshold,
        help="the threshold at which the alert fires, e.g. 3, 0.05, 5%%, 10min, 3x, 07:00",
    )
    for scope in ("queue", "task", "schedule", "checkin"):
        option(
            set_parser,
            f"--{scope}",
            scope="alert",
            help=f"watch only this {scope}; * watches each {scope} separately",
        )
    option(
        set_parser,
        "--problem",
        scope="alert",
        choices=["*"],
        help="for problems: * opens a separate incident for each problem, such as a missing node",
    )
    option(
        set_parser,
        "--notify",
        scope="alert",
        action="append",
        help="a channel to notify; may be repeated",
    )
    option(
        set_parser,
        "--window",
        scope="alert",
        type=seconds,
        help="the period for failure_rate, slowdown, failure_spike and workers_lost (default: "
        "10min)",
    )
    option(
        set_parser,
        "--escalate-to",
        scope="alert",
        action="append",
        help="a channel to notify if nobody acknowledges the alert in time; may be repeated",
    )
    option(
        set_parser,
        "--escalate-after",
        scope="alert",
        type=seconds,
        help="how long the alert may stay unacknowledged before it escalates, e.g. 15min",
    )
    option(
        set_parser,
        "--for",
        scope="alert",
        type=seconds,
        help="fire only after the condition has lasted this long (default: 0)",
    )
    option(
        set_parser,
        "--quiet",
        scope="alert",
        type=seconds,
        help="resolve the alert's incident after the condition has been absent this long "
        "(default: 5min)",
    )
    option(
        set_parser,
        "--note",
        scope="alert",
        help="text to include in every notification, such as what to do",
    )
    add_replace_flag(set_parser)
    add_delete(verbs, "alerts", "delete an alert")


def add_channels(verbs: Subparsers) -> None:
    """Adds the subcommands of `quorate channels`."""
    add_list(verbs, "channels", CHANNEL_COLUMNS, "list the channels; their addresses are not shown")
    set_parser = add_subcommand(verbs, "set", run_set_channel, "create or replace a channel")
    test = add_subcommand(verbs, "test", run_test, "send a test notification")
    add_delete(verbs, "channels", "delete a channel that no alert uses")
    for parser in (set_parser, test):
        parser.add_argument("name")
    set_parser.add_argument("kind", choices=get_args(Kind))
    option(
        set_parser,
        "--url",
        scope="channel",
        help=(
            "the URL to send notifications to, secret://NAME, or - to read it from standard input"
        ),
    )
    option(
        set_parser,
        "--secret",
        scope="channel",
        help=(
            "the signing secret of a webhook, or the routing key of pagerduty; accepts "
            "secret://NAME and - like --url"
        ),
    )
    option(set_parser, "--from", scope="channel", help="for email: the sender's address")
    option(
        set_parser,
        "--to",
        scope="channel",
        action="append",
        help="for email: a recipient's address; may be repeated",
    )
    add_replace_flag(set_parser)


def _parse_threshold(text: str) -> float:
    """Parses a threshold: a number, a factor, a percentage, a duration or a time of day."""
    if ":" in text:
        try:
            return seconds_of_day(text)
        except ValueError as error:
            raise ArgumentTypeError(str(error)) from None
    try:
        if text.endswith("x"):
            return float(text.removesuffix("x"))
        return float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    except ValueError:
        return seconds(text)


async def run_incidents(client: Client, args: Namespace) -> Printer:
    """Runs `quorate alerts incidents`."""
    return table_printer([view async for view in client.alerts.incidents()], INCIDENT_COLUMNS)


async def run_acknowledge(client: Client, args: Namespace) -> Printer:
    """Runs `quorate alerts acknowledge`."""
    view = await client.alerts.acknowledge(args.id)
    return text_printer(
        f"incident {view.id} of alert {view.alert} is acknowledged by {view.acknowledged_by}",
        {"id": view.id, "acknowledged_by": view.acknowledged_by},
    )


async def run_set(client: Client, args: Namespace) -> Printer:
    """Runs `quorate alerts set`."""
    if bool(args.escalate_to) != (args.escalate_after is not None):
        raise UsageError("give --escalate-to and --escalate-after together")
    await refuse_dropped_options(
        args, lambda: client.alerts.get(args.name), lambda stored: _dropped_of_alert(stored, args)
    )
    quiet = QUIET_SECONDS if args.quiet is None else args.quiet
    view = await client.alerts.set(
        args.name,
        args.watch,
        args.limit,
        queue=args.queue,
        task=args.task,
        schedule=args.schedule,
        notify=args.notify or (),
        window=args.window,
        lasting=getattr(args, "for") or 0,
        quiet=quiet,
        note=args.note or "",
        checkin=args.checkin,
        escalate_to=args.escalate_to or (),
        escalate_after=args.escalate_after,
        problem=args.problem,
    )
    recipients = ", ".join(view.notify) or "nobody, because no --notify was given"
    if view.escalation is not None:
        recipients += f"; it escalates to {', '.join(view.escalation.notify)}"
    return text_printer(
        f"alert {view.name} is stored and notifies {recipients}", {"name": view.name}
    )


def _dropped_of_alert(stored: AlertView, args: Namespace) -> dict[str, object]:
    is_stored = {
        "queue": stored.queue,
        "task": stored.task,
        "schedule": stored.schedule,
        "checkin": stored.checkin,
        "problem": stored.problem,
        "notify": stored.notify,
        "window": stored.window_seconds not in (None, DEFAULT_WINDOW_SECONDS),
        "escalate_to": stored.escalation,
        "escalate_after": stored.escalation,
        "for": stored.for_seconds,
        "quiet": stored.quiet_seconds != QUIET_SECONDS,
        "note": stored.note,
    }
    omitted = (name for name in is_stored if getattr(args, name) is None)
    return {f"--{name.replace('_', '-')}": is_stored[name] for name in omitted}


def _dropped_of_channel(channels: Sequence[ChannelView], args: Namespace) -> dict[str, object]:
    """Lists only the optional settings. The cluster refuses a channel without a required one."""
    stored = next((each for each in channels if each.name == args.name), None)
    if stored is None:
        return {}
    return {
        "--url": stored.server and args.url is None,
        "--secret": stored.signed and args.secret is None,
    }


def run_set_channel(args: Namespace) -> int:
    """Runs `quorate channels set`."""
    if args.url == args.secret == "-":
        raise UsageError("only one of --url and --secret can be read from standard input")
    url = args.url and value_or_input_line(args.url)
    secret = args.secret and value_or_input_line(args.secret)
    sender = getattr(args, "from")

    async def store(client: Client) -> None:
        await refuse_dropped_options(
            args, client.channels.list, lambda channels: _dropped_of_channel(channels, args)
        )
        await client.channels.set(
            args.name, args.kind, url=url, secret=secret, sender=sender, receivers=args.to
        )

    with_client(args, store)
    text = f"channel {args.name} is stored; test it with: quorate channels test {args.name}"
    print_done(args, text, {"name": args.name})
    return 0


def run_test(args: Namespace) -> int:
    """Runs `quorate channels test`."""
    view = with_client(args, lambda client: client.channels.test(args.name))
    if not view.delivered:
        complain(f"the test notification was not delivered: {view.detail}")
        return 1
    print_done(args, f"delivered: {view.detail}", {"name": args.name, "detail": view.detail})
    return 0
