"""`quorate messages`: send messages to the mailboxes of jobs, and inspect those mailboxes."""

from argparse import ArgumentParser, Namespace
from typing import Any

lazy import msgspec

from ..errors import NotFound
from .command_helpers import Printer, add_client_command, table_printer, text_printer
from .options import Subparsers, UsageError, add_subcommand, option, parse_json_arg, with_client
lazy from ..clients.client import Client
lazy from ..clients.job_request_builder import job_request
lazy from ..clients.resources.mailbox_messages import Address, ByKey, Recipient
lazy from ..wire.public_ids import is_public_id

COLUMNS = ("id", "job_id", "topic", "status", "payload", "output", "sent_at")
STATE_COLUMNS = ("name", "payload", "published_at")
SCOPE = "messages"


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    send = add_subcommand(verbs, "send", run_send, "send a message to a job")
    request = add_subcommand(
        verbs, "request", run_request, "send a message and print the function's reply"
    )
    for parser in (send, request):
        _add_address(parser)
        option(
            parser, "--payload", scope=SCOPE, help="the message as JSON, or - to read it from stdin"
        )
        option(
            parser,
            "--topic",
            scope=SCOPE,
            help="the message's topic, by which the function selects the messages that it receives",
        )
        option(
            parser,
            "--submit",
            scope=SCOPE,
            nargs="?",
            const="",
            metavar="JSON",
            help="if no job has the --unique-key, first submit one with this payload",
        )
        option(
            parser,
            "--idempotency-key",
            scope=SCOPE,
            help="repeated calls with the same key send only one message",
        )
    option(
        request, "--timeout", scope=SCOPE, help="how long to wait for the reply (default: no limit)"
    )
    listing = add_client_command(
        verbs, "list", run_list, "list the messages of a job, with their replies"
    )
    _add_address(listing)
    option(listing, "--unread", scope=SCOPE, action="store_true", help="only unread messages")
    add_client_command(
        verbs, "undelivered", run_undelivered, "list messages whose jobs ended before reading them"
    )
    state = add_client_command(
        verbs, "state", run_state, "show the state that a function has published"
    )
    _add_address(state)
    option(state, "--name", scope=SCOPE, help="print only the published value that has this name")
    option(state, "--wait", scope=SCOPE, help="with --name: how long to wait for a first value")


def _add_address(parser: ArgumentParser) -> None:
    parser.add_argument("job", help="the id of the job, or with --unique-key the name of its task")
    option(
        parser, "--unique-key", scope=SCOPE, help="the unique key that the job was submitted with"
    )
    option(parser, "--queue", scope=SCOPE, help="with --unique-key: the queue of the job")


def _address(args: Namespace) -> Address:

    if args.unique_key is not None:
        return ByKey(args.job, args.unique_key, args.queue)
    if args.queue is not None or not (args.job.isdecimal() or is_public_id(args.job)):
        raise UsageError("Give the id of a job, or the name of a task and --unique-key.")
    return str(args.job)


def _recipient(args: Namespace) -> Recipient:

    if args.submit is None:
        return _address(args)
    if args.unique_key is None:
        raise UsageError("--submit needs the name of a task and --unique-key.")
    payload = parse_json_arg(args.submit) if args.submit else msgspec.UNSET
    return job_request(args.job, payload, {"key": args.unique_key, "queue": args.queue})


def _message(args: Namespace) -> dict[str, Any]:
    payload = None if args.payload is None else parse_json_arg(args.payload)
    topic = {} if args.topic is None else {"topic": args.topic}
    return {"payload": payload, "idempotency_key": args.idempotency_key, **topic}


def _json_printer(value: Any) -> Printer:
    """Returns a printer that shows the value as JSON, with or without --json."""

    return text_printer(msgspec.json.encode(value).decode(), value)


def run_send(args: Namespace) -> None:
    """Runs `quorate messages send`."""
    recipient, message = _recipient(args), _message(args)
    sent = with_client(args, lambda client: client.messages.send(recipient, **message))
    job = f"the new job {sent.job_id}" if sent.is_new_job else f"job {sent.job_id}"
    text_printer(f"message {sent.id} is in the mailbox of {job}", sent)(args)


def run_request(args: Namespace) -> None:
    """Runs `quorate messages request`."""

    recipient, message = _recipient(args), {**_message(args), "timeout": args.timeout}
    reply = with_client(  # Raw, because a reply's markers are no reason for a warning here.
        args, lambda client: client.messages.request(recipient, returns=msgspec.Raw, **message)
    )
    _json_printer(msgspec.json.decode(reply))(args)


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate messages list`."""
    found = client.messages.iterate(_address(args), status="unread" if args.unread else None)
    return table_printer([view async for view in found], COLUMNS)


async def run_undelivered(client: Client, args: Namespace) -> Printer:
    """Runs `quorate messages undelivered`."""
    return table_printer([view async for view in client.messages.undelivered()], COLUMNS)


async def run_state(client: Client, args: Namespace) -> Printer:
    """Runs `quorate messages state`."""
    if args.name is None:
        if args.wait is not None:
            raise UsageError("--wait needs --name, the name of the published value to wait for.")
        return table_printer((await client.messages.mailbox(_address(args))).state, STATE_COLUMNS)
    view = await client.messages.published(_address(args), args.name, wait=args.wait or 0)
    if view.published_at is None:
        raise NotFound(f"The durable function has not published a value named {args.name!r}.")
    return _json_printer(view.payload)
