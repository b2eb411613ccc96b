"""`quorate workflows`: inspect and control workflows (DAGs of jobs)."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from typing import TYPE_CHECKING

from .options import Commands, leaf, option, with_client
from .output import print_json, wants_json
from .pagination import first_of
from .request_commands import Shown, ask, done, rows

if TYPE_CHECKING:
    from ..clients.client import Client
    from ..clients.resources.workflows import StepView, WorkflowView

COLUMNS = ("id", "name", "status", "created_at", "finished_at", "steps", "reason")
MARKS = {
    "waiting": "○", "running": "◐", "completed": "●", "failed": "✗", "cancelled": "-",
    "skipped": "·",
}  # fmt: skip


def add(verbs: Commands) -> None:
    """Adds the subcommands to the parser."""
    listing = ask(verbs, "list", run_list, "list workflows, newest first")
    option(
        listing,
        "--status",
        scope="workflows",
        help="only workflows with this status, e.g. running, completed, failed",
    )
    option(listing, "--name", scope="workflows", help="only workflows with this name")
    option(
        listing,
        "--limit",
        scope="workflows",
        type=int,
        default=50,
        help="the maximum number of rows (50)",
    )
    show = leaf(verbs, "show", run_show, "draw a workflow with the state of each step")
    cancel = ask(
        verbs,
        "cancel",
        run_cancel,
        "cancel a workflow's jobs, and run the undo (compensation) of its completed steps",
    )
    retry = ask(verbs, "retry", run_retry, "rerun the steps that did not complete")
    pause = ask(
        verbs, "pause", run_pause, "stop submitting a workflow's jobs; running jobs continue"
    )
    resume = ask(verbs, "resume", run_resume, "resume a paused workflow")
    for parser in (show, cancel, retry, pause, resume):
        parser.add_argument("id")
    which = retry.add_mutually_exclusive_group()
    which.add_argument(
        "--failed", action="store_true", help="rerun only the failed steps (the default)"
    )
    which.add_argument(
        "--all", action="store_true", help="rerun every step, including completed ones"
    )


async def run_list(client: Client, args: Namespace) -> Shown:
    """Runs `quorate workflows list`."""
    filters = {"status": args.status, "name": args.name}
    items = await first_of(client, "/v1/workflows", filters, args.limit)
    return rows(items, COLUMNS)


def run_show(args: Namespace) -> int:
    """Runs `quorate workflows show`."""
    view = with_client(args, lambda client: client.workflows.get(args.id))
    if wants_json(args):
        print_json(view)
    else:
        print("\n".join(drawing(view)))
    return 0


async def run_cancel(client: Client, args: Namespace) -> Shown:
    """Runs `quorate workflows cancel`."""
    view = await client.workflows.cancel(args.id)
    return _changed(view)


async def run_pause(client: Client, args: Namespace) -> Shown:
    """Runs `quorate workflows pause`."""
    return _changed(await client.workflows.pause(args.id))


async def run_resume(client: Client, args: Namespace) -> Shown:
    """Runs `quorate workflows resume`."""
    return _changed(await client.workflows.resume(args.id))


async def run_retry(client: Client, args: Namespace) -> Shown:
    """Runs `quorate workflows retry`."""
    view = await client.workflows.retry(args.id, failed_only=not args.all)
    return _changed(view)


def _changed(view: WorkflowView) -> Shown:
    data = {"id": view.id, "status": view.status}
    return done(f"workflow {view.id} ({view.name}) is {view.status}", data)


def drawing(view: WorkflowView) -> Iterator[str]:
    """Draws the DAG as a tree. Each step appears under its last dependency and names the others."""
    reason = f": {view.reason}" if view.reason else ""
    yield f"{view.name} {view.id} {view.status}{reason}"
    places = {step.id: place for place, step in enumerate(view.steps)}
    below: dict[str, list[StepView]] = {}
    for step in view.steps:
        last = max((edge.step for edge in step.after), key=places.__getitem__, default="")
        below.setdefault(last, []).append(step)
    roots = reversed(below.get("", []))
    stack = [(step, "", n == 0) for n, step in enumerate(roots)]
    while stack:  # Not recursive, because a chain may have a thousand steps.
        step, indent, is_last = stack.pop()
        yield f"{indent}{'└─' if is_last else '├─'} {_line(step)}"
        inner = indent + ("   " if is_last else "│  ")
        under = reversed(below.get(step.id, []))
        stack += [(child, inner, n == 0) for n, child in enumerate(under)]


def _line(step: StepView) -> str:
    parts = [f"{MARKS.get(step.status, '?')} {step.id}", step.status]
    if step.counts is not None:
        counts = step.counts
        parts.append(f"{counts.completed} of {counts.total}")
        parts += [f"{counts.failed} failed"] if counts.failed else []
    if step.job_id:
        parts.append(f"job {step.job_id}")
    if step.undo is not None:
        parts.append(f"undo {step.undo.status}")
    waits = [
        edge.step
        + {"failure": " fails", "ended": " ends"}.get(edge.on, "")
        + (f" returns {edge.when}" if edge.when else "")
        for edge in step.after
    ]
    if len(waits) > 1 or any(edge.on != "success" or edge.when for edge in step.after):
        parts.append(f"after {', '.join(waits)}")
    if step.reason:
        parts.append(step.reason)
    return "  ".join(parts)
