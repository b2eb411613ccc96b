"""`quorate templates plan | apply | import | export`: sync templates with files, such as in Git."""

import argparse
import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
lazy from msgspec import to_builtins

from ...clients.failure_rule import with_workflow_rule
from ...errors import QuorateError, Unavailable, ValidationError
from ...wire import decoders
from ...wire.parsing.text_encodings import read_text
from ...wire.template_digest import canonical_content, content_digest, floats_to_ints
from ...wire.templates import KINDS, TemplateContent
from ..command_helpers import run_for_each
from ..options import Subparsers, UsageError, add_subcommand, option, with_client
from ..output import complain, print_done, print_json, print_lines, wants_json
from ..toml_json_yaml_reader import YAML, read_document
lazy from ...clients.client import Client
lazy from ...wire.schedules import FieldChange

SCOPE = "templates"
DIFFERS = 3


def add(verbs: Subparsers) -> None:
    """Adds the subcommands to the parser."""
    plan = add_subcommand(
        verbs, "plan", run_plan, "show what `apply` would change, without storing anything"
    )
    apply = add_subcommand(
        verbs, "apply", run_apply, "store the templates in the files, and make them active"
    )
    import_parser = add_subcommand(
        verbs, "import", run_apply, "like `apply`, for files that `export` has written"
    )
    for parser in (plan, apply, import_parser):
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
    for parser in (apply, import_parser):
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
    export = add_subcommand(
        verbs, "export", run_export, "write templates into a folder, one file each"
    )
    export.add_argument(
        "names", nargs="*", metavar="NAME", help="the templates to export (default: all)"
    )
    export.add_argument("folder", metavar="DIR")


def _read_template_files(args: argparse.Namespace) -> list[TemplateFile]:
    if args.prune and (single_files := [each for each in args.files if not Path(each).is_dir()]):
        raise UsageError(
            f"--prune is for folders: with the single file {single_files[0]} it would delete all "
            "other templates"
        )
    return read_template_files(args.files)


def run_plan(args: argparse.Namespace) -> int:
    """Runs `quorate templates plan`."""
    template_files = _read_template_files(args)
    steps = with_client(
        args,
        lambda client: compute_plan(client, template_files, prunes=args.prune, is_draft=args.draft),
    )
    show_plan(args, steps)
    if any(step.does == "refused" for step in steps):
        return 1
    return DIFFERS if args.exit_code and any(step.does != "same" for step in steps) else 0


def run_apply(args: argparse.Namespace) -> int:
    """Runs `quorate templates apply`."""
    template_files = _read_template_files(args)
    if args.if_version is not None and (len(template_files) > 1 or args.prune or args.planned):
        raise UsageError("--if-version is for one template: for several, use --planned")
    contents = {each.name: each.content for each in template_files}

    async def work(client: Client) -> int:
        steps = await compute_plan(client, template_files, prunes=args.prune, is_draft=args.draft)
        expected_versions = seen_versions(args.planned, steps) if args.planned else {}
        code = _report_refused(steps)
        if args.if_version is not None:
            expected_versions = dict.fromkeys(contents, args.if_version)

        async def store(name: str) -> None:
            step = by_name[name]
            if step.does == "same" and args.if_version is None:
                _print_outcome(args, step, "is unchanged")
                return
            await _store(client, args, step, contents[name], expected_versions.get(name) or None)

        async def delete(name: str) -> None:
            await client.templates.delete(name)
            _print_outcome(args, by_name[name], "is deleted")

        by_name = {step.name: step for step in steps if step.does != "refused"}
        to_store = [name for name, step in by_name.items() if step.does != "deleted"]
        code = await run_for_each("template", to_store, store) or code
        to_delete = [name for name, step in by_name.items() if step.does == "deleted"]
        if to_delete and code:
            complain(
                "nothing was deleted, because some templates could not be stored; kept: "
                f"{', '.join(to_delete)}"
            )
            return code
        return await run_for_each("template", to_delete, delete) or code

    return with_client(args, work)


def _report_refused(steps: list[TemplateChange]) -> int:
    """Reports the templates that cannot be stored, and returns 1 if there are any."""
    refused = [step for step in steps if step.does == "refused"]
    for step in refused:
        complain(f"template {step.name}: {step.error}")
    return int(bool(refused))


async def _store(
    client: Client,
    args: argparse.Namespace,
    step: TemplateChange,
    content: bytes,
    if_version: int | None,
) -> None:
    view = await client.templates.set(
        step.name,
        **msgspec.json.decode(content),
        reason=args.reason,
        draft=args.draft,
        if_version=if_version,
    )
    if args.draft:
        outcome = f"has version {view.version} as a draft; version {view.active_version} is active"
    elif step.does == "same":
        outcome = "is unchanged"
    else:
        outcome = f"is at version {view.active_version}"
        outcome += f" (was version {step.active_version})" if step.active_version else " (new)"
    _print_outcome(args, step, outcome, view.version, view.active_version)


def _print_outcome(
    args: argparse.Namespace, step: TemplateChange, outcome: str, version: int = 0, active: int = 0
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
        existing_files = read_template_files([args.folder]) if any(folder.iterdir()) else []
    except UsageError:  # The folder holds no valid set of templates.
        existing_files = []
    return with_client(args, lambda client: _export(client, args, folder, existing_files))


async def _export(
    client: Client, args: argparse.Namespace, folder: Path, existing_files: list[TemplateFile]
) -> int:

    stored = [] if args.names else await client.templates.list()
    names = args.names or [view.name for view in stored if not view.shared_by]
    counts = dict.fromkeys(("new", "changed", "same"), 0)

    async def write(name: str) -> None:
        view = await client.templates.get(name)
        if client.transport.hides_payloads:
            raise UsageError(
                "your API key may not see payloads, so the exported templates would be "
                "incomplete: use a key that may"
            )
        content = content_to_store(to_builtins(view))
        try:
            action = write_template(folder, name, content, existing_files)
        except (OSError, ValueError) as error:
            raise QuorateError(str(error)) from None
        counts[action] += 1
        if wants_json(args):
            print_json({"name": name, "does": action})

    code = await run_for_each("template", names, write)
    if not wants_json(args):
        print_lines(
            f"{folder}: " + ", ".join(f"{count} {action}" for action, count in counts.items())
        )
    only_in_folder = (
        []
        if args.names
        else sorted({each.name for each in existing_files if not each.why} - {*names})
    )
    if only_in_folder:
        complain(
            f"these templates are in {folder}, and not in the cluster: {', '.join(only_in_folder)}"
        )
    return code


# -- apply plan ------------------------------------------------------------------------------------
# Computes and prints the changes that `templates apply` would make.

AT_ONCE = 8
SHOWN_CHARS = 60
MARKS = {"new": "+", "changed": "~", "same": "=", "deleted": "-", "refused": "!"}


class TemplateChange(msgspec.Struct, frozen=True, kw_only=True):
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


async def _error_message(client: Client, template: TemplateFile) -> str:
    """Returns the error message for an invalid template file. A node's message is preferred,
    because a node can suggest a fix."""
    if template.content:
        document = msgspec.json.decode(template.content)
        try:
            await client.templates.plan(
                template.name, {k: v for k, v in document.items() if k != "name"}
            )
        except ValidationError as error:
            return f"{template.file}: {error}"
    return template.why


async def compute_plan(
    client: Client, filed: Sequence[TemplateFile], *, prunes: bool = False, is_draft: bool = False
) -> list[TemplateChange]:
    """Returns the planned change for each template, in file order. A single request compares the
    digests of all templates, so unchanged templates need no further request."""
    import asyncio  # Too slow to import for `--help`.

    valid = {template.name: template for template in filed if not template.why}
    compared = await client.templates.compare({n: template.digest for n, template in valid.items()})
    semaphore = asyncio.Semaphore(AT_ONCE)

    async def plan_one(template: TemplateFile) -> TemplateChange:
        details: dict[str, Any] = {
            "name": template.name,
            "file": str(template.file),
            "digest": template.digest,
        }
        if template.why:
            return TemplateChange(
                does="refused", error=await _error_message(client, template), **details
            )
        if template.name not in compared.differ:
            return TemplateChange(does="same", **details)
        try:
            async with semaphore:
                diff = await client.templates.plan(
                    template.name, msgspec.json.decode(template.content)
                )
        except Unavailable:
            raise
        except QuorateError as error:
            return TemplateChange(does="refused", error=f"{template.file}: {error}", **details)
        action = "changed" if diff.before else "new"
        if diff.before == diff.after != 0 or (is_draft and diff.after):
            action = "same"
        return TemplateChange(
            does=action,
            active_version=diff.active_version,
            version=diff.after,
            changes=diff.changes if diff.before else [],
            **details,
        )

    steps = list(await asyncio.gather(*map(plan_one, filed)))
    if prunes:
        defined_names = {template.name for template in filed}
        to_delete = [name for name in compared.others if name not in defined_names]
        _require_overlap(steps, to_delete)
        steps += [TemplateChange(name=name, does="deleted") for name in to_delete]
    return steps


def _require_overlap(steps: Sequence[TemplateChange], to_delete: Sequence[str]) -> None:
    """Raises UsageError if --prune would delete templates and the folder contains none of the
    stored templates. The user has then probably named the wrong folder."""
    if to_delete and not any(step.does in ("changed", "same", "refused") for step in steps):
        raise UsageError(
            f"--prune was refused, because none of the {len(to_delete)} stored templates is in "
            "this folder, so it may be the wrong one: nothing was changed"
        )


def show_plan(args: argparse.Namespace, steps: Sequence[TemplateChange]) -> None:
    """Prints the plan as a diff with a summary, or as one JSON line per template."""
    if wants_json(args):
        for step in steps:
            print_json(step)
        return
    for step in steps:
        if step.does != "same":
            print_lines(f"{MARKS[step.does]} {step.name}: {_describe(step)}")
        for line in diff_lines(step.changes):
            print_lines(f"    {line}")
    counts = Counter(step.does for step in steps)
    print_lines(
        ", ".join(
            f"{counts[action]} {action}" for action in MARKS if counts[action] or action == "same"
        )
    )


def _describe(step: TemplateChange) -> str:
    if step.does == "refused":
        return step.error
    if step.does == "changed":
        target = f"back to version {step.version}" if step.version else "a new version"
        return f"{target}; version {step.active_version} is active (--if-version)"
    return step.does


def diff_lines(changes: Sequence[FieldChange]) -> Iterator[str]:
    """Yields a diff line for each changed, added or removed field: `~ /job/priority: 5 -> 3`."""
    for change in changes:
        if change.before is None or change.after is None:
            mark, value = ("+", change.after) if change.before is None else ("-", change.before)
            yield f"{mark} {change.field}: {_short(value)}"
        else:
            yield f"~ {change.field}: {_short(change.before)} -> {_short(change.after)}"


def _short(value: Any) -> str:
    text = msgspec.json.encode(value).decode()
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."


def seen_versions(path: str, steps: Sequence[TemplateChange]) -> Mapping[str, int]:
    """Checks the steps against a saved plan, and returns the active version of each template.
    Raises UsageError if the changes differ from that plan."""
    try:
        saved_steps = decoders.decoder(TemplateChange).decode_lines(read_text(Path(path)))
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise UsageError(
            f"--planned {path}: expected the output of `plan --json`: {error}"
        ) from None
    saved_by_name = {step.name: step for step in saved_steps}
    for step in steps:
        if step.does in ("same", "refused"):
            continue
        saved = saved_by_name.get(step.name)
        if saved is None or (saved.digest, saved.does == "deleted") != (
            step.digest,
            step.does == "deleted",
        ):
            raise UsageError(f"template {step.name} differs from the plan in {path}: plan again")
        if saved.active_version != step.active_version:
            raise UsageError(
                f"template {step.name} was at version {saved.active_version} in {path}, and is at "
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


def read_template_files(paths: Sequence[str]) -> list[TemplateFile]:
    """Reads the templates in files and folders, each folder in name order. Raises UsageError if
    there are none, or if two files define the same template."""
    templates = [
        template for path in paths for file in _files(Path(path)) for template in _read(file)
    ]
    if not templates:
        raise UsageError(f"no file of {', '.join(paths)} holds a template")
    file_by_name: dict[str, Path] = {}
    for template in templates:
        if template.name in file_by_name and not template.why:
            raise UsageError(
                f"{file_by_name[template.name]} and {template.file} both define template "
                f"{template.name}"
            )
        file_by_name[template.name] = template.file
    return templates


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
    for entry in document if isinstance(document, list) else [document]:
        name = str(entry.get("name") or file.stem) if isinstance(entry, dict) else file.stem
        try:
            content = content_to_store(entry)
            yield TemplateFile(name, file, content, content_digest(content))
        except msgspec.ValidationError as error:
            yield TemplateFile(name, file, msgspec.json.encode(entry), why=f"{file}: {error}")
        except (msgspec.MsgspecError, ValueError) as error:
            yield TemplateFile(name, file, why=f"{file}: {error}")


def content_to_store(document: Any) -> bytes:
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
    document = with_workflow_rule(document)  # The stored content has it, and so must the digest.
    request = decoders.decode(msgspec.json.encode(document), type=TemplateContent)
    if (violation := request.RULES.broken(request)) is not None:
        raise ValueError(": ".join(filter(None, violation)))
    return canonical_content(request)


# -- writing -------------------------------------------------------------------------------------


def file_of(name: str) -> str:
    """Returns the stable file name of a template. A name that is unsafe or ambiguous on some file
    systems gets a digest as a suffix."""
    if PLAIN_NAME.fullmatch(name):
        return f"{name}.json"
    digest = hashlib.blake2b(name.encode(), digest_size=4).hexdigest()
    return f"{UNUSUAL.sub('_', name)[:80]}-{digest}.json"


def format_template(name: str, content: bytes) -> str:
    """Formats a template as JSON with one value per line, for readable diffs."""
    document = {"name": name, **floats_to_ints(msgspec.json.decode(content))}
    return json.dumps(document, indent=2, ensure_ascii=False) + "\n"


def write_template(folder: Path, name: str, content: bytes, there: Sequence[TemplateFile]) -> str:
    """Writes a template to its existing file or a new one, and returns "new", "changed" or "same".
    `there` lists the templates in the folder. Raises ValueError if that would overwrite other
    content or change the file's format."""
    existing = next((each for each in there if each.name == name and not each.why), None)
    if existing is None:
        file = folder / file_of(name)
        if file.exists():
            raise ValueError(
                f"the template cannot be exported, because {file} exists and holds something "
                "else: that file was not overwritten"
            )
    elif existing.digest == content_digest(content):
        return "same"
    else:
        file = existing.file
        is_only_template = sum(each.file == file for each in there) == 1
        if file.suffix.lower() != ".json" or not is_only_template:
            raise ValueError(
                f"the file {file} has a different definition of the template, and the export "
                "cannot update it, because it is not JSON or holds other templates too: remove "
                "the template from that file and export again"
            )
    file.write_text(format_template(name, content), encoding="utf-8", newline="\n")
    return "new" if existing is None else "changed"
