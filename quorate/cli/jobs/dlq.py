"""`quorate dlq`: inspect, replay and purge dead letters, the jobs that failed permanently."""

from __future__ import annotations

import argparse
import sys
from argparse import Namespace
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ...clients.connection.url_paths import path_of
from ..command_helpers import Printer, add_client_command, fetch_first, item_printer, table_printer
from ..options import Subparsers, UsageError, add_subcommand, option, parse_json_arg, with_client
from ..output import complain, format_count, print_done
from ..progress import progress
from ..undo import bulk_undo_hint, undo_hint_after_interrupt
from .job_options import add_metadata_option
from .saved_steps import add_failed_steps_option, failed_steps_of, print_not_retried

if TYPE_CHECKING:
    from ...clients.client import Client

MERGE = """fields to change in each payload, as JSON: '{"card": "visa"}'"""
KEEP_STEPS = "with --merge: durable functions keep their completed steps instead of repeating them"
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
            parser.add_argument("--keep-steps", action="store_true", help=KEEP_STEPS)
            add_failed_steps_option(parser)


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate dlq list`."""
    filters = {
        "queue": args.queue, "name": args.name, "error": args.error, "group": args.group,
        "metadata": args.metadata,
    }  # fmt: skip
    items = await fetch_first(client, "/v1/dlq", filters, args.limit)
    return table_printer(items, COLUMNS)


async def run_show(client: Client, args: Namespace) -> Printer:
    """Runs `quorate dlq show`."""
    path = path_of("dlq", args.id)
    return item_printer(await client.transport.json("GET", path))


async def run_groups(client: Client, args: Namespace) -> Printer:
    """Runs `quorate dlq groups`."""
    path = f"/v1/dlq/groups?limit={args.limit}"
    response = await client.transport.json("GET", path)
    tenant_column = ("tenant",) if any(group.get("tenant") for group in response["items"]) else ()
    return table_printer(response["items"], (*tenant_column, *GROUP_COLUMNS))


def run_replay(args: argparse.Namespace) -> int:
    """Runs `quorate dlq replay`."""
    changes = {} if args.merge is None else {"payload_merge": parse_json_arg(args.merge)}
    if args.keep_steps:
        changes["keep_steps"] = True
    return _post(args, "replay", "replayed", changes | failed_steps_of(args))


def run_purge(args: argparse.Namespace) -> int:
    """Runs `quorate dlq purge`."""
    return _post(args, "purge", "purged")


def _post(
    args: argparse.Namespace, verb: str, past_tense: str, changes: Mapping[str, Any] | None = None
) -> int:
    """Sends the replay or purge request, prints the count, and reports the ids that failed."""
    if bool(args.ids) + args.all + (args.group is not None) != 1:
        raise UsageError("select the dead letters with exactly one of: ids, --group or --all")
    body: dict[str, Any] = {"all": True} if args.all else {"ids": args.ids}
    if args.group is not None:
        body = {"filter": {"group": args.group}}
    body.update(changes or {})

    async def post(client: Client) -> Any:
        path = f"/v1/dlq/{verb}"
        return await client.transport.json(
            "POST", path, body, replayable=False, answer_seconds=60.0
        )

    with progress(undo_hint_after_interrupt):
        response = with_client(args, post)
    more_hint = "; there are more, run the command again" if response["more"] else ""
    summary = (
        f"{past_tense} {format_count(response['count'], 'job')}{more_hint}"
        f"{bulk_undo_hint(args, response.get('undo'))}"
    )
    print_done(args, summary, response)
    if repeating := response.get("repeating"):
        print(
            f"The completed steps of {format_count(repeating, 'durable function')} run again, "
            "with their old idempotency keys. --keep-steps keeps the results instead.",
            file=sys.stderr,
        )
    if renewed := response.get("new_keys"):
        print(
            f"Warning: all steps of {format_count(renewed, 'durable function')} run again with new "
            "idempotency keys, and so may charge again. Check their effects. From feature level 15 "
            "on, --failed-steps force keeps the old keys.",
            file=sys.stderr,
        )
    if unrecorded := response.get("unrecorded_keys"):
        print(
            f"Warning: the calls of {format_count(unrecorded, 'durable function')} have keys that "
            "the cluster has not recorded, as before an upgrade. Check their effects.",
            file=sys.stderr,
        )
    if verb == "replay" and not args.ids:
        print_not_retried(response["items"])
    failed = [each for each in response["items"] if not each["ok"]] if args.ids else []
    for each in failed:
        complain(f"job {each['id']}: {each.get('detail') or each.get('code')}")
    return 1 if failed else 0
