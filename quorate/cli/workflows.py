"""`quorate workflows`: inspect and control workflows (DAGs of jobs)."""

from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from functools import partial
from typing import Any

from .command_helpers import Printer, add_client_command, fetch_first, table_printer, text_printer
from .erasures import add_erase
from .options import Subparsers, UsageError, add_subcommand, option, parse_json_arg, with_client
from .output import Line, print_json, print_lines, wants_json
from .repairs import add_repair_options, preview_field, repair
lazy from ..clients.client import Client
lazy from ..clients.resources.workflows import RerunAnswer, StepView, WorkflowView

COLUMNS = ("id", "name", "status", "created_at", "finished_at", "steps", "failed_undos", "reason")
MARKS = {
    "waiting": "○",
    "running": "◐",
    "completed": "●",
    "failed": "✗",
    "cancelled": "-",
    "skipped": "·",
}


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    listing = add_client_command(verbs, "list", run_list, "list workflows, newest first")
    option(
        listing,
        "--status",
        scope="workflows",
        help="only workflows with this status, e.g. running, completed, failed",
    )
    option(listing, "--name", scope="workflows", help="only workflows with this name")
    option(
        listing,
        "--search",
        scope="workflows",
        help="only workflows with this text in the name, key or arguments",
    )
    option(listing, "--template", scope="workflows", help="only workflows from this template")
    option(
        listing,
        "--limit",
        scope="workflows",
        type=int,
        default=50,
        help="the maximum number of rows (default: 50)",
    )
    show = add_subcommand(verbs, "show", run_show, "draw a workflow with the state of each step")
    cancel = add_client_command(
        verbs,
        "cancel",
        run_cancel,
        "cancel a workflow's jobs, and run the undo (compensation) of its completed steps",
    )
    retry = add_client_command(verbs, "retry", run_retry, "rerun the steps that did not complete")
    pause = add_client_command(
        verbs, "pause", run_pause, "stop submitting a workflow's jobs; running jobs continue"
    )
    resume = add_client_command(verbs, "resume", run_resume, "resume a paused workflow")
    rerun = add_client_command(
        verbs, "rerun", run_rerun, "clear steps and everything downstream, and rerun them"
    )
    mark = add_subcommand(
        verbs, "mark", run_mark, "mark a step as completed or skipped without running it"
    )
    for parser in (show, cancel, retry, pause, resume, rerun, mark):
        parser.add_argument("id")
    add_rerun_options(rerun)
    add_repair_options(retry, dry_run=True)
    retry.add_argument(
        "--keep-items",
        action="store_true",
        help="a fan-out keeps its completed items, although its setup runs again",
    )
    mark.add_argument("step", help="the id of the step")
    mark.add_argument("status", choices=("completed", "skipped"), help="the step's new status")
    mark.add_argument(
        "--result",
        metavar="JSON",
        help="the completed step's output, or - to read it from stdin; later steps may need it",
    )
    mark.add_argument(
        "--allow-partial",
        action="store_true",
        help="let later steps continue with only the completed items of a fan-out",
    )
    selection_group = retry.add_mutually_exclusive_group()
    selection_group.add_argument(
        "--failed", action="store_true", help="rerun only the failed steps (the default)"
    )
    selection_group.add_argument(
        "--all",
        action="store_true",
        help="rerun every step, including completed ones, with new idempotency keys",
    )
    add_erase(verbs, "workflows")


def add_rerun_options(parser: ArgumentParser) -> None:
    """Adds the options that `workflows rerun` and `schedules rerun` share."""
    add_repair_options(parser)
    selection_group = parser.add_mutually_exclusive_group()
    selection_group.add_argument(
        "--from",
        dest="steps",
        metavar="STEP",
        action="append",
        help="rerun this step and all steps that depend on it, with new idempotency keys; "
        "may be repeated",
    )
    selection_group.add_argument(
        "--all", action="store_true", help="rerun every step, with new idempotency keys"
    )
    for flag, text in (
        ("--failed", "start only from steps that failed or were cancelled"),
        ("--no-downstream", "do not rerun later steps that have already run"),
        ("--ignore-missing", "go ahead although runs, steps or item results are no longer kept"),
        ("--current-graph", "use the deployed graph; new and changed steps run too"),
        ("--original-graph", "use the run's own graph, even if the application's has changed"),
        ("--dry-run", "only show what would be cleared"),
    ):
        parser.add_argument(flag, action="store_true", help=text)


def rerun_options(args: Namespace) -> dict[str, Any]:
    """Returns the keyword arguments of `rerun` that the options stand for."""
    if not (args.steps or args.all or args.failed):
        raise UsageError("Say which steps to rerun: --from STEP, --failed or --all.")
    if args.current_graph and args.original_graph:
        raise UsageError("Give only one of --current-graph and --original-graph.")
    graph = "current" if args.current_graph else "original" if args.original_graph else None
    return {
        "downstream": not args.no_downstream,
        "only_failed": args.failed,
        "ignore_missing": args.ignore_missing,
        "dry_run": args.dry_run,
        "graph": graph,
    }


def rerun_printer(answer: RerunAnswer) -> Printer:
    """Returns a printer that lists the cleared steps of each workflow."""
    lines = []
    for run in answer.runs:
        time = f" ({run.date})" if run.date else ""
        cancels = f" (cancels the running {', '.join(run.cancels)})" if run.cancels else ""
        lines.append(f"workflow {run.workflow_id}{time}: {', '.join(run.steps)}{cancels}")
    shown = answer.preview.warnings if answer.preview else []
    lines += [f"Warning: {warning}" for warning in answer.warnings if warning not in shown]
    steps, runs = sum(len(run.steps) for run in answer.runs), len(answer.runs)
    count = f"{steps} step{'s' * (steps != 1)} in {runs} workflow{'s' * (runs != 1)}"
    count += f", using the {answer.graph} graph" if answer.graph else ""
    if not runs:
        lines.append("No step needs to be cleared. Nothing was changed.")
    elif answer.dry_run:
        lines.append(f"Dry run: a rerun would clear {count}. Nothing was changed.")
    else:
        lines.append(f"Cleared {count}.")
    return text_printer(lines, answer)


async def run_rerun(client: Client, args: Namespace) -> Printer:
    """Runs `quorate workflows rerun`."""
    options = rerun_options(args)
    rerun = partial(client.workflows.rerun, args.id, *args.steps or (), **options)
    return rerun_printer(await repair(args, lambda confirm: rerun(confirm=confirm)))


def run_mark(args: Namespace) -> int:
    """Runs `quorate workflows mark`."""
    output_argument = {} if args.result is None else {"output": parse_json_arg(args.result)}
    view = with_client(
        args,
        lambda client: client.workflows.mark(
            args.id, args.step, args.status, allow_partial=args.allow_partial, **output_argument
        ),
    )
    _status_printer(view)(args)
    return 0


async def run_list(client: Client, args: Namespace) -> Printer:
    """Runs `quorate workflows list`."""
    filters = {"status": args.status, "name": args.name}
    filters |= {"search": args.search, "template": args.template}
    items = await fetch_first(client, "/v1/workflows", filters, args.limit)
    return table_printer(items, COLUMNS)


def run_show(args: Namespace) -> int:
    """Runs `quorate workflows show`."""
    view = with_client(args, lambda client: client.workflows.get(args.id))
    if wants_json(args):
        print_json(view)
    else:
        print_lines(*map(_coloured, drawing(view)))
    return 0


async def run_cancel(client: Client, args: Namespace) -> Printer:
    """Runs `quorate workflows cancel`."""
    view = await client.workflows.cancel(args.id)
    return _status_printer(view)


async def run_pause(client: Client, args: Namespace) -> Printer:
    """Runs `quorate workflows pause`."""
    return _status_printer(await client.workflows.pause(args.id))


async def run_resume(client: Client, args: Namespace) -> Printer:
    """Runs `quorate workflows resume`."""
    return _status_printer(await client.workflows.resume(args.id))


async def run_retry(client: Client, args: Namespace) -> Printer:
    """Runs `quorate workflows retry`."""
    options = {"failed_only": not args.all, "keep_items": args.keep_items, "dry_run": args.dry_run}
    view = await repair(
        args,
        lambda confirm: client.workflows.retry(args.id, confirm=confirm, **options),
        lists_jobs=args.dry_run,
    )
    if args.dry_run:
        return text_printer(f"Dry run: workflow {view.id} was not retried.", preview_field(view))
    return _status_printer(view)


def _status_printer(view: WorkflowView) -> Printer:
    data = {"id": view.id, "status": view.status, **preview_field(view)}
    return text_printer(f"workflow {view.id} ({view.name}) is {view.status}", data)


def _coloured(line: str) -> Line:
    """Gives the mark of a step the colour of its status."""
    branch, dash, rest = line.partition("─ ")
    status = next((name for name, mark in MARKS.items() if rest.startswith(mark)), "")
    return [branch, dash, (rest[:1], status), rest[1:]]


def drawing(view: WorkflowView) -> Iterator[str]:
    """Yields the lines that draw the workflow's DAG as a tree. Each step appears under its last
    dependency, and its line names its other dependencies."""
    reason = f": {view.reason}" if view.reason else ""
    version = f" (graph {view.graph_version})" if view.graph_version else ""
    yield f"{view.name} {view.id} {view.status}{version}{reason}"
    positions = {step.id: position for position, step in enumerate(view.steps)}
    children: dict[str, list[StepView]] = {}
    for step in view.steps:
        parent_id = max((edge.step for edge in step.after), key=positions.__getitem__, default="")
        children.setdefault(parent_id, []).append(step)
    roots = reversed(children.get("", []))
    stack = [(step, "", n == 0) for n, step in enumerate(roots)]
    while stack:  # Not recursive, because a chain may have a thousand steps.
        step, indent, is_last = stack.pop()
        yield f"{indent}{'└─' if is_last else '├─'} {_line(step)}"
        child_indent = indent + ("   " if is_last else "│  ")
        step_children = reversed(children.get(step.id, []))
        stack += [(child, child_indent, n == 0) for n, child in enumerate(step_children)]


def _line(step: StepView) -> str:
    parts = [f"{MARKS.get(step.status, '?')} {step.id}", step.status]
    if step.counts is not None:
        counts = step.counts
        parts.append(f"{counts.completed} of {counts.total}")
        parts += [f"{counts.failed} failed"] if counts.failed else []
        parts += [f"{counts.cancelled} cancelled"] if counts.cancelled else []
    if step.job_id:
        parts.append(f"job {step.job_id}")
    if step.teardown_of is not None:
        parts.append("failure handler" if step.on_workflow_failure else "teardown")
    if step.reruns:
        parts.append(f"run {step.reruns + 1}")
    if step.undo is not None:
        parts.append(f"undo {step.undo.status}")
    dependencies = [
        edge.step
        + {"failure": " fails", "ended": " ends"}.get(edge.on, "")
        + (f" returns {edge.when}" if edge.when else "")
        for edge in step.after
    ]
    if len(dependencies) > 1 or any(edge.on != "success" or edge.when for edge in step.after):
        parts.append(f"after {', '.join(dependencies)}")
    if step.reason == "stopped" and step.counts is None:
        parts.append(f"stopped: see `quorate why {step.job_id}`")
    elif step.reason:
        parts.append(step.reason)
    return "  ".join(parts)
