"""`quorate hooks`: manage incoming webhooks that start jobs."""

from argparse import Namespace

from ..wire.hooks import SENDERS, HookView
from .command_helpers import Printer, add_client_command, table_printer, text_printer
from .dropped_options import add_replace_flag, refuse_dropped_options
from .generated_crud_commands import add_delete, add_list, add_show
from .options import Subparsers, add_subcommand, option, value_or_input_line, with_client
from .repairs import add_repair_options, repair
from .triggered_job_options import add_triggered_job_flags, triggered_job_from_args
lazy from ..clients.client import Client

DELIVERIES = 20
DELIVERY_COLUMNS = ("id", "status", "created_at", "payload")
COLUMNS = ("name", "sender", "path", "events", "refused", "refusal", "ignored", "ignored_reason")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    add_list(verbs, "hooks", COLUMNS, "list the hooks, with their refused and ignored deliveries")
    add_show(verbs, "hooks", "show the details of a hook")
    set_parser = add_subcommand(verbs, "set", run_set, "create or replace a hook")
    set_parser.add_argument("name")
    set_parser.add_argument(
        "sender",
        choices=SENDERS,
        help="the sender's signature scheme: " + "; ".join(SENDERS.values()),
    )
    set_parser.add_argument("task", help="the task that each webhook delivery starts")
    secret_help = (
        "the signing secret as the sender shows it, secret://NAME, or - to read it from "
        "standard input"
    )
    option(set_parser, "--secret", scope="hook", required=True, help=secret_help)
    option(
        set_parser,
        "--old-secret",
        scope="hook",
        help="a second signing secret to accept while the webhook's sender rotates secrets",
    )
    option(
        set_parser,
        "--event",
        scope="hook",
        action="append",
        help="accept only webhook deliveries of this event type, e.g. push or invoice.*",
    )
    option(
        set_parser,
        "--deduplicate-by",
        scope="hook",
        choices=("id", "body"),
        help="recognise a repeated webhook delivery by its delivery id (default), or by its body "
        "alone",
    )
    option(
        set_parser,
        "--headers",
        scope="hook",
        action="store_true",
        help="pass the sender's documented headers to the task, as the argument `headers`",
    )
    option(
        set_parser,
        "--encoding",
        scope="hook",
        help="the encoding of the sender's bodies if they declare none or a wrong one, e.g. "
        "windows-1252",
    )
    add_triggered_job_flags(set_parser, "hook")
    add_replace_flag(set_parser)
    deliveries_parser = add_client_command(
        verbs, "deliveries", run_deliveries, "list the last jobs that a hook has started"
    )
    deliveries_parser.add_argument("name")
    replay_parser = add_client_command(
        verbs, "replay", run_replay, "run the job of a delivery again"
    )
    replay_parser.add_argument("job_id")
    add_repair_options(replay_parser)
    replay_parser.set_defaults(dry_run=False)
    add_delete(verbs, "hooks", "delete a hook; later deliveries to it are refused")


def run_set(args: Namespace) -> None:
    """Runs `quorate hooks set`."""
    secret = value_or_input_line(args.secret)
    print_result = with_client(args, lambda client: _set(client, args, secret))
    print_result(args)


async def _set(client: Client, args: Namespace, secret: str) -> Printer:
    job = triggered_job_from_args(args)
    await refuse_dropped_options(
        args, lambda: client.hooks.get(args.name), lambda stored: _dropped(stored, args)
    )
    view = await client.hooks.set(
        args.name,
        args.sender,
        secret,
        job,
        args.old_secret,
        args.event or [],
        args.deduplicate_by or "id",
        args.headers,
        args.encoding or "",
    )
    address = f"{client.transport.nodes[0]}{view.path}"
    return text_printer(f"deliveries to {address} start task {args.task}", view)


def _dropped(stored: HookView, args: Namespace) -> dict[str, object]:
    """--old-secret is not listed, because omitting it is how a rotation ends."""
    dropped: dict[str, object] = {
        "--event": stored.events and args.event is None,
        "--deduplicate-by": stored.deduplicate_by != "id" and args.deduplicate_by is None,
        "--headers": stored.headers and not args.headers,
        "--encoding": stored.encoding and args.encoding is None,
    }
    for field in sorted(stored.job.keys() - args.job.keys() - {"name"}):
        if field in ("queue", "key", "metadata_from"):
            dropped[f"--{field.replace('_', '-')}"] = getattr(args, field) is None
        else:
            dropped[f"{field} in --job"] = True
    return dropped


async def run_deliveries(client: Client, args: Namespace) -> Printer:
    """Runs `quorate hooks deliveries`."""
    page = await client.jobs.list(tag=f"hook:{args.name}", limit=DELIVERIES)
    return table_printer(page.items, DELIVERY_COLUMNS)


async def run_replay(client: Client, args: Namespace) -> Printer:
    """Runs `quorate hooks replay`."""
    view = await repair(args, lambda confirm: client.jobs.clone(args.job_id, confirm=confirm))
    return text_printer(f"job {view.id} replays the delivery of job {args.job_id}", view)
