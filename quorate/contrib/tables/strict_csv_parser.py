"""Splits CSV text into records strictly, and reports the line of each fault.

DuckDB reads well-formed files. This slower parser reads the sample from which the format is
detected, and whole files that DuckDB refuses. Unlike Python's `csv` module, it distinguishes an
empty field (NULL) from `""` (an empty string), and knows the line on which a quote was opened.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

RECORD_MAX = 2_000_000  # bytes, which is the limit of DuckDB
_INSIDE_QUOTES = re.compile(r'(?:[^"]+|"")*+')
_UNDECODED = re.compile("[\udc80-\udcff]")


class Record(NamedTuple):
    """`line` is the line on which the record starts. An unquoted empty cell is None."""

    line: int
    cells: list[str | None]

    @property
    def texts(self) -> list[str]:
        return [(cell or "").strip() for cell in self.cells]


class Malformed(ValueError):
    """The message starts with the number of the line."""


def records(lines: Iterable[str], delimiter: str, first_line: int = 1) -> Iterator[Record]:
    """Yield the records that are not blank. `lines` must keep their line endings."""
    numbered = _numbered(lines, first_line)
    for number, line in numbered:
        if '"' in line:
            cells = _with_quotes(number, line, numbered, delimiter)
        else:
            cells = [cell or None for cell in line.rstrip("\r\n").split(delimiter)]
        if '"' in line or any(cell and cell.strip() for cell in cells):
            yield Record(number, cells)


def _numbered(lines: Iterable[str], first_line: int) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(lines, first_line):
        if not line.isascii() and _UNDECODED.search(line):
            raise Malformed(
                f"line {number}: the text is not UTF-8. Name its encoding, as in CSV(path, "
                "encoding='cp1252') for files that Excel saves on Windows"
            )
        if len(line) > RECORD_MAX // 4 and len(line.encode()) > RECORD_MAX:
            raise Malformed(f"line {number}: the line is longer than 2 MB, which is the limit")
        yield number, line


def _with_quotes(
    number: int, line: str, following: Iterator[tuple[int, str]], delimiter: str
) -> list[str | None]:
    """Parse a row that contains quotes. Like DuckDB, this allows one space before a quoted value,
    and any spaces after it."""
    cells: list[str | None] = []
    at = 0
    while True:
        if not line.startswith(('"', ' "') if delimiter != " " else '"', at):
            end = line.find(delimiter, at)
            if end < 0:
                return [*cells, line[at:].rstrip("\r\n") or None]
            cells.append(line[at:end] or None)
            at = end + len(delimiter)
            continue
        opened, at, parts, size = number, line.index('"', at) + 1, [], 0
        while (inside := _INSIDE_QUOTES.match(line, at)) and inside.end() == len(line):
            parts.append(inside[0])
            size += len(inside[0])
            (number, line), at = next(following, (0, "")), 0
            if not number or size > RECORD_MAX:
                within = " within 2 MB" if number else ""
                raise Malformed(
                    f"line {opened}: a quote is never closed{within}. Close it, or write a literal "
                    'quote as "" inside a quoted value'
                )
        assert inside is not None  # The pattern also matches an empty text.
        cells.append("".join([*parts, inside[0]]).replace('""', '"'))
        at = inside.end() + 1
        while delimiter != " " and line.startswith(" ", at):
            at += 1
        if line.startswith(delimiter, at):
            at += len(delimiter)
        elif line[at : at + 1] in ("", "\r", "\n"):
            return cells
        else:
            problem = "text follows a closing quote"
            if number > opened:
                problem = f"a quote is never closed before the next quote on line {number}"
            raise Malformed(
                f'line {opened}: {problem}. Write a literal quote as "" inside a quoted value'
            )
