"""`quorate apps`: shows named applications and their versions, and retires releases."""

from argparse import Namespace
from collections.abc import Iterator

from . import apps_deploy, apps_promote, apps_types
from .command_helpers import Printer, add_client_command, table_printer, text_printer, to_dicts
from .options import Subparsers, seconds
from .output import format_count, print_json, print_lines, print_rows, wants_json
lazy from ..clients.client import Client
lazy from ..errors import Conflict
lazy from ..wire.applications import AppView

APP_COLUMNS = ("name", "current", "release", "pinned", "workers", "unfinished_jobs", "problems")
VERSION_COLUMNS = (
    "id",
    "release",
    "state",
    "workers",
    "running_jobs",
    "bound_runs",
    "completed",
    "failed",
    "failure_rate",
    "crashes",
    "first_seen_at",
)


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    apps_deploy.add(verbs)
    apps_promote.add(verbs)
    _add_retire(verbs)
    apps_types.add(verbs)
    add_client_command(verbs, "list", _list, "list the applications and their current versions")
    for name, work, text in (
        ("show", _show, "show an application's releases, their failure rates, and what needs them"),
        ("pin", _pin, "keep one version current, whichever workers come and go"),
        ("unpin", _unpin, "let the current version follow the live workers again"),
        ("delete", _delete, "forget an application; its schedules stay, without an owner"),
    ):
        parser = add_client_command(verbs, name, work, text)
        parser.add_argument("name", help="the application's name")
        if name == "show":
            parser.add_argument(
                "--contracts",
                action="store_true",
                help="print the JSON Schemas of the current tasks' payloads and results instead",
            )
        if name == "pin":
            parser.add_argument(
                "pinned",
                nargs="?",
                metavar="version",
                help="an id or a release (default: the current version)",
            )


def _add_retire(verbs: Subparsers) -> None:
    summary = "limit a release to the work that the current release cannot run"
    parser = add_client_command(verbs, "retire", _retire, summary)
    parser.add_argument("name", help="the application's name")
    parser.add_argument(
        "retired",
        nargs="?",
        metavar="release",
        help="a release or a version's id (default: all earlier releases)",
    )
    parser.add_argument(
        "--wait",
        type=seconds,
        metavar="DURATION",
        help="wait until the retired workers can stop, and exit 1 after this time, e.g. 10m",
    )


async def _retire(client: Client, args: Namespace) -> Printer:
    if args.wait is None:
        app = await client.apps.retire(args.name, args.retired)
    else:
        app = await client.apps._retire_and_wait(args.name, args.retired, args.wait)
    return text_printer([*_release_lines(app)], app)


def _release_lines(app: AppView) -> Iterator[str]:
    """Describes the current release, and the others that have workers or work."""
    for each in app.releases:
        heading = f"Release {each.name} ({each.state}, {format_count(each.workers, 'worker')})"
        if each.state == "current":
            yield f"{heading} gets work first."
        elif each.needed_by:
            yield f"{heading} is still needed by:"
            yield from (f"  {need}" for need in each.needed_by)
        elif each.workers:
            yield f"{heading} is not needed. Its workers can stop."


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
    if args.contracts:
        contracts = await client.apps.contracts(args.name)
        return lambda _: print_json(to_dicts(contracts))
    app = await client.apps.get(args.name)

    def show(args: Namespace) -> None:
        if wants_json(args):
            print_json(to_dicts(app))
            return
        print_lines(
            f"{_status(app)}. It has {format_count(app.unfinished_jobs, 'unfinished job')}.", ""
        )
        rates = [
            None if each.failure_rate is None else f"{each.failure_rate:.1%}"
            for each in app.versions
        ]
        rows = [
            to_dicts(each) | {"failure_rate": rate}
            for each, rate in zip(app.versions, rates, strict=True)
        ]
        print_rows(args, rows, VERSION_COLUMNS)
        if app.releases:
            print_lines("", *_release_lines(app))
        if app.accepted:
            print_lines(f"Accepted findings: {', '.join(app.accepted)}")
        if app.declarations:
            print_lines("")
            print_rows(
                args,
                to_dicts(app.declarations),
                ("kind", "name", "stored_as", "stopped_at", "kept_for"),
            )
        for problem in filter(None, (app.problem, *app.stranded)):
            print_lines("", f"Problem: {problem}.")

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

    if app.problem:
        raise Conflict(f"the pin was changed, but {app.problem}")
    return text_printer(f"{_status(app)}.", app)


async def _delete(client: Client, args: Namespace) -> Printer:
    await client.apps.delete(args.name)
    text = f"deleted {args.name}; its schedules, rules and templates remain, without an owner"
    return text_printer(text, {"deleted": args.name})
