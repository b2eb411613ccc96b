"""Opens a CSV file as a DuckDB relation, in the forms that people, Windows and spreadsheets save.

This module detects the encoding, the delimiter and the header. A file that is broken, or that can
be read in two ways, is refused with the number of the line and the option that resolves it.
"""

from __future__ import annotations

import gzip
import io
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from glob import escape
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from .csv_types import DAY, NUMBER, TIME, AmbiguousNumber, WantedKind, check_thousands, expressions
from .database_connection import Store, literal, quoted
from .errors import LoadRefused
from .strict_csv_parser import Malformed, Record, records

DELIMITERS = ",;\t|"
SAMPLE_CHARACTERS, SAMPLE_RECORDS = 256 * 1024, 1_000
BYTE_ORDER_MARKS = (
    (b"\xef\xbb\xbf", "utf-8"), (b"\xff\xfe\0\0", "utf-32"), (b"\xff\xfe", "utf-16"),
    (b"\xfe\xff", "utf-16"),
)  # fmt: skip
_VALUE = re.compile(f"{NUMBER['.']}|{NUMBER[',']}|0[0-9]+|{DAY}({TIME}.*)?")
_YEAR = re.compile("(19|20)[0-9]{2}")


class CSV(NamedTuple):
    """A CSV file as a source, with the options that cannot be detected.

    `delimiter`: the character between columns. By default it is detected.
    `encoding`: needed unless the file is UTF-8 or starts with a byte order mark.
    `decimal`: "." or ",". By default it is ".", and a file that leaves doubt is refused.
    `names`: the names of the columns, for a file without a header line.
    `skip`: the number of lines to ignore at the start, such as a title."""

    path: str
    delimiter: str = ""
    encoding: str = ""
    decimal: str = ""
    names: Sequence[str] = ()
    skip: int = 0


class _Shape(NamedTuple):
    """How to read a UTF-8 file. `optional` is a nameless last column, dropped if it is empty."""

    path: Path
    delimiter: str
    skip: int
    has_header: bool
    names: Sequence[str]
    optional: str = ""

    def records(self) -> Iterator[Record]:
        """Yield the records after the header."""
        with _text(self.path) as lines:
            found = records(islice(lines, self.skip, None), self.delimiter, self.skip + 1)
            yield from islice(found, int(self.has_header), None)


def relation_of(store: Store, file: CSV, folder: Path, wanted: WantedKind) -> str:
    """Return a query for the file's rows. `folder` takes a copy if DuckDB cannot read the file."""
    if file.decimal not in ("", *NUMBER):
        raise ValueError(f"`decimal` must be '.' or ',', not {file.decimal!r}.")
    if file.skip < 0:
        raise ValueError(f"`skip` must not be negative, but is {file.skip}.")
    try:
        return _relation_of(store, file, folder, wanted)
    except Malformed as error:
        raise LoadRefused(f"The CSV file {file.path} cannot be loaded: {error}.") from error
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise LoadRefused(f"The CSV file {file.path} cannot be read: {reason}.") from error


def _relation_of(store: Store, file: CSV, folder: Path, wanted: WantedKind) -> str:
    shape, sample = _detect(file, _as_utf8(file, folder))
    # Where a comma is the decimal mark, spreadsheets use another delimiter.
    may_group = not file.decimal and (
        shape.delimiter == ";" or (shape.delimiter != "," and bool(re.search(r"\d,\d", sample)))
    )

    def relation(shape: _Shape) -> str:
        raw, names = _raw(shape), list(shape.names)
        if shape.optional:
            used = f"SELECT 1 FROM {raw} WHERE trim({quoted(shape.optional)}) <> '' LIMIT 1"
            names = names if store.ask(used) else names[:-1]
        if may_group:
            check_thousands(store, raw, names, wanted)
        columns = expressions(store, raw, names, file.decimal or ".", wanted)
        # Spreadsheets save an empty row as a line of delimiters.
        some = " OR ".join(f"{quoted(name)} IS NOT NULL" for name in names)
        return f"(SELECT {', '.join(columns)} FROM {raw} WHERE {some})"

    try:
        if _starts_plainly(shape):
            with suppress(*store.row_errors):
                return relation(shape)
        return relation(_rewritten(shape, folder / "clean.csv"))
    except AmbiguousNumber as error:
        name, value = error.args
        at = shape.names.index(name)
        line = next(each.line for each in shape.records() if each.texts[at : at + 1] == [value])
        raise Malformed(
            f"line {line}: the point in {value} (column {name!r}) could be a decimal point or a "
            "thousands separator. Pass CSV(path, decimal='.') for the first, or decimal=',' for "
            "the second"
        ) from None
    except store.row_errors as error:
        raise LoadRefused(f"{file.path} cannot be read as CSV: {error}") from error


def _starts_plainly(shape: _Shape) -> bool:
    """Return whether DuckDB can be trusted with the lines before the first row.

    It takes the first line break for the file's line ending. If that one is inside a heading, or
    differs from the others, DuckDB finds no rows and reports no error."""
    with _text(shape.path) as lines:
        start = list(islice(lines, shape.skip + 2))
    endings = {line[len(line.rstrip("\r\n")) :] for line in start} - {""}
    if len(endings) > 1 or any('"' in line or not line.strip() for line in start[: shape.skip]):
        return False
    try:
        return bool([*records(start[shape.skip : shape.skip + 1], shape.delimiter)])
    except Malformed:
        return False


def _raw(shape: _Shape) -> str:
    columns = ", ".join(f"{literal(name)}: 'VARCHAR'" for name in shape.names)
    return (
        f"read_csv({literal(escape(str(shape.path)))}, columns = {{{columns}}}, "
        f"delim = {literal(shape.delimiter)}, header = {str(shape.has_header).lower()}, "
        f"skip = {shape.skip}, auto_detect = false, quote = '\"', escape = '\"', nullstr = '', "
        "allow_quoted_nulls = false, hive_partitioning = false)"
    )


def _rewritten(shape: _Shape, clean: Path) -> _Shape:
    """Find the fault in a file that DuckDB cannot read, or else copy it into a plain form.

    Mixed line endings and lines of spaces are no faults."""
    width = len(shape.names)
    with clean.open("w", encoding="utf-8", newline="") as target:
        target.write("," * (width - 1) + "header\n")
        for line, cells in shape.records():
            if any(cells[width:]) or len(cells) < width - bool(shape.optional):
                raise Malformed(
                    f"line {line}: {len(cells)} {'column' if len(cells) == 1 else 'columns'}, "
                    f"where there are {width} names. Correct the line, and put quotes around "
                    f"values that contain {shape.delimiter!r}"
                )
            row = ("" if cell is None else quoted(cell) for cell in [*cells, None][:width])
            target.write(",".join(row) + "\n")
    return shape._replace(path=clean, delimiter=",", skip=0, has_header=True)


def _opener(path: Path) -> Any:
    return gzip.open if path.suffix.lower() == ".gz" else Path.open


def _text(path: Path) -> Any:
    return _opener(path)(path, "rt", encoding="utf-8-sig", errors="surrogateescape", newline="")


def _as_utf8(file: CSV, folder: Path) -> Path:
    """Return the path of the file, or of a copy in UTF-8."""
    path = Path(file.path)
    with _opener(path)(path, "rb") as source:
        start = source.read(4)
        while path.suffix.lower() == ".gz" and source.read(1 << 20):
            pass  # This raises for a truncated archive, which DuckDB may take for a shorter file.
    marked = next((name for mark, name in BYTE_ORDER_MARKS if start.startswith(mark)), "")
    encoding = marked or file.encoding or "utf-8"
    if encoding.lower().replace("_", "-") in ("utf-8", "utf-8-sig", "utf8"):
        if b"\0" in start:
            raise Malformed(
                "line 1: the text has NUL bytes. If it is UTF-16, pass CSV(path, "
                "encoding='utf-16-le')"
            )
        return path
    copy = folder / "utf-8.csv"
    try:
        with (
            _opener(path)(
                path, "rt", encoding=encoding, errors="surrogateescape", newline=""
            ) as source,
            copy.open("w", encoding="utf-8", newline="") as target,
        ):
            for number, line in enumerate(source, 1):
                try:
                    target.write(line)
                except UnicodeError:  # The line has bytes that were not decoded.
                    raise Malformed(
                        f"line {number}: the text is not {encoding}. Correct `encoding`"
                    ) from None
    except (LookupError, UnicodeError) as error:
        raise LoadRefused(f"{path} cannot be read in the encoding {encoding}: {error}.") from error
    return copy


def _detect(file: CSV, path: Path) -> tuple[_Shape, str]:
    """Return the file's shape, and the sample of its first lines from which that was detected."""
    skip, delimiter = file.skip, file.delimiter
    with _text(path) as source:
        for line in islice(source, skip, None):
            if excel := re.fullmatch(r'"?sep=(.)"?', line.rstrip("\r\n")):
                delimiter = delimiter or excel[1]
            elif line.strip(" \r\n" + DELIMITERS):
                break
            skip += 1
        else:
            if file.names:
                return _Shape(path, delimiter or ",", skip, False, file.names), ""
            skipped = f" after skip={file.skip}" if file.skip else ""
            raise LoadRefused(
                f"{file.path} is empty{skipped}. A CSV file needs at least a header line."
            )
        sample = line + source.read(SAMPLE_CHARACTERS) + source.readline()
    delimiter = delimiter or _delimiter(sample, skip + 1)
    rows = _sampled(sample, delimiter, skip + 1)
    if not rows:  # The first record is malformed, which raises here.
        rows = [next(_Shape(path, delimiter, skip, False, ()).records())]
    if file.names:
        _check_distinct(file.names, rows[0].line)
        if rows[0].texts == list(file.names):
            raise Malformed(
                f"line {skip + 1}: this line repeats `names` and would be loaded as a row. Remove "
                f"`names`, or add skip={skip + 1}"
            )
        return _Shape(path, delimiter, skip, False, file.names), sample
    names = _header(rows)
    optional = "" if rows[0].texts[-1] else names[-1]
    return _Shape(path, delimiter, skip, True, names, optional), sample


def _sampled(sample: str, delimiter: str, first_line: int) -> list[Record]:
    """Return the records before the first fault. A fault is reported when the file is read."""
    found: list[Record] = []
    try:
        lines = io.StringIO(sample, newline="")
        for record in islice(records(lines, delimiter, first_line), SAMPLE_RECORDS):
            found.append(record)
    except Malformed:
        pass
    return found


def _delimiter(sample: str, first_line: int) -> str:
    """Choose the delimiter that splits the first line, and the most other lines in the same way."""
    sampled = {each: _sampled(sample, each, first_line) for each in DELIMITERS}
    scores = {
        delimiter: sum(len(row.cells) == len(rows[0].cells) for row in rows)
        for delimiter, rows in sampled.items()
        if rows and len(rows[0].cells) > 1
    }
    best = [delimiter for delimiter, score in scores.items() if score == max(scores.values())]
    if len(best) > 1:
        raise Malformed(
            f"line {first_line}: both {best[0]!r} and {best[1]!r} could separate the columns. Name "
            f"the delimiter, as in CSV(path, delimiter={best[1]!r})"
        )
    if best:
        return best[0]
    for delimiter, rows in sampled.items():
        if wide := next((row for row in rows if len(row.cells) > 1), None):
            raise Malformed(
                f"line {wide.line}: {delimiter!r} separates columns here, but not in line "
                f"{first_line}. If there is a title above the header, pass CSV(path, "
                f"skip={wide.line - 1}). If the file has one column, pass a `delimiter` that it "
                "does not contain"
            )
    return ","


def _header(rows: Sequence[Record]) -> list[str]:
    line, headings = rows[0].line, rows[0].texts
    below = [row.texts for row in rows[1:] if len(row.cells) == len(headings)]
    is_title = headings[1:] == [""] and any(row[1] for row in below)
    if headings.count("") > 1 or is_title:
        raise Malformed(
            f"line {line}: some columns have no name. If this line is a title, pass CSV(path, "
            f"skip={line}). Otherwise pass names=[...] as well"
        )
    if value := _value_in_header(headings, below):
        raise Malformed(
            f"line {line}: {value!r} looks like a value, not like the name of a column. If the "
            f"file has no header, pass CSV(path, names=[...]). If this is the header, add "
            f"skip={line} to that"
        )
    names = [name or f"column{at}" for at, name in enumerate(headings, 1)]
    _check_distinct(names, line)
    return names


def _value_in_header(headings: Sequence[str], below: Sequence[Sequence[str]]) -> str:
    """Return a heading that suggests that the first line is a row, or "" if it is a header."""
    suspect = ""
    for at, heading in enumerate(headings):
        values = [row[at] for row in below if row[at]]
        if not _VALUE.fullmatch(heading):
            if heading and values and all(map(_VALUE.fullmatch, values)):
                return ""  # A word above numbers or dates proves a header.
            continue
        # Reports have years or dates as headings, above values of another form.
        form = next((each for each in (_YEAR, re.compile(DAY)) if each.fullmatch(heading)), None)
        if form is None or any(map(form.fullmatch, values)):
            suspect = suspect or heading
    return suspect


def _check_distinct(names: Sequence[str], line: int) -> None:
    lowered = [name.lower() for name in names]
    if doubled := next((name for name in names if lowered.count(name.lower()) > 1), None):
        raise Malformed(
            f"line {line}: two columns are named {doubled!r}. Pass distinct names with CSV(path, "
            "names=[...]), and skip the header with `skip`"
        )
