"""`quorate events`: send events, and manage the rules that start jobs on events."""

import argparse
from typing import Any

lazy import msgspec

from ..errors import NotFound
from ..wire import decoders
from .command_helpers import Printer, add_client_command, table_printer, text_printer
from .options import Subparsers, UsageError, add_subcommand, option, parse_json_arg, with_client
from .output import format_count, print_done
from .triggered_job_options import add_triggered_job_flags, triggered_job_from_args
lazy from ..clients.client import Client
lazy from ..wire.workflows import WhenRequest

COLUMNS = ("name", "event", "job", "when")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    send = add_subcommand(
        verbs, "send", run_send, "send an event to all steps and rules that wait for it"
    )
    send.add_argument("name", help="the event name that steps wait for, e.g. payment:42")
    option(
        send,
        "--payload",
        scope="events",
        help="JSON that the waiting steps receive, or - to read it from stdin",
    )
    option(
        send,
        "--ttl",
        scope="events",
        help="how long the event is kept for steps that wait later (default: 1d, and longer for "
        "workflow runs that exist already)",
    )
    on_parser = add_client_command(
        verbs, "on", run_on, "create a rule that starts a job for each matching event"
    )
    on_parser.add_argument("event", help="an event name, or a prefix such as payment:*")
    on_parser.add_argument(
        "task",
        help="the task to start; it receives the event's name as `event` and its payload as `body`",
    )
    option(on_parser, "--id", scope="events", help="the id of the rule (default: the task's name)")
    option(
        on_parser,
        "--when",
        scope="events",
        action="append",
        metavar="FIELD=JSON",
        help=(
            "only events whose payload has this value, e.g. currency=EUR or /total=5; may be "
            "repeated"
        ),
    )
    add_triggered_job_flags(on_parser, "events")
    option(
        on_parser,
        "--past",
        scope="events",
        action="store_true",
        help="also start jobs for past events that are still kept, up to the last 1,000",
    )
    add_client_command(verbs, "rules", run_rules, "list the rules")
    off_parser = add_client_command(verbs, "off", run_off, "delete a rule")
    off_parser.add_argument("id")


async def run_on(client: Client, args: argparse.Namespace) -> Printer:
    """Runs `quorate events on`."""

    try:
        when = decoders.convert([_condition(text) for text in args.when or ()], list[WhenRequest])
    except msgspec.ValidationError as error:
        raise UsageError(f"the value of --when is invalid: {error}") from None
    job = triggered_job_from_args(args)
    if args.id is None:
        await _require_same_event(client, args.task, args.event)
    view = await client.rules.set(args.id or args.task, args.event, job, when, past=args.past)
    return text_printer(f"events {view.event} start task {args.task}", view)


async def _require_same_event(client: Client, name: str, event: str) -> None:
    """Raises UsageError if a rule with this name already exists for another event. The user
    probably wants a second rule, and not to replace the existing rule."""
    try:
        old = await client.rules.get(name)
    except NotFound:
        return
    if old.event != event:
        raise UsageError(
            f"rule {name} already starts this task on events {old.event}: give the new "
            f"rule its own --id, or pass --id {name} to replace the old rule"
        )


def _condition(text: str) -> dict[str, Any]:
    """Parses a --when condition such as `total=5` or `currency=EUR`."""

    name, equals, value = text.partition("=")
    if not (name and equals):
        raise UsageError(f"--when takes FIELD=JSON, not {text!r}")
    try:
        parsed_value = msgspec.json.decode(value)
    except msgspec.DecodeError:
        parsed_value = value
    return {
        "op": "==",
        "value": parsed_value,
        "pointer": name if name.startswith("/") else f"/{name}",
    }


async def run_rules(client: Client, args: argparse.Namespace) -> Printer:
    """Runs `quorate events rules`."""
    return table_printer(await client.rules.list(), COLUMNS)


async def run_off(client: Client, args: argparse.Namespace) -> Printer:
    """Runs `quorate events off`."""
    await client.rules.delete(args.id)
    return text_printer(f"rule {args.id} is deleted", {"id": args.id, "deleted": True})


def run_send(args: argparse.Namespace) -> int:
    """Runs `quorate events send`."""

    payload = msgspec.UNSET if args.payload is None else parse_json_arg(args.payload)
    sent = with_client(args, lambda client: client.events.send(args.name, payload, ttl=args.ttl))
    summary = (
        f"event {sent.name} reached {format_count(sent.delivered, 'step')} "
        f"and started {format_count(len(sent.job_ids), 'job')}"
    )
    data = {"name": sent.name, "delivered": sent.delivered, "job_ids": sent.job_ids}
    print_done(args, summary, data)
    return 0
