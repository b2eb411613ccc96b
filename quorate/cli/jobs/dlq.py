"""`quorate dlq`: inspect, replay and purge dead letters, the jobs that failed permanently."""

import argparse
from argparse import Namespace
from collections.abc import Mapping
from typing import Any

from ...clients.connection.url_paths import path_of
from ..command_helpers import Printer, add_client_command, fetch_first, item_printer, table_printer
from ..options import Subparsers, UsageError, add_subcommand, option, parse_json_arg, with_client
from ..output import complain, format_count, is_for_person, print_done
from ..progress import progress
from ..repairs import (
    add_repair_options,
    add_to_queue_option,
    post_repair,
    queue_change,
    show_refusal,
)
from ..undo import bulk_undo_hint, undo_hint_after_interrupt
from .job_layout import job_printer
from .job_options import add_metadata_option
from .saved_steps import (
    add_failed_steps_option,
    add_require_all_option,
    failed_steps_of,
    print_not_retried,
)
lazy from ...clients.client import Client

MERGE = """fields to change in each payload, as JSON: '{"card": "visa"}'"""
PAYLOAD = "a new payload for each job, as JSON; it replaces the whole old payload"
KEEP_STEPS = "with --merge or --payload: durable functions keep their completed steps"
FROM_STEP = "durable functions keep their earlier steps, and repeat this step with a new key"
SENDING: dict[str, Any] = {"replayable": False, "answer_seconds": 60.0}
GROUP_COLUMNS = ("group", "count", "name", "error_type", "message", "last_at")
COLUMNS = ("job_id", "name", "queue", "attempt", "error_type", "error_message", "finished_at")


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    listing = add_client_command(verbs, "list", run_list, "list dead jobs")
    option(listing, "--queue", scope="dlq", help="only jobs of this queue")
    option(listing, "--name", scope="dlq", help="only jobs of this task")
    option(
        listing,
        "--error",
        scope="dlq",
        help="only jobs whose error type or message contains this text",
    )
    option(listing, "--group", scope="dlq", help="only jobs of this error group; see `dlq groups`")
    add_metadata_option(listing, "only jobs with this metadata, e.g. order=42", "dlq")
    option(
        listing,
        "--limit",
        scope="dlq",
        type=int,
        default=50,
        help="the maximum number of rows (default: 50)",
    )
    groups = add_client_command(
        verbs, "groups", run_groups, "group dead jobs by their error, most frequent first"
    )
    option(
        groups,
        "--limit",
        scope="dlq",
        type=int,
        default=50,
        help="the maximum number of rows (default: 50)",
    )
    show = add_client_command(verbs, "show", run_show, "show the details of a dead job")
    show.add_argument("id")
    for verb, run, text in (
        ("replay", run_replay, "run dead jobs again"),
        ("purge", run_purge, "remove jobs from the dead-letter queue"),
    ):
        parser = add_subcommand(verbs, verb, run, text)
        parser.add_argument("ids", nargs="*")
        option(parser, "--all", scope="dlq", action="store_true", help="select every dead job")
        option(
            parser, "--group", scope="dlq", help="all jobs of this error group; see `dlq groups`"
        )
        if verb == "replay":
            option(parser, "--merge", scope="dlq", help=MERGE)
            parser.add_argument("--payload", metavar="JSON", help=PAYLOAD)
            add_to_queue_option(parser)
            parser.add_argument("--keep-steps", action="store_true", help=KEEP_STEPS)
            parser.add_argument("--from", dest="from_step", metavar="STEP", help=FROM_STEP)
            add_failed_steps_option(parser)
            add_repair_options(parser, dry_run=True)
            add_require_all_option(parser)


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate dlq list`."""
    filters = {
        "queue": args.queue,
        "name": args.name,
        "error": args.error,
        "group": args.group,
        "metadata": args.metadata,
    }
    items = await fetch_first(client, "/v1/dlq", filters, args.limit)
    return table_printer(items, COLUMNS)


async def run_show(client: Client, args: Namespace) -> Printer:
    """Runs `quorate dlq show`."""
    path = path_of("dlq", args.id)
    job = await client.transport.json("GET", path)
    return await job_printer(client, job) if is_for_person(args) else item_printer(job)


async def run_groups(client: Client, args: Namespace) -> Printer:
    """Runs `quorate dlq groups`."""
    path = f"/v1/dlq/groups?limit={args.limit}"
    response = await client.transport.json("GET", path)
    tenant_column = ("tenant",) if any(group.get("tenant") for group in response["items"]) else ()
    return table_printer(response["items"], (*tenant_column, *GROUP_COLUMNS))


def run_replay(args: argparse.Namespace) -> int:
    """Runs `quorate dlq replay`."""
    changes = {} if args.merge is None else {"payload_merge": parse_json_arg(args.merge)}
    if args.payload is not None:
        if args.merge is not None:
            raise UsageError("give either --merge or --payload")
        changes["payload"] = parse_json_arg(args.payload)
    changes |= queue_change(args)
    if args.keep_steps:
        changes["keep_steps"] = True
    if args.from_step is not None:
        if args.keep_steps or not args.from_step:
            raise UsageError("--from needs a step name, and works without --keep-steps")
        changes["from_step"] = args.from_step
    if args.dry_run:
        changes["dry_run"] = True
    body = _selection(args) | changes | failed_steps_of(args)
    with progress(undo_hint_after_interrupt):
        response = with_client(
            args, lambda client: post_repair(args, client, "/v1/dlq/replay", body, **SENDING)
        )
    refused = sum(not each["ok"] for each in response["items"])
    verb = "Dry run: would replay" if args.dry_run else "replayed"
    _print_count(args, verb, response | {"refused": refused})
    if not args.ids:
        print_not_retried(response["items"])
        if args.require_all:
            return 1 if refused or response["more"] else 0
        return 1 if refused and not args.dry_run else 0
    return _report_failures(response)


def run_purge(args: argparse.Namespace) -> int:
    """Runs `quorate dlq purge`."""
    body = _selection(args)
    with progress(undo_hint_after_interrupt):
        response = with_client(
            args, lambda client: client.transport.json("POST", "/v1/dlq/purge", body, **SENDING)
        )
    _print_count(args, "purged", response)
    return _report_failures(response) if args.ids else 0


def _selection(args: Namespace) -> dict[str, Any]:
    if bool(args.ids) + args.all + (args.group is not None) != 1:
        raise UsageError("select the dead letters with exactly one of: ids, --group or --all")
    if args.group is not None:
        return {"filter": {"group": args.group}}
    return {"all": True} if args.all else {"ids": args.ids}


def _print_count(args: Namespace, verb: str, response: Mapping[str, Any]) -> None:
    summary = f"{verb} {format_count(response['count'], 'job')}"
    if refused := response.get("refused"):
        summary += f"; {refused} refused"
    if response["more"]:
        summary += "; there are more, run the command again"
    print_done(args, [summary, *bulk_undo_hint(args, response.get("undo"))], response)


def _report_failures(response: Mapping[str, Any]) -> int:
    failed = [each for each in response["items"] if not each["ok"]]
    for each in failed:
        show_refusal(each.get("preview"))
        complain(f"job {each['id']}: {each.get('detail') or each.get('code')}")
    return 1 if failed else 0
