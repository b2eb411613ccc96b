"""Reads the arguments of `quorate schedules import` as sources: files, directories, standard input,
databases, and objects in Python programs.
"""

from __future__ import annotations

import re
import socket
import sys
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ....extend import UsageError
from ....wire.parsing.cron.zones import zone
from ....wire.parsing.text_encodings import decode_text
from ..import_plan import Entry
from . import format_detection as formats
from .format_detection import STANDARD_INPUT, Read

# Cron ignores files in cron.d with a dot in their name, such as backups and *.dpkg-old.
_READ_BY_CRON = re.compile(r"[\w-]+|[\w.-]+\.(ya?ml|json)", re.ASCII)
_PROGRAM = re.compile(r"[^\W\d][\w.]*:\w*")


class Part(NamedTuple):
    """One file, database or program, with its entries."""

    place: str
    entries: Sequence[Entry]


class Source(NamedTuple):
    """The parts that are imported together under one name. `told` lists the assumptions made."""

    name: str
    parts: Sequence[Part]
    told: Sequence[str]


def sources(args: Namespace) -> list[Source]:
    """Reads every source on the command line. Raises UsageError."""
    try:
        zone(args.timezone or "UTC")
    except ValueError as error:
        raise UsageError(f"the value of --timezone is invalid: {error}") from error
    found = [_source(args, place) for place in args.files]
    if args.source is None:
        return found
    parts = [part for source in found for part in source.parts]
    notes = dict.fromkeys(line for source in found for line in source.told)
    return [Source(args.source, parts, list(notes))]


def _source(args: Namespace, place: str) -> Source:
    if place == "-":
        if args.source is None and not args.dry_run:
            raise UsageError(
                "standard input has no name by which the next import could find its schedules: "
                "give it one, for example --source web1"
            )
        read = _text(args, STANDARD_INPUT, sys.stdin.buffer.read())
        return _joined(STANDARD_INPUT, [(STANDARD_INPUT, read)])
    path = Path(place)
    if "://" in place:
        shown, read = formats.of_database(args, place)
        return _joined(shown, [(shown, read)])
    if _PROGRAM.fullmatch(place) and not path.exists():
        return _joined(place, [(place, formats.of_program(place))])
    name = f"{socket.gethostname()}:{path.absolute().resolve()}"
    try:
        if not path.is_dir():
            return _joined(name, [(place, _file(args, path))])
        files, left_out = _files_of(path)
        notes = [f"ignored, as cron ignores them: {', '.join(left_out)}"] if left_out else []
        return _joined(name, [(str(file), _file(args, file)) for file in files], notes)
    except OSError as error:
        raise UsageError(
            f"cannot read the schedules in {place}: {error.strerror or error}"
        ) from error


def _joined(name: str, found: Sequence[tuple[str, Read]], notes: Sequence[str] = ()) -> Source:
    if not any(read.entries or read.may_be_empty for _, read in found):
        raise UsageError(
            f"{name} has no schedules, so nothing was changed: is it the right source?"
        )
    parts = [Part(place, read.entries) for place, read in found]
    return Source(name, parts, [*dict.fromkeys(read.told for _, read in found), *notes])


def _files_of(folder: Path) -> tuple[list[Path], list[str]]:
    files = sorted(path for path in folder.iterdir() if path.is_file())
    found = [path for path in files if _READ_BY_CRON.fullmatch(path.name)]
    if not found:
        raise UsageError(f"{folder} has no file that cron would read: name the files explicitly")
    return found, [path.name for path in files if path not in found and path.name != ".placeholder"]


def _file(args: Namespace, path: Path) -> Read:
    """Reads a source file. Some dbm implementations add a suffix to the file name, so the path may
    not exist."""
    raw = b"" if not path.exists() and formats.is_shelf(path) else path.read_bytes()
    return formats.of_file(args, path, raw) or _text(args, str(path), raw)


def _text(args: Namespace, place: str, raw: bytes) -> Read:
    try:
        text = decode_text(raw, args.encoding or "")
    except ValueError as error:
        raise UsageError(
            f"cannot decode the schedules in {place}: {error}, or pass --encoding windows-1252"
        ) from error
    if not text.strip():
        raise UsageError(f"{place} is empty, so nothing was changed: is it the right file?")
    return formats.of_text(args, place, text if "\n" in text else text.replace("\r", "\n"))
