"""`quorate templates plan | apply | import | export`: sync templates with files, such as in Git."""

from __future__ import annotations

import argparse
import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from ...errors import QuorateError, Unavailable, ValidationError
from ...wire.template_digest import content_of, digest_of, floats_to_ints
from ...wire.templates import KINDS, TemplateContent
from ..command_helpers import do_each
from ..options import Commands, UsageError, leaf, option, with_client
from ..output import complain, print_done, print_json, wants_json
from ..toml_json_yaml_reader import YAML, read_document

if TYPE_CHECKING:
    from ...clients.client import Client
    from ...wire.schedules import FieldChange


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


def _filed(args: argparse.Namespace) -> list[TemplateFile]:
    if args.prune and (single := [each for each in args.files if not Path(each).is_dir()]):
        raise UsageError(
            f"--prune is for folders: with the single file {single[0]} it would delete all "
            "other templates"
        )
    return read_all(args.files)


def run_plan(args: argparse.Namespace) -> int:
    """Runs `quorate templates plan`."""
    filed = _filed(args)
    steps = with_client(
        args,
        lambda client: compute_plan(client, filed, prunes=args.prune, is_draft=args.draft),
    )
    show_plan(args, steps)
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
        steps = await compute_plan(client, filed, prunes=args.prune, is_draft=args.draft)
        seen = seen_versions(args.planned, steps) if args.planned else {}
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
        there = read_all([args.folder]) if any(folder.iterdir()) else []
    except UsageError:  # The folder holds no valid set of templates.
        there = []
    return with_client(args, lambda client: _export(client, args, folder, there))


async def _export(
    client: Client, args: argparse.Namespace, folder: Path, there: list[TemplateFile]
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
        content = content_in(to_builtins(view))
        try:
            does = write_template(folder, name, content, there)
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


# -- apply plan ------------------------------------------------------------------------------------
# Computes and prints the changes that `templates apply` would make.

AT_ONCE = 8
SHOWN_CHARS = 60
MARKS = {"new": "+", "changed": "~", "same": "=", "deleted": "-", "refused": "!"}


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """The planned change to one template. `active_version` is the value for --if-version. `version`
    is an existing version with the same content, or 0."""

    name: str
    does: str
    file: str = ""
    digest: str = ""
    active_version: int = 0
    version: int = 0
    changes: list[Any] = []
    error: str = ""


async def _why(client: Client, each: TemplateFile) -> str:
    """Returns the error message for an invalid template file. A node's message is preferred,
    because a node can suggest a fix."""
    if each.content:
        document = msgspec.json.decode(each.content)
        try:
            await client.templates.plan(
                each.name, {k: v for k, v in document.items() if k != "name"}
            )
        except ValidationError as error:
            return f"{each.file}: {error}"
    return each.why


async def compute_plan(
    client: Client, filed: Sequence[TemplateFile], *, prunes: bool = False, is_draft: bool = False
) -> list[Step]:
    """Returns the planned change for each template, in file order. A single request compares the
    digests of all templates, so unchanged templates need no further request."""
    import asyncio  # Too slow to import for `--help`.

    sound = {each.name: each for each in filed if not each.why}
    compared = await client.templates.compare({n: each.digest for n, each in sound.items()})
    semaphore = asyncio.Semaphore(AT_ONCE)

    async def plan_one(each: TemplateFile) -> Step:
        details: dict[str, Any] = {"name": each.name, "file": str(each.file), "digest": each.digest}
        if each.why:
            return Step(does="refused", error=await _why(client, each), **details)
        if each.name not in compared.differ:
            return Step(does="same", **details)
        try:
            async with semaphore:
                diff = await client.templates.plan(each.name, msgspec.json.decode(each.content))
        except Unavailable:
            raise
        except QuorateError as error:
            return Step(does="refused", error=f"{each.file}: {error}", **details)
        does = "changed" if diff.before else "new"
        if diff.before == diff.after != 0 or (is_draft and diff.after):
            does = "same"
        return Step(
            does=does, active_version=diff.active_version, version=diff.after,
            changes=diff.changes if diff.before else [], **details,
        )  # fmt: skip

    steps = list(await asyncio.gather(*map(plan_one, filed)))
    if prunes:
        named = {each.name for each in filed}
        gone = [name for name in compared.others if name not in named]
        _require_overlap(steps, gone)
        steps += [Step(name=name, does="deleted") for name in gone]
    return steps


def _require_overlap(steps: Sequence[Step], gone: Sequence[str]) -> None:
    """Raises UsageError if --prune would delete templates and the folder contains none of the
    stored templates. The user has then probably named the wrong folder."""
    if gone and not any(step.does in ("changed", "same", "refused") for step in steps):
        raise UsageError(
            f"--prune was refused, because none of the {len(gone)} stored templates is in this "
            "folder, so it may be the wrong one: nothing was changed"
        )


def show_plan(args: argparse.Namespace, steps: Sequence[Step]) -> None:
    """Prints the plan as a diff with a summary, or as one JSON line per template."""
    if wants_json(args):
        for step in steps:
            print_json(step)
        return
    for step in steps:
        if step.does != "same":
            print(f"{MARKS[step.does]} {step.name}: {_describe(step)}")
        for line in changed_lines(step.changes):
            print(f"    {line}")
    counts = Counter(step.does for step in steps)
    print(", ".join(f"{counts[does]} {does}" for does in MARKS if counts[does] or does == "same"))


def _describe(step: Step) -> str:
    if step.does == "refused":
        return step.error
    if step.does == "changed":
        to = f"back to version {step.version}" if step.version else "a new version"
        return f"{to}; version {step.active_version} is active (--if-version)"
    return step.does


def changed_lines(changes: Sequence[FieldChange]) -> Iterator[str]:
    """Yields a diff line for each changed, added or removed field: `~ /job/priority: 5 -> 3`."""
    for each in changes:
        if each.before is None or each.after is None:
            mark, value = ("+", each.after) if each.before is None else ("-", each.before)
            yield f"{mark} {each.field}: {_short(value)}"
        else:
            yield f"~ {each.field}: {_short(each.before)} -> {_short(each.after)}"


def _short(value: Any) -> str:
    text = msgspec.json.encode(value).decode()
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."


def seen_versions(path: str, steps: Sequence[Step]) -> Mapping[str, int]:
    """Checks the steps against a saved plan, and returns the active version of each template.
    Raises UsageError if the changes differ from that plan."""
    try:
        shown = msgspec.json.Decoder(Step).decode_lines(Path(path).read_bytes())
    except (OSError, msgspec.MsgspecError) as error:
        raise UsageError(
            f"--planned {path}: expected the output of `plan --json`: {error}"
        ) from None
    seen = {step.name: step for step in shown}
    for step in steps:
        if step.does in ("same", "refused"):
            continue
        before = seen.get(step.name)
        if before is None or (before.digest, before.does == "deleted") != (
            step.digest, step.does == "deleted",
        ):  # fmt: skip
            raise UsageError(f"template {step.name} differs from the plan in {path}: plan again")
        if before.active_version != step.active_version:
            raise UsageError(
                f"template {step.name} was at version {before.active_version} in {path}, and is at "
                f"{step.active_version}: somebody else has changed it, so plan again"
            )
    return {step.name: step.active_version for step in steps}


# -- file format -----------------------------------------------------------------------------------
# Reads and writes template files. Each template gets one file with stable content, suitable for
# Git.
#
# The output of `templates show --json` and `list --json` can be read too.

ENDINGS = (".json", ".toml", *YAML)
PLAIN_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]{0,99}")
UNUSUAL = re.compile(r"[^A-Za-z0-9_-]+")


class TemplateFile(NamedTuple):
    """A template read from a file. If the template is invalid, `why` holds the error message. If
    `content` is set as well, a node can be asked for a better message."""

    name: str
    file: Path
    content: bytes = b""
    digest: str = ""
    why: str = ""


def read_all(paths: Sequence[str]) -> list[TemplateFile]:
    """Reads the templates in files and folders, each folder in name order. Raises UsageError if
    there are none, or if two files define the same template."""
    found = [each for path in paths for file in _files(Path(path)) for each in _read(file)]
    if not found:
        raise UsageError(f"no file of {', '.join(paths)} holds a template")
    seen: dict[str, Path] = {}
    for each in found:
        if each.name in seen and not each.why:
            raise UsageError(f"{seen[each.name]} and {each.file} both define template {each.name}")
        seen[each.name] = each.file
    return found


def _files(path: Path) -> Iterator[Path]:
    if not path.is_dir():
        yield path
        return
    for file in sorted(path.rglob("*")):
        is_hidden = any(part.startswith(".") for part in file.relative_to(path).parts)
        if file.suffix.lower() in ENDINGS and file.is_file() and not is_hidden:
            yield file


def _read(file: Path) -> Iterator[TemplateFile]:
    try:
        document = read_document(str(file), has_yaml=True)
    except UsageError as error:
        yield TemplateFile(file.stem, file, why=str(error))
        return
    for each in document if isinstance(document, list) else [document]:
        name = str(each.get("name") or file.stem) if isinstance(each, dict) else file.stem
        try:
            content = content_in(each)
            yield TemplateFile(name, file, content, digest_of(content))
        except msgspec.ValidationError as error:
            yield TemplateFile(name, file, msgspec.json.encode(each), why=f"{file}: {error}")
        except (msgspec.MsgspecError, ValueError) as error:
            yield TemplateFile(name, file, why=f"{file}: {error}")


def content_in(document: Any) -> bytes:
    """Returns the content to store for a parsed file. Raises ValueError or MsgspecError."""
    if not isinstance(document, dict):
        raise ValueError("not a template: write an object with `job`, `schedule` or `workflow`")
    document = {name: value for name, value in document.items() if name != "name"}
    if (
        "definition" in document and document.get("kind") in KINDS
    ):  # The format of `templates show --json`.
        extras = {
            name: document[name] for name in ("description", "parameters") if document.get(name)
        }
        document = {**extras, document["kind"]: document["definition"]}
    request = msgspec.json.decode(msgspec.json.encode(document), type=TemplateContent)
    if (broken := request.RULES.broken(request)) is not None:
        raise ValueError(": ".join(filter(None, broken)))
    return content_of(request)


# -- writing -------------------------------------------------------------------------------------


def file_of(name: str) -> str:
    """Returns the stable file name of a template. A name that is unsafe or ambiguous on some file
    systems gets a digest as a suffix."""
    if PLAIN_NAME.fullmatch(name):
        return f"{name}.json"
    digest = hashlib.blake2b(name.encode(), digest_size=4).hexdigest()
    return f"{UNUSUAL.sub('_', name)[:80]}-{digest}.json"


def text_of(name: str, content: bytes) -> str:
    """Formats a template as JSON with one value per line, for readable diffs."""
    document = {"name": name, **floats_to_ints(msgspec.json.decode(content))}
    return json.dumps(document, indent=2, ensure_ascii=False) + "\n"


def write_template(folder: Path, name: str, content: bytes, there: Sequence[TemplateFile]) -> str:
    """Writes a template to its existing file or a new one, and returns "new", "changed" or "same".
    `there` lists the templates in the folder. Raises ValueError if that would overwrite other
    content or change the file's format."""
    before = next((each for each in there if each.name == name and not each.why), None)
    if before is None:
        file = folder / file_of(name)
        if file.exists():
            raise ValueError(
                f"the template cannot be exported, because {file} exists and holds something "
                "else: that file was not overwritten"
            )
    elif before.digest == digest_of(content):
        return "same"
    else:
        file = before.file
        is_alone = sum(each.file == file for each in there) == 1
        if file.suffix.lower() != ".json" or not is_alone:
            raise ValueError(
                f"the file {file} has a different definition of the template, and the export "
                "cannot update it, because it is not JSON or holds other templates too: remove "
                "the template from that file and export again"
            )
    file.write_text(text_of(name, content), encoding="utf-8", newline="\n")
    return "new" if before is None else "changed"
