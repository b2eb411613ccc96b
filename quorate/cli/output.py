"""Prints results as aligned tables for people, or as JSON lines for programs.

There are deliberately no colours or boxes, so that the output pastes cleanly anywhere.
"""

import argparse
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TextIO

lazy import msgspec

from .options import read_bool_env
lazy from ..clients.client import Client
lazy from ..clients.texts.secret_masking import mask_urls
lazy from ..errors import QuorateError

CELL_CHARS_MAX = 48
WHOLE = ("why", "activity")  # Columns that are never truncated, because their end matters most.


def json_choice(args: argparse.Namespace) -> bool | None:
    """Returns whether the user asked for JSON, or None if the user made no choice. --json and
    --no-json take precedence over QUORATE_JSON."""
    chosen: bool | None = getattr(args, "json", None)
    return read_bool_env("QUORATE_JSON") if chosen is None else chosen


def wants_json(args: argparse.Namespace) -> bool:
    """Returns whether to print JSON. Without an explicit choice, only a terminal gets text."""
    chosen = json_choice(args)
    return not sys.stdout.isatty() if chosen is None else chosen


def print_json(value: Any) -> None:
    """Prints one line of JSON. Non-ASCII characters are escaped if stdout is not Unicode."""

    text = msgspec.json.encode(value).decode()
    if not text.isascii() and not _is_unicode(sys.stdout):
        import json

        text = re.sub(r"[^\0-\x7f]", lambda match: json.dumps(match[0])[1:-1], text)
    sys.stdout.write(text + "\n")


def _is_unicode(file: Any) -> bool:
    return (getattr(file, "encoding", None) or "utf-8").lower().startswith("utf")


def printable(text: str) -> str:
    """Escapes the control characters that a terminal would obey, except line feeds and tabs."""
    return re.sub(r"[\0-\x08\x0b-\x1f\x7f-\x9f]", lambda match: repr(match[0])[1:-1], text)


def print_csv(text: str) -> None:
    """Prints CSV. Redirected output starts with a byte order mark, which Excel needs."""
    print(f"\ufeff{text}" if _is_unicode(sys.stdout) and not sys.stdout.isatty() else text, end="")


def print_rows(
    args: argparse.Namespace, items: Iterable[Mapping[str, Any]], columns: Sequence[str]
) -> None:
    """Prints a table of `columns`, or each complete item as a JSON line."""
    if wants_json(args):
        for item in items:
            print_json(item)
        return
    rows = [[_cell(item.get(column), column in WHOLE) for column in columns] for item in items]
    print_table(columns, rows)


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Prints a table in which each column is as wide as its widest cell."""
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [
        max(len(name), *(len(row[index]) for row in rows)) if rows else len(name)
        for index, name in enumerate(columns)
    ]
    lines = [[name.upper() for name in columns], *rows]
    for line in lines:
        cells = (cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        print("  ".join(cells).rstrip())


def print_records(items: Sequence[Mapping[str, Any]]) -> None:
    """Prints a table with a column for every field that occurs in any item."""
    columns = list(dict.fromkeys(name for item in items for name in item))
    values = ([item.get(name) for name in columns] for item in items)
    print_table(columns, [["-" if each is None else str(each) for each in row] for row in values])


def print_item(args: argparse.Namespace, item: Mapping[str, Any]) -> None:
    """Prints one object as a line per non-empty field, or as a JSON line."""
    if wants_json(args):
        print_json(item)
        return
    fields = {name: value for name, value in item.items() if value not in (None, [], {})}
    width = max((len(name) for name in fields), default=0)
    for name, value in fields.items():
        print(f"{name.ljust(width)}  {printable(_text(value))}")


def print_done(args: argparse.Namespace, text: str, data: object) -> None:
    """Prints `text`, or `data` in JSON mode."""
    if wants_json(args):
        print_json(data)
    else:
        print(text)


def print_change(args: argparse.Namespace, text: str, data: object) -> None:
    """Like `print_done`, for one of several changes. A broken pipe does not prevent the others."""
    with ignore_broken_stdout():
        print_done(args, text, data)


def flush_stdout() -> None:
    """Writes the buffered output, unless its reader has gone."""
    if sys.stdout is not None:
        with ignore_broken_stdout():
            sys.stdout.flush()


@contextmanager
def ignore_broken_stdout() -> Iterator[None]:
    """Lets a command go on, without further output, if the reader of stdout has gone."""
    try:
        yield
    except BrokenPipeError:
        discard_output(sys.stdout)


def discard_output(stream: TextIO) -> None:
    """Redirects a broken stream to the null device. Otherwise Python would fail to flush it at
    exit, and replace the exit code with 120."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


async def whole_output(client: Client, output: Any) -> Any:
    """Returns a job's output, loading it if it is stored externally. If loading fails, prints the
    error and returns the reference."""

    try:
        return await client.large_outputs.load(output)
    except QuorateError as error:
        complain(error)
        return output


def complain(problem: object) -> None:
    """Prints a problem as a single line on stderr, with secrets masked."""

    print_remark(f"quorate: {printable(mask_urls(' '.join(str(problem).split())))}")


def print_remark(*lines: str, end: str = "\n") -> None:
    """Prints warnings or progress on stderr. A closed or broken stderr does not stop a command."""
    if sys.stderr is None:  # `print` would write to stdout, among the results.
        return
    try:
        print(*lines, sep="\n", end=end, file=sys.stderr, flush=True)
    except OSError:
        discard_output(sys.stderr)


def format_count(count: int, noun: str) -> str:
    """Formats a count with a noun whose plural ends in s: `1 job`, `2 jobs`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def money(micros: int) -> str:
    """Formats an amount with all six decimals, so that rows add up to the totals exactly."""
    return f"{micros // 1_000_000}.{micros % 1_000_000:06d}"


def _text(value: Any) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, (list, tuple)) and all(isinstance(item, str) for item in value):
        return ", ".join(value)
    if isinstance(value, (dict, list, tuple)):
        import msgspec

        return msgspec.json.encode(value).decode()
    return str(value)


def _cell(value: Any, is_untruncated: bool) -> str:
    if value is None:
        return "-"
    text = " ".join(_text(value).split())
    return (
        text if is_untruncated or len(text) <= CELL_CHARS_MAX else text[: CELL_CHARS_MAX - 1] + "…"
    )
