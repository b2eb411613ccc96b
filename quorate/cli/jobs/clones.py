"""`quorate jobs clone`: submits copies of existing jobs, for example of cancelled ones."""

from __future__ import annotations

from argparse import Namespace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from ..command_helpers import Shown, ask, done
from ..options import Commands, UsageError, seconds
from ..output import counted
from .job_options import NOTES, metadata_option, notes_of

if TYPE_CHECKING:
    from ...clients.client import Client

FILTERS = ("status", "queue", "name", "tag")


def add(verbs: Commands) -> None:
    """Adds the subcommand to the parser."""
    clone = ask(
        verbs,
        "clone",
        run_clone,
        "submit copies of one job or of all matching jobs, e.g. of cancelled ones",
    )
    clone.add_argument("id", nargs="?", help="the job to clone, instead of a filter")
    from_step = "with an id: reuse the results of the steps before this step"
    clone.add_argument("--from", dest="from_step", metavar="STEP", help=from_step)
    for name in FILTERS:  # Like `cancel`, these flags have no environment variables.
        clone.add_argument(f"--{name}", help=f"all jobs with this {name}")
    metadata_option(clone, "all jobs with this metadata, e.g. order=42")
    clone.add_argument("--description", help="all jobs whose description contains these words")
    clone.add_argument(
        "--ended-within",
        type=seconds,
        metavar="TIME",
        help="only jobs that ended within this time, e.g. 10m",
    )
    clone.add_argument("--dry-run", action="store_true", help="only count the matching jobs")


async def run_clone(client: Client, args: Namespace) -> Shown:
    """Runs `quorate jobs clone`."""
    flags = {name: getattr(args, name) for name in FILTERS} | notes_of(args)
    wanted = {name: value for name, value in flags.items() if value is not None}
    if args.id is not None:
        if wanted or args.dry_run or args.ended_within is not None:
            raise UsageError(
                "a job id cannot be combined with a filter, --dry-run or --ended-within"
            )
        view = await client.jobs.clone(args.id, from_step=args.from_step)
        return done(f"job {view.job_id} is a clone of job {args.id}", view)
    if not wanted or "" in wanted.values() or args.from_step is not None:
        raise UsageError(
            "give a job id, or a filter with non-empty values "
            f"(--{', --'.join([*FILTERS, *NOTES])}); --from works only with a job id"
        )
    body: dict[str, Any] = {"filter": wanted, "dry_run": args.dry_run}
    if args.ended_within is not None:
        now = datetime.now(UTC)  # No job ended before 1970, and a datetime could overflow.
        since = now - timedelta(seconds=min(args.ended_within, now.timestamp() - 1))
        body["ended_since"] = since.isoformat()
    count = await _clone(client, body)
    jobs, match = counted(count, "job"), "matches" if count == 1 else "match"
    summary = f"{jobs} {match}; nothing was changed" if args.dry_run else f"cloned {jobs}"
    return done(summary, {"count": count})


async def _clone(client: Client, body: dict[str, Any]) -> int:
    """Clones all matching jobs and returns their number. Jobs submitted meanwhile are not
    cloned."""
    count, cursor = 0, ""
    while cursor is not None:
        answer = await client.transport.json("POST", "/v1/jobs/clone", {**body, "cursor": cursor})
        count, cursor = count + len(answer["items"]), answer["next_cursor"]
    return count
