"""Prints answers: aligned tables for people, JSON lines for programs.

Colours and boxes are left out on purpose; the output pastes cleanly anywhere.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .options import switch_variable

if TYPE_CHECKING:
    from ..clients.client import Client

CELL_CHARS_MAX = 48
WHOLE = ("why",)  # the end of such a sentence is what people look for


def wants_json(args: argparse.Namespace) -> bool:
    """--json or --no-json decides, then QUORATE_JSON. Without them, only a terminal gets text."""
    chosen: bool | None = getattr(args, "json", None)
    if chosen is None:
        chosen = switch_variable("QUORATE_JSON")
    return not sys.stdout.isatty() if chosen is None else chosen


def print_json(value: Any) -> None:
    """One line of JSON. Where stdout lacks a character, it is escaped as JSON does it."""
    import msgspec

    text = msgspec.json.encode(value).decode()
    if not text.isascii() and not _is_unicode(sys.stdout):
        import json

        text = re.sub(r"[^\0-\x7f]", lambda found: json.dumps(found[0])[1:-1], text)
    sys.stdout.write(text + "\n")


def _is_unicode(file: Any) -> bool:
    return (getattr(file, "encoding", None) or "utf-8").lower().startswith("utf")


def print_table_file(text: str) -> None:
    """CSV. In a file it needs a mark at its beginning, or else Excel misreads it."""
    print(f"\ufeff{text}" if _is_unicode(sys.stdout) and not sys.stdout.isatty() else text, end="")


def print_rows(
    args: argparse.Namespace, items: Iterable[Mapping[str, Any]], columns: Sequence[str]
) -> None:
    """A table of `columns`, or every item whole as a JSON line."""
    if wants_json(args):
        for item in items:
            print_json(item)
        return
    rows = [[_cell(item.get(column), column in WHOLE) for column in columns] for item in items]
    print_table(columns, rows)


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Columns as wide as their widest cell."""
    widths = [
        max(len(name), *(len(row[index]) for row in rows)) if rows else len(name)
        for index, name in enumerate(columns)
    ]
    lines = [[name.upper() for name in columns], *rows]
    for line in lines:
        cells = (cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        print("  ".join(cells).rstrip())


def print_records(items: Sequence[Mapping[str, Any]]) -> None:
    """A table of all fields that any of them has."""
    columns = list(dict.fromkeys(name for item in items for name in item))
    values = ([item.get(name) for name in columns] for item in items)
    print_table(columns, [["-" if each is None else str(each) for each in row] for row in values])


def print_item(args: argparse.Namespace, item: Mapping[str, Any]) -> None:
    """One thing: `name: value` lines without what is absent, or a JSON line."""
    if wants_json(args):
        print_json(item)
        return
    shown = {name: value for name, value in item.items() if value not in (None, [], {})}
    width = max((len(name) for name in shown), default=0)
    for name, value in shown.items():
        print(f"{name.ljust(width)}  {_text(value)}")


def print_done(args: argparse.Namespace, text: str, data: Mapping[str, Any]) -> None:
    """A sentence for people, the same facts as JSON for programs."""
    if wants_json(args):
        print_json(data)
    else:
        print(text)


async def whole_output(client: Client, output: Any) -> Any:
    """What a job has returned; the reference to a large output where that cannot be read."""
    from ..errors import QuorateError

    try:
        return await client.large_outputs.load(output)
    except QuorateError as error:
        complain(error)
        return output


def complain(problem: object) -> None:
    """One line on stderr, whatever the problem has in it."""
    from ..clients.texts.masking import masked

    print(f"quorate: {masked(' '.join(str(problem).split()))}", file=sys.stderr)


def money(micros: int) -> str:
    """To the last millionth: what is added up by hand comes to the same sums."""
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


def _cell(value: Any, is_whole: bool) -> str:
    if value is None:
        return "-"
    text = " ".join(_text(value).split())
    return text if is_whole or len(text) <= CELL_CHARS_MAX else text[: CELL_CHARS_MAX - 1] + "…"
