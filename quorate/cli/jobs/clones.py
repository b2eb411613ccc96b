"""`quorate jobs clone`: new jobs like those that fit, as a way back for what was cancelled."""

from __future__ import annotations

from argparse import Namespace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from ..answers import Shown, ask, done
from ..options import Commands, UsageError, seconds
from .needs import NOTES, metadata_option, notes_of

if TYPE_CHECKING:
    from ...clients.client import Client

FILTERS = ("status", "queue", "name", "tag")


def add(verbs: Commands) -> None:
    """Declares the verb."""
    clone = ask(verbs, "clone", run_clone, "submit new jobs like all that fit, as those cancelled")
    clone.add_argument("id", nargs="?", help="in place of a filter: this one")
    from_step = "with an id: begin with what its function had done before this step"
    clone.add_argument("--from", dest="from_step", metavar="STEP", help=from_step)
    for name in FILTERS:  # no variables, as for `cancel`
        clone.add_argument(f"--{name}", help=f"all jobs of this {name}")
    metadata_option(clone, "all jobs with this in their metadata, as order=42")
    clone.add_argument("--description", help="all jobs with these words in it")
    clone.add_argument(
        "--ended-within", type=seconds, metavar="TIME", help="only jobs that ended so long ago: 10m"
    )
    clone.add_argument("--dry-run", action="store_true", help="only say how many they are")


async def run_clone(client: Client, args: Namespace) -> Shown:
    """quorate jobs clone"""
    said = {name: getattr(args, name) for name in FILTERS} | notes_of(args)
    wanted = {name: value for name, value in said.items() if value is not None}
    if args.id is not None:
        if wanted or args.dry_run or args.ended_within is not None:
            raise UsageError("give an id, or a filter with its options")
        view = await client.jobs.clone(args.id, from_step=args.from_step)
        return done(f"job {view.job_id} is a clone of job {args.id}", view)
    if not wanted or "" in wanted.values() or args.from_step is not None:
        raise UsageError(
            f"say which jobs: an id (with --from STEP), or --{', --'.join([*FILTERS, *NOTES])}"
        )
    body: dict[str, Any] = {"filter": wanted, "dry_run": args.dry_run}
    if args.ended_within is not None:
        since = datetime.now(UTC) - timedelta(seconds=args.ended_within)
        body["ended_since"] = since.isoformat()
    count = await _clone(client, body)
    told = f"{count} jobs, to which nothing was done" if args.dry_run else f"cloned {count} jobs"
    return done(told, {"count": count})


async def _clone(client: Client, body: dict[str, Any]) -> int:
    """How many there were. What comes in meanwhile is newer, and left out."""
    count, cursor = 0, ""
    while cursor is not None:
        answer = await client.transport.json("POST", "/v1/jobs/clone", {**body, "cursor": cursor})
        count, cursor = count + len(answer["items"]), answer["next_cursor"]
    return count
