"""`quorate jobs ...`: look at jobs, cancel them, run them again."""

from __future__ import annotations

import argparse
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from ...clients.connection.paths import path_of
from ...clients.connection.repeated import or_done
from ..answers import Shown, ask, item, rows
from ..irreversible import goes_on, is_watched, yes_option
from ..one_by_one import do_each
from ..options import Commands, UsageError, command, json_value, leaf, option, seconds, with_client
from ..output import (
    complain,
    money,
    print_done,
    print_item,
    print_json,
    print_rows,
    wants_json,
    whole_output,
)
from ..pages import first_of
from ..progress import progress
from ..undo import way_back, way_back_for_many, way_back_from
from . import clones, steps
from .needs import (
    NOTES,
    metadata_option,
    needs_of,
    needs_options,
    notes_of,
    notes_options,
    release_of,
)

if TYPE_CHECKING:
    from ...clients.client import Client
    from ...clients.views import JobView

CHANGES = {
    "--payload": "JSON, or - to read it from stdin",
    "--queue": "another queue",
    "--priority": "1..10, or critical, high, normal, low",
    "--delay": "seconds or 5m from now",
    "--run-at": "RFC 3339 time to run at",
    "--max-retries": "attempts after the first",
    "--timeout": "seconds or 5m that one attempt may take",
}
FILTERS = {
    "cancel": ("queue", "name", "tag", "status", "schedule", "older-than"),
    "retry": ("queue", "name", "tag", "schedule", "older-than"),
}
UNDO = "X-Quorate-Undo"
LISTED = ("status", "queue", "name", "tag")
COLUMNS = ("job_id", "name", "queue", "status", "reason", "attempt", "created_at", "error_message")


def add(verbs: Commands) -> None:
    """Declares the verbs."""
    listing = ask(verbs, "list", run_list, "list jobs")
    for name in LISTED:
        option(listing, f"--{name}", scope="list", help="only these")
    metadata_option(listing, "only with this in their metadata, as order=42", "list")
    option(listing, "--description", scope="list", help="only with these words in it")
    option(listing, "--limit", scope="list", type=int, default=50, help="at most so many (50)")
    show = ask(verbs, "show", run_show, "everything about one job")
    cancel = leaf(verbs, "cancel", run_cancel, "cancel jobs; running ones are really stopped")
    retry = leaf(verbs, "retry", run_retry, "run failed jobs again")
    logs = leaf(verbs, "logs", run_logs, "the kept log of each attempt")
    live = "show lines as they come, to the end of the job"
    option(logs, "--follow", scope="logs", action="store_true", help=live, short="-f")
    timeline = ask(verbs, "timeline", run_timeline, "what happened to a job")
    why = leaf(verbs, "why", run_why, "what a job waits for, or why it ran when it did")
    for verb, parser in (("cancel", cancel), ("retry", retry)):
        parser.add_argument("ids", nargs="*", metavar="id")
        for name in FILTERS[verb]:  # no variables: nobody shall cancel what they do not name here
            what = "submitted so long ago, as 2h" if name == "older-than" else f"of this {name}"
            parser.add_argument(f"--{name}", help=f"in place of ids: all jobs {what}")
        metadata_option(parser, "in place of ids: all jobs with this in their metadata")
        parser.add_argument("--description", help="in place of ids: all with these words in it")
        parser.add_argument("--dry-run", action="store_true", help="only say how many they are")
    yes_option(cancel)
    from_step = "keep what had ended before this step began: see `jobs steps`"
    retry.add_argument("--from", dest="from_step", metavar="STEP", help=from_step)
    retry.add_argument("--release", help="with ids: at workers of this release; left out, of any")
    steps.failed_steps_option(retry)
    steps.add(verbs)
    clones.add(verbs)
    change = leaf(verbs, "change", run_change, "change a job before it runs")
    for parser in (show, logs, timeline, why, change):
        parser.add_argument("id")
    for flag, text in CHANGES.items():
        change.add_argument(flag, help=text, type=int if flag == "--max-retries" else str)
    needs_options(change)
    notes_options(change)


def add_why(parser: argparse.ArgumentParser) -> None:
    """Declares the command, the shorter one for the same."""
    command(parser, run_why).add_argument("id")


def run_change(args: argparse.Namespace) -> int:
    """quorate jobs change"""
    priority: Any = args.priority
    options = {
        "payload": None if args.payload is None else json_value(args.payload),
        "queue": args.queue,
        "priority": int(priority) if priority is not None and priority.isdigit() else priority,
        "delay": args.delay,
        "run_at": args.run_at,
        "max_retries": args.max_retries,
        "timeout": args.timeout,
        **needs_of(args),
        **notes_of(args),
    }
    said: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    if not said:
        raise UsageError(f"say what to change: {', '.join(CHANGES)}, --keys, --resource ...")

    async def change(client: Client) -> JobView:
        try:
            return await client.jobs.change(args.id, **said)
        except ValueError as error:
            raise UsageError(str(error)) from error

    view = with_client(args, change)
    print_done(args, f"job {view.job_id} is changed", {"job_id": view.job_id})
    return 0


def run_why(args: argparse.Namespace) -> int:
    """quorate jobs why"""
    found = _get(args, path_of("jobs", args.id, "why"))
    if wants_json(args):
        print_item(args, found)
        return 0
    print(f"job {found['job_id']} is {found['status']}: {' '.join(found['explanation'].split())}")
    cures = {"yours": "yours to change", "operator": "an operator must change it"}
    for each in found["obstacles"]:
        if each["class"] in cures:
            print(f"  {each['gate']}: {cures[each['class']]}")
    estimate = found["estimated_start"]
    if estimate:
        print(f"  it starts about {estimate['p50']}, probably before {estimate['p90']}")
    return 0


async def run_list(client: Client, args: Namespace) -> Shown:
    """quorate jobs list"""
    filters: dict[str, Any] = {name: getattr(args, name) for name in (*LISTED, *NOTES)}
    items = await first_of(client, "/v1/jobs", filters, args.limit)
    return rows(items, COLUMNS)


def _get(args: argparse.Namespace, path: str) -> Any:
    return with_client(args, lambda client: client.transport.json("GET", path))


async def run_show(client: Client, args: Namespace) -> Shown:
    """quorate jobs show"""
    job = await client.transport.json("GET", path_of("jobs", args.id))
    if "output" in job:
        job["output"] = await whole_output(client, job["output"])
    if (cost := job.get("cost")) and not wants_json(args):
        job["cost"] = f"{money(cost['micros'])}, of which {money(cost['waste_micros'])} wasted"
        job["used"] = [_used(each) for each in cost["used"]]
    return item(job)


def _used(attempt: Mapping[str, Any]) -> str:
    text = f"attempt {attempt['attempt']}: {attempt['cpu_seconds']:.3f} s of CPU time"
    memory = attempt["memory_bytes"]
    return text if memory is None else f"{text} and {memory / 1e6:.1f} MB"


def run_logs(args: argparse.Namespace) -> int:
    """quorate jobs logs"""
    if args.follow:
        return with_client(args, lambda client: _follow(args, client))
    items = _get(args, path_of("jobs", args.id, "logs"))["items"]
    if wants_json(args):
        print_rows(args, items, ())
        return 0
    for each in items:
        if len(items) > 1:
            print(f"--- attempt {each.get('attempt')}")
        print(each["text"])
    return 0


async def _follow(args: argparse.Namespace, client: Client) -> int:
    """0 when the job has completed, else 1."""
    attempt, is_json = 1, wants_json(args)
    async for event in client.jobs.events(args.id):
        if event.kind == "log":
            if is_json:
                print_json({"attempt": event.attempt, "text": event.text})
            else:
                if event.attempt != attempt:
                    attempt = event.attempt
                    print(f"--- attempt {attempt}")
                print(event.text)
            sys.stdout.flush()
        elif event.job is not None and event.status != "completed":
            complain(f"job {args.id} {event.status}: {event.job.error_message or ''}".rstrip(": "))
            return 1
    return 0


async def run_timeline(client: Client, args: Namespace) -> Shown:
    """quorate jobs timeline"""
    found = await client.transport.json("GET", path_of("jobs", args.id, "timeline"))
    return rows(found["events"], ("at", "event", "attempt", "worker_id", "detail"))


async def _act_on_all(
    client: Client,
    verb: str,
    chosen: dict[str, Any],
    told: dict[str, Any],
    tell: Callable[[int], None],
) -> None:
    """In `told`: how many jobs it was done to, and what takes it back; a request takes ten thousand
    at most."""
    more = True
    while more:
        body = chosen | ({"undo": told["undo"]} if "undo" in told else {})
        path = f"/v1/jobs/{verb}"  # a lost answer is the only one that tells how many it were
        answer = await client.transport.json(
            "POST", path, body, replayable=False, answer_seconds=60.0
        )
        refused = [item for item in answer["items"] if not item["ok"]]
        done = len(answer["items"]) - len(refused)
        told["count"] += done
        if answer.get("undo"):
            told.setdefault("undo", answer["undo"])
        tell(told["count"])
        # Whoever was faster has cancelled them, but a dead letter that is refused stays one.
        more = answer["more"] and (done > 0 or verb == "cancel")
        if answer["more"] and not more:
            complain(
                f"others are left behind {len(refused)} of which none can: {refused[0]['detail']}"
            )
        elif verb == "retry" and not more:
            steps.explain_refusals(refused)


def run_cancel(args: argparse.Namespace) -> int:
    """quorate jobs cancel"""
    return _act(args, "cancel", "cancelled")


def run_retry(args: argparse.Namespace) -> int:
    """quorate jobs retry"""
    if args.from_step is not None:
        names = [*FILTERS["retry"], *NOTES]
        is_filter = any(getattr(args, name.replace("-", "_")) for name in names)
        return steps.retry_from(args, "" if is_filter else args.from_step)
    if args.release is not None and not args.ids:
        raise UsageError("--release goes with ids of jobs")
    return _act(args, "retry", "runs again:")


def _act(args: argparse.Namespace, verb: str, past: str) -> int:
    """Acts on one job after the other, or on all that fit."""
    said = {name: getattr(args, name.replace("-", "_")) for name in FILTERS[verb]} | notes_of(args)
    if "" in said.values():  # a shell's variable that is not set; without it all others would fit
        empty = next(name for name, value in said.items() if value == "")
        raise UsageError(f"--{empty} is empty: say which {empty} is meant, or leave it out")
    wanted: dict[str, Any] = {name: value for name, value in said.items() if value is not None}
    if bool(wanted) == bool(args.ids):
        filters = ", --".join([*FILTERS[verb], *NOTES])
        raise UsageError(f"name either jobs by their ids or a filter: --{filters}")
    if "schedule" in wanted:
        wanted["schedule_id"] = wanted.pop("schedule")
    if "older-than" in wanted:
        wanted["older_than_seconds"] = seconds(wanted.pop("older-than"))
    if args.dry_run or (verb == "cancel" and wanted and is_watched(args)):
        body: dict[str, Any] = {"filter": wanted} if wanted else {"ids": args.ids}
        body |= {"dry_run": True, **steps.failed_steps_of(args)}
        answer = with_client(args, lambda c: c.transport.json("POST", f"/v1/jobs/{verb}", body))
        count, more = len(answer["items"]), answer["more"]
        jobs = f"{'more than ' * more}{count} jobs"
        if args.dry_run or not goes_on(f"{verb} {jobs}"):
            print_done(args, f"{jobs}, to which nothing was done", {"count": count, "more": more})
            return 0 if args.dry_run else 1
    if wanted:
        told: dict[str, Any] = {"count": 0}
        with progress(lambda: way_back_from(told.get("undo"))) as tell:
            chosen = {"filter": wanted, **steps.failed_steps_of(args)}
            with_client(args, lambda client: _act_on_all(client, verb, chosen, told, tell))
        print_done(
            args, f"{past} {told['count']} jobs{way_back_for_many(args, told.get('undo'))}", told
        )
        return 0

    asked = release_of(args) if verb == "retry" else None
    asked = {**(asked or {}), **steps.failed_steps_of(args)} or None

    async def act_on_each(client: Client) -> int:
        from ...clients import payloads

        undo = "0"

        async def act(job_id: str) -> None:
            path, transport = path_of("jobs", job_id), client.transport

            async def change() -> Any:
                nonlocal undo
                body = None if asked is None else payloads.encode(asked)
                answer = await transport.request(
                    "POST", f"{path}/{verb}", body, headers={UNDO: undo},
                    replayable=verb == "cancel",
                )  # fmt: skip
                undo = answer.headers.get(UNDO, undo)
                return answer.json()

            view = await or_done(
                change(),
                lambda: transport.json("GET", path),
                lambda job: job["status"] == "cancelled",
            )
            told = view if undo == "0" else view | {"undo": undo}
            print_done(args, f"{past} job {view.get('job_id', job_id)}", told)

        code = await do_each("job", args.ids, act)
        if undo != "0" and not wants_json(args):
            print(way_back(undo).strip())
        return code

    return with_client(args, act_on_each)
