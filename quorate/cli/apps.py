"""`quorate apps`: shows named applications and their versions, and previews a deploy."""

from __future__ import annotations

import sys
from argparse import Namespace
from contextlib import redirect_stdout
from typing import TYPE_CHECKING

from .command_helpers import Printer, add_client_command, table_printer, text_printer, to_dicts
from .options import Subparsers, UsageError, add_subcommand, queue_names, seconds, with_client
from .output import format_count, print_json, print_rows, wants_json
from .plan_output import plan_fields, plan_lines, plan_summary
from .progress import counting

if TYPE_CHECKING:
    from ..clients.client import Client
    from ..wire.applications import AppView

APP_COLUMNS = ("name", "current", "release", "pinned", "workers", "unfinished_jobs", "problems")
VERSION_COLUMNS = (
    "id", "release", "state", "workers", "running_jobs", "bound_runs", "completed", "failed",
    "failure_rate", "first_seen_at",
)  # fmt: skip


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    summary = "show what deploying this code would change, and which stored work would suffer"
    plan = add_subcommand(verbs, "plan", run_plan, summary)
    plan.add_argument("app", help="the application with the new code, as module:name")
    plan.add_argument("--release", help="the release of the code (default: QUORATE_RELEASE)")
    plan.add_argument(
        "--queues", help="the queues that the new workers serve beside those that the code names"
    )
    plan.add_argument(
        "--timeout",
        type=seconds,
        default=30.0,
        help="the time limit for each replay (default: 30s)",
    )
    add_client_command(verbs, "list", _list, "list the applications and their current versions")
    for name, work, text in (
        ("show", _show, "show an application's versions, with their workers and failure rates"),
        ("pin", _pin, "keep one version current, whichever workers come and go"),
        ("unpin", _unpin, "let the current version follow the live workers again"),
        ("delete", _delete, "forget an application; its schedules stay, without an owner"),
    ):
        parser = add_client_command(verbs, name, work, text)
        parser.add_argument("name", help="the application's name")
        if name == "pin":
            parser.add_argument(
                "pinned",
                nargs="?",
                metavar="version",
                help="an id or a release (default: the current version)",
            )


async def _list(client: Client, args: Namespace) -> Printer:
    apps = await client.apps.list()
    if wants_json(args):
        return table_printer(apps, APP_COLUMNS)
    rows = [
        to_dicts(app)
        | {
            "release": next(
                (each.release for each in app.versions if each.id == app.current), None
            ),
            "problems": len(app.stranded) + bool(app.problem),
        }
        for app in apps
    ]
    return table_printer(rows, APP_COLUMNS)


async def _show(client: Client, args: Namespace) -> Printer:
    app = await client.apps.get(args.name)

    def show(args: Namespace) -> None:
        if wants_json(args):
            print_json(to_dicts(app))
            return
        print(f"{_status(app)}. It has {format_count(app.unfinished_jobs, 'unfinished job')}.\n")
        rates = [
            None if each.failure_rate is None else f"{each.failure_rate:.1%}"
            for each in app.versions
        ]
        rows = [
            to_dicts(each) | {"failure_rate": rate}
            for each, rate in zip(app.versions, rates, strict=True)
        ]
        print_rows(args, rows, VERSION_COLUMNS)
        if app.declarations:
            print()
            print_rows(
                args, to_dicts(app.declarations), ("kind", "name", "stored_as", "stopped_at")
            )
        for problem in filter(None, (app.problem, *app.stranded)):
            print(f"\nProblem: {problem}.")

    return show


def _status(app: AppView) -> str:
    if app.current is None:
        return f"{app.name} has no current version"
    return f"The current version of {app.name} is {app.current}" + " (pinned)" * (
        app.pinned == app.current
    )


async def _pin(client: Client, args: Namespace) -> Printer:
    return _pin_printer(await client.apps.pin(args.name, args.pinned))


async def _unpin(client: Client, args: Namespace) -> Printer:
    return _pin_printer(await client.apps.unpin(args.name))


def _pin_printer(app: AppView) -> Printer:
    from ..errors import Conflict

    if app.problem:
        raise Conflict(f"the pin was changed, but {app.problem}")
    return text_printer(f"{_status(app)}.", app)


async def _delete(client: Client, args: Namespace) -> Printer:
    await client.apps.delete(args.name)
    text = f"deleted {args.name}; its schedules, rules and templates remain, without an owner"
    return text_printer(text, {"deleted": args.name})


# -- plan ------------------------------------------------------------------------------------------


def run_plan(args: Namespace) -> int:
    """Runs `quorate apps plan`. It exits with 1 if stored work would suffer."""
    from ..testing.deploy_plan import plan_deploy
    from ..wire.compatibility import VERSIONED_CODE
    from ..wire.parsing.app_release_label import RELEASE_LABEL
    from ..worker.worker_labels import release_labels
    from .processes.worker import load_app

    try:
        release = release_labels(args.release).get(RELEASE_LABEL)
    except ValueError as error:
        raise UsageError(str(error)) from error
    queues = queue_names(args.queues) or ()
    with (
        redirect_stdout(sys.stderr),
        counting("jobs checked") as on_progress,
    ):  # The code may print.
        app = load_app(args.app)
        if not VERSIONED_CODE.applies_to(app._mode):
            raise UsageError(f'{args.app} has no name: create it with Scheduler(name="...")')
        plan = with_client(
            args,
            lambda client: plan_deploy(
                app, client, release=release, queues=queues, timeout=args.timeout,
                on_progress=on_progress,
            ),
        )  # fmt: skip
    if wants_json(args):
        print_json(plan_fields(plan))
    else:
        print("\n".join(plan_lines(plan)))
        print(f"\n{plan_summary(plan)} Nothing was changed.")
    return 1 if plan.affected else 0
