"""`quorate workers ...`: who runs jobs."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING, Any

from ...clients.connection.paths import path_of
from ...wire.parsing.releases import RELEASE
from ..answers import Shown, ask, done, rows
from ..options import Commands, UsageError
from ..output import complain, print_rows, wants_json
from ..pages import all_of

if TYPE_CHECKING:
    from ...clients.client import Client

COLUMNS = (
    *("worker_id", "name", "status", "release", "slots", "running", "queues", "last_seen_at"),
    "note",
)
LOOK_SECONDS = 1.0
RELEASE_COLUMNS = ("release", "workers", "draining", "slots", "running", "waiting")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    ask(verbs, "list", run_list, "list workers")
    ask(verbs, "releases", run_releases, "count workers, and jobs that wait, by release")
    drain = ask(verbs, "drain", run_drain, "let a worker finish what it runs and leave")
    drain.add_argument("id", nargs="?")
    leave = ask(verbs, "release", run_release, "let some workers of a pool finish and leave")
    leave.add_argument("pool", help="as `quorate scaling` calls it")
    many = leave.add_mutually_exclusive_group()
    many.add_argument("--count", type=int, help="how many: those that lose least (1)")
    many.add_argument("--keep", type=int, help="all but so many; tells also who leaves already")
    release = "in place of an id: all of this release, once no job waits for it"
    drain.add_argument("--release", help=release)


async def run_list(client: Client, args: Namespace) -> Shown:
    """quorate workers list"""
    items = await all_of(client, "/v1/workers")
    if not wants_json(args):
        items = [
            {
                **item,
                "running": _count(item.get("running")),
                "note": _harm(item),
                "release": item.get("labels", {}).get(RELEASE),
            }
            for item in items
        ]
    return lambda args: print_rows(args, items, COLUMNS)


async def run_releases(client: Client, args: Namespace) -> Shown:
    """quorate workers releases"""
    return rows(
        (await client.transport.json("GET", "/v1/workers/releases"))["items"], RELEASE_COLUMNS
    )


async def run_release(client: Client, args: Namespace) -> Shown:
    """quorate workers release"""
    return rows(
        await client.workers.release(args.pool, args.count, keep=args.keep),
        ("worker_id", "name", "running"),
    )


def _harm(worker: dict[str, Any]) -> str:
    """What its tasks do to it, in a few words."""
    notes = []
    if blocked_seconds := worker.get("blocked_seconds"):
        notes.append(f"blocked for {blocked_seconds:.0f} s")
    if jobs := worker.get("overrunning_jobs"):
        more = f" and {len(jobs) - 3} more" if len(jobs) > 3 else ""
        notes.append(f"does not end: job {', '.join(jobs[:3])}{more}")
    if worker.get("without_key"):
        notes.append("shows no key")
    return "; ".join(notes)


def _count(running: Any) -> Any:
    return len(running) if isinstance(running, list) else running


async def run_drain(client: Client, args: Namespace) -> Shown:
    """quorate workers drain"""
    if (args.id is None) == (args.release is None):
        raise UsageError("say who leaves: the id of a worker, or --release")
    if args.release is not None:
        count = await _drain_release(client, args.release)
        return done(f"{count} workers of release {args.release} finish and leave", {"count": count})
    answer = await client.transport.json("POST", path_of("workers", args.id, "drain"))
    return done(f"worker {args.id} finishes and leaves", answer or {"worker_id": args.id})


async def _drain_release(client: Client, release: str) -> int:
    """Nobody else may run what was submitted by the same release."""
    import asyncio

    told = False
    while waiting := sum(
        each.waiting for each in await client.workers.releases() if each.release == release
    ):
        if not told:
            complain(f"{waiting} jobs wait for release {release}: its workers finish them first")
        told = True
        await asyncio.sleep(LOOK_SECONDS)
    workers = [each for each in await client.workers.list() if each.labels.get(RELEASE) == release]
    for each in workers:
        await client.workers.drain(each.id)
    return len(workers)
