"""Computes and prints the changes that `templates apply` would make."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import QuorateError, Unavailable, ValidationError
from ..options import UsageError
from ..output import print_json, wants_json
from .file_format import TemplateFile

if TYPE_CHECKING:
    from ...clients.client import Client
    from ...wire.schedules import FieldChange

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
    """Returns the error for an invalid file, preferably from a node, which can suggest a fix."""
    if each.content:
        document = msgspec.json.decode(each.content)
        try:
            await client.templates.plan(
                each.name, {k: v for k, v in document.items() if k != "name"}
            )
        except ValidationError as error:
            return f"{each.file}: {error}"
    return each.why


async def plan(
    client: Client, filed: Sequence[TemplateFile], *, prunes: bool = False, is_draft: bool = False
) -> list[Step]:
    """Returns the plan, in file order. One request identifies all unchanged templates."""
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
    """Raises UsageError if --prune would delete templates although the folder has none of the
    stored ones, which suggests the wrong folder."""
    if gone and not any(step.does in ("changed", "same", "refused") for step in steps):
        raise UsageError(
            f"--prune was refused, because none of the {len(gone)} stored templates is in this "
            "folder, so it may be the wrong one: nothing was changed"
        )


def show(args: argparse.Namespace, steps: Sequence[Step]) -> None:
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
