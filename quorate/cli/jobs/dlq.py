"""`quorate dlq ...`: jobs that failed for good."""

from __future__ import annotations

import argparse
from argparse import Namespace
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ...clients.connection.paths import path_of
from ..answers import Shown, ask, item, rows
from ..options import Commands, UsageError, json_value, leaf, option, with_client
from ..output import complain, print_done
from ..pages import first_of
from ..progress import progress
from ..undo import way_back_for_many, way_back_from
from .needs import metadata_option
from .steps import explain_refusals, failed_steps_of, failed_steps_option

if TYPE_CHECKING:
    from ...clients.client import Client

MERGE = """fields that change in each payload, as JSON: '{"card": "visa"}'"""
GROUP_COLUMNS = ("group", "count", "name", "error_type", "message", "last_at")
COLUMNS = ("job_id", "name", "queue", "attempt", "error_type", "error_message", "finished_at")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    listing = ask(verbs, "list", run_list, "list dead jobs")
    option(listing, "--queue", scope="dlq", help="only these")
    option(listing, "--name", scope="dlq", help="only these")
    option(listing, "--error", scope="dlq", help="part of the error's type or message")
    option(listing, "--group", scope="dlq", help="one cause, see `dlq groups`")
    metadata_option(listing, "only with this in their metadata, as order=42", "dlq")
    option(listing, "--limit", scope="dlq", type=int, default=50, help="at most so many (50)")
    groups = ask(verbs, "groups", run_groups, "dead jobs by what went wrong, most frequent first")
    option(groups, "--limit", scope="dlq", type=int, default=50, help="at most so many (50)")
    show = ask(verbs, "show", run_show, "everything about one dead job")
    show.add_argument("id")
    for verb, run, text in (
        ("replay", run_replay, "run dead jobs again"),
        ("purge", run_purge, "forget dead jobs"),
    ):
        parser = leaf(verbs, verb, run, text)
        parser.add_argument("ids", nargs="*")
        option(parser, "--all", scope="dlq", action="store_true", help="every dead job")
        option(parser, "--group", scope="dlq", help="all of one cause, see `dlq groups`")
        if verb == "replay":
            option(parser, "--merge", scope="dlq", help=MERGE)
            failed_steps_option(parser)


async def run_list(client: Client, args: Namespace) -> Shown:
    """quorate dlq list"""
    filters = {
        "queue": args.queue, "name": args.name, "error": args.error, "group": args.group,
        "metadata": args.metadata,
    }  # fmt: skip
    items = await first_of(client, "/v1/dlq", filters, args.limit)
    return rows(items, COLUMNS)


async def run_show(client: Client, args: Namespace) -> Shown:
    """quorate dlq show"""
    path = path_of("dlq", args.id)
    return item(await client.transport.json("GET", path))


async def run_groups(client: Client, args: Namespace) -> Shown:
    """quorate dlq groups"""
    path = f"/v1/dlq/groups?limit={args.limit}"
    found = await client.transport.json("GET", path)
    whose = ("tenant",) if any(group.get("tenant") for group in found["items"]) else ()
    return rows(found["items"], (*whose, *GROUP_COLUMNS))


def run_replay(args: argparse.Namespace) -> int:
    """quorate dlq replay"""
    changes = {} if args.merge is None else {"payload_merge": json_value(args.merge)}
    return _post(args, "replay", "run again:", changes | failed_steps_of(args))


def run_purge(args: argparse.Namespace) -> int:
    """quorate dlq purge"""
    return _post(args, "purge", "purged")


def _post(
    args: argparse.Namespace, verb: str, past: str, changes: Mapping[str, Any] | None = None
) -> int:
    """Tells how many it was done to, and names those of the given ids that it was not."""
    if bool(args.ids) + args.all + (args.group is not None) != 1:
        raise UsageError("give ids, --group or --all")
    body: dict[str, Any] = {"all": True} if args.all else {"ids": args.ids}
    if args.group is not None:
        body = {"filter": {"group": args.group}}
    body.update(changes or {})

    async def post(client: Client) -> Any:
        path = f"/v1/dlq/{verb}"
        return await client.transport.json(
            "POST", path, body, replayable=False, answer_seconds=60.0
        )

    with progress(way_back_from):
        answer = with_client(args, post)
    left = "; there are more, run it again" if answer["more"] else ""
    told = f"{past} {answer['count']} jobs{left}{way_back_for_many(args, answer.get('undo'))}"
    print_done(args, told, answer)
    if verb == "replay" and not args.ids:
        explain_refusals(answer["items"])
    failed = [each for each in answer["items"] if not each["ok"]] if args.ids else []
    for each in failed:
        complain(f"job {each['id']}: {each.get('detail') or each.get('code')}")
    return 1 if failed else 0
