"""`quorate jobs steps` and `quorate jobs retry --from`: the saved steps of a durable function."""

from argparse import ArgumentParser, Namespace
from collections.abc import Iterable, Mapping
from typing import Any

from ...wire.durable import SavedStep, name_text
from ..command_helpers import Printer, add_client_command, run_for_each, to_dicts
from ..options import Subparsers, UsageError, with_client
from ..output import complain, print_change, print_rows, wants_json
from ..repairs import preview_field, queue_change, repair, show_refusal
from . import check_replay
from .job_options import release_from_args
lazy from ...clients.client import Client

COLUMNS = ("name", "kind", "status", "took", "when", "attempt", "result")
NAMES_SHOWN_MAX = 20


def add(verbs: Subparsers) -> None:
    """Adds the subcommands for durable functions to the parser."""
    add_client_command(
        verbs, "steps", run_steps, "list the completed and waiting steps of a durable function"
    ).add_argument("id")
    check_replay.add(verbs)


def add_failed_steps_option(parser: ArgumentParser) -> None:
    """Declares --failed-steps, which `jobs retry` and `dlq replay` share."""
    parser.add_argument(
        "--failed-steps",
        choices=("repeat", "keep", "force"),
        help="if a durable function continued after a failed step: `repeat` runs that step again "
        "in the retry, and `keep` keeps its failure. `force` is like `repeat`, and also repeats "
        "work whose idempotency key may be wrong. With `dlq replay --merge` and no --keep-steps, "
        "`repeat` and `keep` give ALL steps new keys if a step or an on_failure job may have "
        "compensated, so a payment may be charged again. `force` keeps the old keys",
    )


def add_require_all_option(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--require-all",
        action="store_true",
        help="also exit with 1 if a dry run finds refused jobs, or if a replay needs another run",
    )


def failed_steps_of(args: Namespace) -> dict[str, Any]:
    """Returns the request field for --failed-steps, if the flag was given."""
    choice = getattr(args, "failed_steps", None)
    return {} if choice is None else {"failed_steps": choice}


def print_not_retried(items: Iterable[Mapping[str, Any]]) -> None:
    """Prints the dead letters that matched a filter but were not retried, grouped by reason."""
    by_reason: dict[str, list[str]] = {}
    for each in items:
        if not each["ok"]:
            show_refusal(each.get("preview"))
            by_reason.setdefault(each.get("detail") or each["code"], []).append(each["id"])
    for reason, ids in by_reason.items():
        ids_text = ", ".join(ids[:NAMES_SHOWN_MAX]) + (
            ", ..." if len(ids) > NAMES_SHOWN_MAX else ""
        )
        complain(
            f"the retry was refused for some jobs: {len(ids)} not retried ({ids_text}): {reason}"
        )


async def run_steps(client: Client, args: Namespace) -> Printer:
    """Runs `quorate jobs steps`."""
    items = await client.jobs.steps(args.id)
    return lambda args: print_rows(
        args, to_dicts(items) if wants_json(args) else [*map(_step_row, items)], COLUMNS
    )


def _step_row(step: SavedStep) -> dict[str, Any]:
    has_due_time = step.due_at is not None
    at = step.due_at or step.ended_at
    when = None if at is None else f"{'until ' * has_due_time}{at:%Y-%m-%d %H:%M:%S}Z"
    return {
        "name": name_text(step.name),
        "kind": step.kind,
        "status": step.status,
        "when": when,
        "took": None if step.status == "waiting" else f"{step.seconds:.3g}s",
        "attempt": step.attempt or None,
        "result": step.event or step.result,
    }


def retry_from(args: Namespace, step: str) -> int:
    """Runs `quorate jobs retry --from`."""

    if not args.ids or not step:
        raise UsageError(
            "--from needs a step name and job ids, and cannot be combined with a filter"
        )
    choice = failed_steps_of(args)
    if choice.get("failed_steps") == "repeat":  # `keep` gives up unfinished undos.
        raise UsageError("--from already says which steps run again: leave out --failed-steps")

    release = release_from_args(args)

    async def retry(client: Client) -> int:
        async def act(job_id: str) -> None:
            repeated_steps = await client.jobs.steps(job_id, from_step=step)
            names = [*dict.fromkeys(name_text(each.name) for each in repeated_steps)]
            ellipsis = ", ..." if len(names) > NAMES_SHOWN_MAX else ""
            names_text = f"{', '.join(names[:NAMES_SHOWN_MAX])}{ellipsis}"
            data = {"job_id": job_id, "again": [each.name for each in repeated_steps]}
            options = {"from_step": step, "dry_run": args.dry_run, **choice, **(release or {})}
            options |= queue_change(args)
            view = await repair(
                args, lambda confirm: client.jobs.retry(job_id, confirm=confirm, **options)
            )
            data |= preview_field(view)
            verb = "would repeat" if args.dry_run else "is retried and repeats"
            print_change(args, f"job {job_id} {verb} these steps: {names_text}", data)

        return await run_for_each("job", args.ids, act)

    return with_client(args, retry)
