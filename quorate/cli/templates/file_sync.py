"""`quorate templates plan | apply | import | export`: sync templates with files, such as in Git."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from ..continue_on_item_error import do_each
from ..options import Commands, UsageError, leaf, option, with_client
from ..output import complain, print_done, print_json, wants_json
from . import apply_plan, file_format
from .apply_plan import Step

if TYPE_CHECKING:
    from ...clients.client import Client

SCOPE = "templates"
DIFFERS = 3


def add(verbs: Commands) -> None:
    """Adds the subcommands to the parser."""
    plan = leaf(verbs, "plan", run_plan, "show what `apply` would change, without storing anything")
    apply = leaf(
        verbs, "apply", run_apply, "store the templates in the files, and make them active"
    )
    load = leaf(verbs, "import", run_apply, "like `apply`, for files that `export` has written")
    for parser in (plan, apply, load):
        parser.add_argument(
            "files",
            nargs="+",
            metavar="FILE",
            help="the template files: JSON, TOML, YAML, or a folder of such files",
        )
        parser.add_argument(
            "--prune",
            action="store_true",
            help="delete templates that no file and no application defines",
        )
        parser.add_argument(
            "--draft",
            action="store_true",
            help=("store new versions without activating them; activate one later with `rollback`"),
        )
    plan.add_argument(
        "--exit-code", action="store_true", help=f"exit with {DIFFERS} if something would change"
    )
    for parser in (apply, load):
        option(
            parser,
            "--reason",
            scope=SCOPE,
            default="",
            help="the reason, which is recorded in the template's history",
        )
        parser.add_argument(
            "--if-version",
            type=int,
            help="store the template only if this version is the active one; for a single "
            "template only",
        )
        parser.add_argument(
            "--planned",
            metavar="FILE",
            help="apply only the changes that `plan --json > FILE` recorded",
        )
    export = leaf(verbs, "export", run_export, "write templates into a folder, one file each")
    export.add_argument(
        "names", nargs="*", metavar="NAME", help="the templates to export (default: all)"
    )
    export.add_argument("folder", metavar="DIR")


def _filed(args: argparse.Namespace) -> list[file_format.TemplateFile]:
    if args.prune and (single := [each for each in args.files if not Path(each).is_dir()]):
        raise UsageError(
            f"--prune is for folders: with the single file {single[0]} it would delete all "
            "other templates"
        )
    return file_format.read_all(args.files)


def run_plan(args: argparse.Namespace) -> int:
    """Runs `quorate templates plan`."""
    filed = _filed(args)
    steps = with_client(
        args,
        lambda client: apply_plan.plan(client, filed, prunes=args.prune, is_draft=args.draft),
    )
    apply_plan.show(args, steps)
    if any(step.does == "refused" for step in steps):
        return 1
    return DIFFERS if args.exit_code and any(step.does != "same" for step in steps) else 0


def run_apply(args: argparse.Namespace) -> int:
    """Runs `quorate templates apply`."""
    filed = _filed(args)
    if args.if_version is not None and (len(filed) > 1 or args.prune or args.planned):
        raise UsageError("--if-version is for one template: for several, use --planned")
    contents = {each.name: each.content for each in filed}

    async def work(client: Client) -> int:
        steps = await apply_plan.plan(client, filed, prunes=args.prune, is_draft=args.draft)
        seen = apply_plan.seen_versions(args.planned, steps) if args.planned else {}
        code = _report_refused(steps)
        if args.if_version is not None:
            seen = dict.fromkeys(contents, args.if_version)

        async def store(name: str) -> None:
            step = by_name[name]
            if step.does == "same" and args.if_version is None:
                _print(args, step, "is unchanged")
                return
            await _store(client, args, step, contents[name], seen.get(name) or None)

        async def delete(name: str) -> None:
            await client.templates.delete(name)
            _print(args, by_name[name], "is deleted")

        by_name = {step.name: step for step in steps if step.does != "refused"}
        stored = [name for name, step in by_name.items() if step.does != "deleted"]
        code = await do_each("template", stored, store) or code
        gone = [name for name, step in by_name.items() if step.does == "deleted"]
        if gone and code:
            complain(
                "nothing was deleted, because some templates could not be stored; kept: "
                f"{', '.join(gone)}"
            )
            return code
        return await do_each("template", gone, delete) or code

    return with_client(args, work)


def _report_refused(steps: list[Step]) -> int:
    """Reports the templates that cannot be stored, and returns 1 if there are any."""
    refused = [step for step in steps if step.does == "refused"]
    for step in refused:
        complain(f"template {step.name}: {step.error}")
    return int(bool(refused))


async def _store(
    client: Client, args: argparse.Namespace, step: Step, content: bytes, if_version: int | None
) -> None:
    import msgspec

    view = await client.templates.set(
        step.name, **msgspec.json.decode(content), reason=args.reason, draft=args.draft,
        if_version=if_version,
    )  # fmt: skip
    if args.draft:
        outcome = f"has version {view.version} as a draft; version {view.active_version} is active"
    elif step.does == "same":
        outcome = "is unchanged"
    else:
        outcome = f"is at version {view.active_version}"
        outcome += f" (was version {step.active_version})" if step.active_version else " (new)"
    _print(args, step, outcome, view.version, view.active_version)


def _print(
    args: argparse.Namespace, step: Step, outcome: str, version: int = 0, active: int = 0
) -> None:
    data: dict[str, str | int] = {"name": step.name, "does": step.does}
    if version:
        data |= {"version": version, "active_version": active}
    print_done(args, f"template {step.name} {outcome}", data)


def run_export(args: argparse.Namespace) -> int:
    """Runs `quorate templates export`."""
    folder = Path(args.folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        there = file_format.read_all([args.folder]) if any(folder.iterdir()) else []
    except UsageError:  # The folder holds no valid set of templates.
        there = []
    return with_client(args, lambda client: _export(client, args, folder, there))


async def _export(
    client: Client, args: argparse.Namespace, folder: Path, there: list[file_format.TemplateFile]
) -> int:
    from msgspec import to_builtins

    from ...errors import QuorateError

    stored = [] if args.names else await client.templates.list()
    names = args.names or [view.name for view in stored if not view.shared_by]
    done = dict.fromkeys(("new", "changed", "same"), 0)

    async def write(name: str) -> None:
        view = await client.templates.get(name)
        if client.transport.hides_payloads:
            raise UsageError(
                "your API key may not see payloads, so the exported templates would be "
                "incomplete: use a key that may"
            )
        content = file_format.content_in(to_builtins(view))
        try:
            does = file_format.write(folder, name, content, there)
        except (OSError, ValueError) as error:
            raise QuorateError(str(error)) from None
        done[does] += 1
        if wants_json(args):
            print_json({"name": name, "does": does})

    code = await do_each("template", names, write)
    if not wants_json(args):
        print(f"{folder}: " + ", ".join(f"{count} {does}" for does, count in done.items()))
    left = [] if args.names else sorted({each.name for each in there if not each.why} - {*names})
    if left:
        complain(f"these templates are in {folder}, and not in the cluster: {', '.join(left)}")
    return code
