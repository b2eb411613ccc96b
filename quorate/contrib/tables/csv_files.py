"""Opens a CSV file as a DuckDB relation, in the forms that people, Windows and spreadsheets save.

This module detects the delimiter and the header. A file that is broken, or that can
be read in two ways, is refused with the number of the line and the option that resolves it.
"""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from glob import escape
from itertools import groupby, islice
from pathlib import Path
from typing import Any, NamedTuple

from ...extend import strip_credentials
from ...wire.parsing.delimiters import DELIMITERS, likely_delimiters
from ...wire.parsing.text_encodings import encoding_of
from .column_types import FLOAT_DIGITS, NUMBERS
from .database_connection import SqlConnection, quote_identifier, quote_literal
from .errors import LoadRefused

# -- column types ----------------------------------------------------------------------------------
# Chooses the type of each CSV column. A column stays text unless every value has the same type.
#
# Values that a number would change stay text: 01234, the code 12E3, or the versions 1.1 and 1.10.

SAMPLE_ROWS = 10_000
# Returns the name of the kind that the target has for a column, "csv" if the target is a CSV file,
# or "" if the file has to decide.
WantedKind = Callable[[str], str]

_INTEGER = "(0|[1-9][0-9]*)"
_NO_BREAK_SPACES = "\u00a0\u202f"  # French spreadsheets group thousands with these.
_THOUSANDS = f"[1-9][0-9]{{0,2}}([.{_NO_BREAK_SPACES}][0-9]{{3}})+"
_SPACED = "[1-9][0-9]{0,2}( [0-9]{3})+,[0-9]+"  # Without its fraction, it may be a phone number.
NUMBER = {
    ".": rf"-?({_INTEGER}(\.[0-9]+)?|[0-9](\.[0-9]+[eE][+-]?|[eE][+-])[0-9]{{1,3}})",
    ",": f"-?(({_INTEGER}|{_THOUSANDS})(,[0-9]+)?|{_SPACED})",
}
DAY, TIME = "[0-9]{4}-[0-9]{2}-[0-9]{2}", r"[ T][0-9]{2}:[0-9]{2}(:[0-9]{2}(\.[0-9]{1,6})?)?"
_ZONE = "(Z|[+-][0-9]{2}(:?[0-9]{2})?)"
_GROUPED = r"-?[1-9][0-9]{0,2}\.[0-9]{3}"


class AmbiguousNumber(Exception):
    """Raised for a number such as 1.234 or 19,99, which needs the option `decimal`.

    The exception's arguments are the column's name and the value.
    """


class _Cast(NamedTuple):
    """An SQL cast of a text column, with an aggregate condition that holds if the cast is
    lossless.
    """

    value: str
    condition: str


def expressions(
    store: SqlConnection, raw: str, names: Sequence[str], named_decimal: str, wanted: WantedKind
) -> list[str]:
    """Return the expression that reads each column of the relation `raw`, which has only text."""
    decimal = named_decimal or "."
    # A CSV target needs no types either, unless decimal commas have to become points.
    as_written = ("text", "csv") if decimal == "." else ("text",)
    casts = [
        None if wanted(name) in as_written else _candidate_cast(store, raw, name, decimal)
        for name in names
    ]
    # This scan also makes DuckDB check the whole file before the first row is loaded.
    conditions = ", ".join(
        cast.condition if cast else f"count({quote_identifier(name)}) < 0"
        for name, cast in zip(names, casts, strict=True)
    )
    (results,) = store.ask(f"SELECT {conditions} FROM {raw}")
    result = []
    for name, cast, fits in zip(names, casts, results, strict=True):
        column, value = f"trim({quote_identifier(name)})", quote_identifier(name)
        if cast and fits:
            value = f"CASE WHEN {column} <> '' THEN {cast.value} END"
        elif decimal == "," and wanted(name) in NUMBERS:
            is_number = _matches(column, NUMBER[","])
            value = f"CASE WHEN {is_number} THEN {_with_point(column)} ELSE {value} END"
        elif not named_decimal and wanted(name) in ("", *NUMBERS):
            _check_decimal_commas(store, raw, name)
        result.append(f"{value} AS {quote_identifier(name)}")
    return result


def check_thousands(
    store: SqlConnection, raw: str, names: Sequence[str], wanted: WantedKind
) -> None:
    """Raise AmbiguousNumber for a column of numbers in which every point could group thousands."""
    names = [name for name in names if wanted(name) in ("", *NUMBERS)]
    probes = []
    for name in names:
        column = f"trim({quote_identifier(name)})"
        fits = f"{column} = '' OR {_matches(column, NUMBER[','])}"
        if wanted(name):  # Values that are no numbers at all will be rejected one by one.
            fits += f" OR NOT {_matches(column, NUMBER['.'])}"
        example = f"first({column}) FILTER ({_matches(column, _GROUPED)})"
        probes.append(f"CASE WHEN bool_and({fits}) THEN {example} END")
    examples = store.ask(f"SELECT {', '.join(probes)} FROM {raw}")[0] if probes else ()
    for name, value in zip(names, examples, strict=True):
        if value:
            raise AmbiguousNumber(name, value)


def _check_decimal_commas(store: SqlConnection, raw: str, name: str) -> None:
    """Raise AmbiguousNumber for a column of numbers of which some have a decimal comma."""
    column = f"trim({quote_identifier(name)})"
    is_number = f"{_matches(column, NUMBER[','])} OR {_matches(column, NUMBER['.'])}"
    probe = (
        f"SELECT bool_or({column} <> '' AND NOT ({is_number})), "
        f"first({column}) FILTER (contains({column}, ','))"
    )
    for rows in (f"(FROM {raw} LIMIT {SAMPLE_ROWS})", raw):  # Most text shows in the first rows.
        ((has_text, value),) = store.ask(f"{probe} FROM {rows}")
        if has_text:
            return
    if value:
        raise AmbiguousNumber(name, value)


def _candidate_cast(store: SqlConnection, raw: str, name: str, decimal: str) -> _Cast | None:
    """Return the first cast that fits the first rows, or None for text."""
    column = f"trim({quote_identifier(name)})"
    number = _with_point(column) if decimal == "," else column
    # A float holds 15 digits, and any longer number that is the shortest form of a float.
    digits = f"length(ltrim(replace({number}, '.', ''), '-0'))"
    is_exact = (
        f" AND ({digits} <= {FLOAT_DIGITS} AND NOT regexp_matches({number}, '[eE].?[0-9]{{3}}') "
        f"OR TRY_CAST({number} AS DOUBLE)::VARCHAR = {number})"
    )
    casts = []
    for pattern, value, kind, extra_condition in (
        ("0|-?[1-9][0-9]{0,18}", column, "BIGINT", ""),
        (NUMBER[decimal], number, "DOUBLE", is_exact),
        ("(?i:true|false)", column, "BOOLEAN", ""),
        (DAY, column, "DATE", ""),
        (DAY + TIME, column, "TIMESTAMP", ""),
        (DAY + TIME + _ZONE, column, "TIMESTAMPTZ", ""),
    ):
        fits = (
            f"{_matches(column, pattern)} AND TRY_CAST({value} AS {kind}) IS NOT "
            f"NULL{extra_condition}"
        )
        condition = f"bool_and({fits}) FILTER ({column} <> '')"
        if kind == "DOUBLE" and decimal == ".":
            condition += f" AND {_zeros_are_padding(column)}"
        casts.append(_Cast(f"CAST({value} AS {kind})", condition))
    sample = f"(SELECT {quote_identifier(name)} FROM {raw} LIMIT {SAMPLE_ROWS})"
    (results,) = store.ask(f"SELECT {', '.join(cast.condition for cast in casts)} FROM {sample}")
    return next((cast for cast, fits in zip(casts, results, strict=True) if fits), None)


def _zeros_are_padding(column: str) -> str:
    """Return an SQL condition for whether the column's trailing zeros are padding. A trailing zero
    is padding in 4.0, or if all fractions are equally long, as prices are.

    Otherwise it may carry meaning, as in the versions 1.1 and 1.10."""
    places = f"nullif(length(split_part({column}, '.', 2)), 0)"
    has_zero = f"{places} > 1 AND ends_with({column}, '0') AND NOT contains(lower({column}), 'e')"
    return f"(min({places}) = max({places}) OR bool_or({has_zero}) IS NOT TRUE)"


def _with_point(column: str) -> str:
    return f"replace(regexp_replace({column}, '[. {_NO_BREAK_SPACES}]', '', 'g'), ',', '.')"


def _matches(column: str, pattern: str) -> str:
    return f"regexp_full_match({column}, {quote_literal(pattern)})"


# -- csv files -------------------------------------------------------------------------------------

SAMPLE_CHARACTERS, SAMPLE_RECORDS = 256 * 1024, 1_000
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


class SourceFile(NamedTuple):
    """A file on this disk, and the name under which messages show it."""

    shown: str
    path: Path


class _Shape(NamedTuple):
    """The layout of a CSV file in UTF-8: its delimiter, header and column names.

    `optional` names a last column that has no heading. That column is dropped if it is empty.
    """

    path: Path
    delimiter: str
    skip: int
    has_header: bool
    names: Sequence[str]
    optional: str = ""

    def records(self) -> Iterator[CsvRecord]:
        """Yield the records after the header."""
        with _open_text(self.path) as lines:
            found = parse_csv_records(islice(lines, self.skip, None), self.delimiter, self.skip + 1)
            yield from islice(found, int(self.has_header), None)


def csv_query(
    store: SqlConnection,
    options: CSV,
    files: Sequence[SourceFile],
    folder: Path,
    wanted: WantedKind,
) -> str:
    """Return a query for the rows of the files. Each file has its own layout, and each column has
    one type for all files.

    If DuckDB cannot read a file as it is, a cleaned copy is written to `folder`.
    """
    if options.decimal not in ("", *NUMBER):
        raise ValueError(f"`decimal` must be '.' or ',', not {options.decimal!r}.")
    if options.skip < 0:
        raise ValueError(f"`skip` must not be negative, but is {options.skip}.")
    shapes = []
    may_group = False
    for number, file in enumerate(files):
        with _refusing(file):
            utf8 = _as_utf8(file.path, options.encoding, folder / f"utf-8-{number}.csv")
            shape, sample = _detect(options._replace(path=file.shown), utf8)
        shapes.append(shape)
        # Where a comma is the decimal mark, spreadsheets use another delimiter.
        has_commas = shape.delimiter != "," and bool(re.search(r"\d,\d", sample))
        may_group |= not options.decimal and (shape.delimiter == ";" or has_commas)
    _require_same_columns(files, shapes)

    def relation(shapes: Sequence[_Shape]) -> str:
        raw = _read_csv_sql(shapes)
        names = list(dict.fromkeys(name for shape in shapes for name in shape.names))
        for optional in {shape.optional for shape in shapes} - {""}:
            has_value = f"trim({quote_identifier(optional)}) <> ''"
            if not store.ask(f"SELECT 1 FROM {raw} WHERE {has_value} LIMIT 1"):
                names.remove(optional)
        if may_group:
            check_thousands(store, raw, names, wanted)
        columns = expressions(store, raw, names, options.decimal, wanted)
        # Spreadsheets save an empty row as a line of delimiters.
        not_empty = " OR ".join(f"{quote_identifier(name)} IS NOT NULL" for name in names)
        return f"(SELECT {', '.join(columns)} FROM {raw} WHERE {not_empty})"

    try:
        if all(map(_is_start_parsable, shapes)):
            with suppress(*store.row_errors):
                return relation(shapes)
        clean = []
        for number, (file, shape) in enumerate(zip(files, shapes, strict=True)):
            with _refusing(file):
                clean.append(_rewrite_clean(shape, folder / f"clean-{number}.csv"))
        return relation(clean)
    except AmbiguousNumber as error:
        name, value = error.args
        for file, shape in zip(files, shapes, strict=True):
            with _refusing(file):
                _refuse_number(shape, name, value)
        raise
    except store.row_errors as error:
        shown = strip_credentials(options.path)
        raise LoadRefused(f"{shown} cannot be read as CSV: {error}") from error


@contextmanager
def _refusing(file: SourceFile) -> Iterator[None]:
    """Turn the faults of one file into LoadRefused."""
    try:
        yield
    except Malformed as error:
        raise LoadRefused(f"The CSV file {file.shown} cannot be loaded: {error}.") from error
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise LoadRefused(f"The CSV file {file.shown} cannot be read: {reason}.") from error


def _require_same_columns(files: Sequence[SourceFile], shapes: Sequence[_Shape]) -> None:
    first = set(shapes[0].names) - {shapes[0].optional}
    for file, shape in zip(files, shapes, strict=True):
        if differing := first ^ (set(shape.names) - {shape.optional}):
            raise LoadRefused(
                f"The CSV files {files[0].shown} and {file.shown} cannot be loaded together, "
                f"because only one of them has the column {min(differing)!r}. Correct the header, "
                "or use a pattern that matches only files with the same columns."
            )


def _refuse_number(shape: _Shape, name: str, value: str) -> None:
    """Raise Malformed with the line of an ambiguous number, if this file has the number."""
    if "," in value:
        problem = (
            f"{value} (column {name!r}) looks like a number with a decimal comma. Pass CSV(path, "
            'decimal=",") to load the column as numbers, or decimal="." to keep it as text'
        )
    else:
        problem = (
            f"the point in {value} (column {name!r}) could be a decimal point or a thousands "
            "separator. Pass CSV(path, decimal='.') for the first, or decimal=',' for the second"
        )
    for record in shape.records():
        if dict(zip(shape.names, record.texts, strict=False)).get(name) == value:
            raise Malformed(f"line {record.line}: {problem}") from None


def _is_start_parsable(shape: _Shape) -> bool:
    """Return whether DuckDB will correctly parse the lines before the first row.

    DuckDB assumes that the first line break is the file's line ending. If that line break is inside
    a heading, or differs from the later ones, DuckDB finds no rows and reports no error.
    """
    with _open_text(shape.path) as lines:
        start = list(islice(lines, shape.skip + 2))
    endings = {line[len(line.rstrip("\r\n")) :] for line in start} - {""}
    if len(endings) > 1 or any('"' in line or not line.strip() for line in start[: shape.skip]):
        return False
    try:
        return bool([*parse_csv_records(start[shape.skip : shape.skip + 1], shape.delimiter)])
    except Malformed:
        return False


def _read_csv_sql(shapes: Sequence[_Shape]) -> str:
    """Return a relation with the files' text. Neighbours with the same layout share one reader."""
    readers = []
    for _, neighbours in groupby(shapes, lambda shape: shape._replace(path=Path())):
        alike = list(neighbours)
        shape = alike[0]
        paths = ", ".join(quote_literal(escape(str(each.path))) for each in alike)
        columns = ", ".join(f"{quote_literal(name)}: 'VARCHAR'" for name in shape.names)
        readers.append(
            f"FROM read_csv([{paths}], columns = {{{columns}}}, "
            f"delim = {quote_literal(shape.delimiter)}, header = {str(shape.has_header).lower()}, "
            f"skip = {shape.skip}, auto_detect = false, quote = '\"', escape = '\"', nullstr = '', "
            "allow_quoted_nulls = false, hive_partitioning = false)"
        )
    return f"({' UNION ALL BY NAME '.join(readers)})"


def _rewrite_clean(shape: _Shape, clean: Path) -> _Shape:
    """Copy a file that DuckDB cannot read to `clean` as standard CSV, and return the copy's shape.

    Raises Malformed for a broken line. Mixed line endings and lines of spaces are accepted.
    """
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
            row = (
                "" if cell is None else quote_identifier(cell) for cell in [*cells, None][:width]
            )
            target.write(",".join(row) + "\n")
    return shape._replace(path=clean, delimiter=",", skip=0, has_header=True)


def _opener(path: Path) -> Any:
    return gzip.open if path.suffix.lower() == ".gz" else Path.open


def _open_text(path: Path) -> Any:
    return _opener(path)(path, "rt", encoding="utf-8-sig", errors="surrogateescape", newline="")


def _as_utf8(path: Path, named_encoding: str, copy: Path) -> Path:
    """Return the path of the file if it is UTF-8. Otherwise write it to `copy` in UTF-8."""
    with _opener(path)(path, "rb") as source:
        encoding = encoding_of(source.read(4), named_encoding)
        while path.suffix.lower() == ".gz" and source.read(1 << 20):
            pass  # This raises for a truncated archive, which DuckDB may take for a shorter file.
    try:
        if codecs.lookup(encoding).name in ("utf-8", "utf-8-sig"):
            return path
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
        raise Malformed(
            f"it cannot be read in the encoding {encoding} ({error}). Correct `encoding`"
        ) from error
    return copy


def _detect(file: CSV, path: Path) -> tuple[_Shape, str]:
    """Return the file's shape, and the sample of its first lines from which that was detected."""
    skip, delimiter = file.skip, file.delimiter
    with _open_text(path) as source:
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
    rows = _sample_records(sample, delimiter, skip + 1)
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
    return _Shape(
        path=path, delimiter=delimiter, skip=skip, has_header=True, names=names, optional=optional
    ), sample


def _sample_records(sample: str, delimiter: str, first_line: int) -> list[CsvRecord]:
    """Return the records before the first fault. A fault is reported when the file is read."""
    parsed: list[CsvRecord] = []
    try:
        lines = io.StringIO(sample, newline="")
        for record in islice(parse_csv_records(lines, delimiter, first_line), SAMPLE_RECORDS):
            parsed.append(record)
    except Malformed:
        pass
    return parsed


def _delimiter(sample: str, first_line: int) -> str:
    """Choose the delimiter that splits the first line, and the most other lines in the same way."""
    sampled = {each: _sample_records(sample, each, first_line) for each in DELIMITERS}
    best = likely_delimiters({each: [row.texts for row in sampled[each]] for each in DELIMITERS})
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


def _header(rows: Sequence[CsvRecord]) -> list[str]:
    line, headings = rows[0].line, rows[0].texts
    data_rows = [row.texts for row in rows[1:] if len(row.cells) == len(headings)]
    is_title = headings[1:] == [""] and any(row[1] for row in data_rows)
    if headings.count("") > 1 or is_title:
        raise Malformed(
            f"line {line}: some columns have no name. If this line is a title, pass CSV(path, "
            f"skip={line}). Otherwise pass names=[...] as well"
        )
    if value := _value_in_header(headings, data_rows):
        raise Malformed(
            f"line {line}: {value!r} looks like a value, not like the name of a column. If the "
            f"file has no header, pass CSV(path, names=[...]). If this is the header, add "
            f"skip={line} to that"
        )
    names = [name or f"column{number}" for number, name in enumerate(headings, 1)]
    _check_distinct(names, line)
    return names


def _value_in_header(headings: Sequence[str], data_rows: Sequence[Sequence[str]]) -> str:
    """Return a heading that suggests that the first line is a row, or "" if it is a header."""
    suspect = ""
    for index, heading in enumerate(headings):
        values = [row[index] for row in data_rows if row[index]]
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
    if duplicate := next((name for name in names if lowered.count(name.lower()) > 1), None):
        raise Malformed(
            f"line {line}: two columns are named {duplicate!r}. Pass distinct names with CSV(path, "
            "names=[...]), and skip the header with `skip`"
        )


# -- strict parser ---------------------------------------------------------------------------------
# Splits CSV text into records strictly, and reports the line of each fault.
#
# DuckDB reads well-formed files. This slower parser reads the sample from which the format is
# detected, and whole files that DuckDB refuses. Unlike Python's `csv` module, it distinguishes an
# empty field (NULL) from `""` (an empty string), and knows the line on which a quote was opened.

RECORD_MAX = 2_000_000  # bytes, which is the limit of DuckDB
_INSIDE_QUOTES = re.compile(r'(?:[^"]+|"")*+')
_UNDECODED = re.compile("[\udc80-\udcff]")


class CsvRecord(NamedTuple):
    """One parsed CSV record. `line` is the line on which it starts. An unquoted empty cell
    is None.
    """

    line: int
    cells: list[str | None]

    @property
    def texts(self) -> list[str]:
        return [(cell or "").strip() for cell in self.cells]


class Malformed(ValueError):
    """Raised for a CSV file that cannot be parsed. The message starts with the line number."""


def parse_csv_records(
    lines: Iterable[str], delimiter: str, first_line: int = 1
) -> Iterator[CsvRecord]:
    """Yield the records that are not blank. `lines` must keep their line endings."""
    numbered = _numbered(lines, first_line)
    for number, line in numbered:
        if '"' in line:
            cells = _parse_quoted_row(number, line, numbered, delimiter)
        else:
            cells = [cell or None for cell in line.rstrip("\r\n").split(delimiter)]
        if '"' in line or any(cell and cell.strip() for cell in cells):
            yield CsvRecord(number, cells)


def _numbered(lines: Iterable[str], first_line: int) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(lines, first_line):
        if not line.isascii() and _UNDECODED.search(line):
            raise Malformed(
                f"line {number}: the text is not UTF-8. Name its encoding, as in CSV(path, "
                "encoding='cp1252') for files that Excel saves on Windows"
            )
        if number == 1 and "\0" in line:
            raise Malformed(
                "line 1: the text has NUL bytes. If it is UTF-16, pass CSV(path, "
                "encoding='utf-16-le')"
            )
        if len(line) > RECORD_MAX // 4 and len(line.encode()) > RECORD_MAX:
            raise Malformed(
                f"line {number}: the line is longer than 2 MB, which is the limit. Shorten it, or "
                "load the data as Parquet"
            )
        yield number, line


def _parse_quoted_row(
    number: int, line: str, next_lines: Iterator[tuple[int, str]], delimiter: str
) -> list[str | None]:
    """Parse a row that contains quotes. Like DuckDB, this allows one space before a quoted value,
    and any spaces after it."""
    cells: list[str | None] = []
    position = 0
    while True:
        if not line.startswith(('"', ' "') if delimiter != " " else '"', position):
            end = line.find(delimiter, position)
            if end < 0:
                return [*cells, line[position:].rstrip("\r\n") or None]
            cells.append(line[position:end] or None)
            position = end + len(delimiter)
            continue
        opening_line, position, parts, size = number, line.index('"', position) + 1, [], 0
        while (inside := _INSIDE_QUOTES.match(line, position)) and inside.end() == len(line):
            parts.append(inside[0])
            size += len(inside[0])
            (number, line), position = next(next_lines, (0, "")), 0
            if not number or size > RECORD_MAX:
                within = " within 2 MB" if number else ""
                raise Malformed(
                    f"line {opening_line}: a quote is never closed{within}. Close it, or write a "
                    "literal "
                    'quote as "" inside a quoted value'
                )
        assert inside is not None  # The pattern also matches an empty text.
        cells.append("".join([*parts, inside[0]]).replace('""', '"'))
        position = inside.end() + 1
        while delimiter != " " and line.startswith(" ", position):
            position += 1
        if line.startswith(delimiter, position):
            position += len(delimiter)
        elif line[position : position + 1] in ("", "\r", "\n"):
            return cells
        else:
            problem = "text follows a closing quote"
            if number > opening_line:
                problem = f"a quote is never closed before the next quote on line {number}"
            raise Malformed(
                f'line {opening_line}: {problem}. Write a literal quote as "" inside a quoted value'
            )
