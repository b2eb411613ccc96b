"""Reads and writes template files. Each template gets one file with stable content, suitable for
Git.

The output of `templates show --json` and `list --json` can be read too.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from ...wire.template_digest import content_of, digest_of, whole
from ...wire.templates import KINDS, TemplateContent
from ..options import UsageError
from ..toml_json_yaml_reader import YAML, read_document

ENDINGS = (".json", ".toml", *YAML)
PLAIN_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]{0,99}")
UNUSUAL = re.compile(r"[^A-Za-z0-9_-]+")


class TemplateFile(NamedTuple):
    """A template read from a file. `why` is set if the template is invalid. If `content` is set as
    well, a node can give a better error message for it."""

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
    document = {"name": name, **whole(msgspec.json.decode(content))}
    return json.dumps(document, indent=2, ensure_ascii=False) + "\n"


def write(folder: Path, name: str, content: bytes, there: Sequence[TemplateFile]) -> str:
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
