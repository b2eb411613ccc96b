"""Reads holidays from CSV files with any separator, with or without a header, including the formats
of Outlook and Google Calendar."""

import csv
import io
import re
from collections.abc import Iterable, Sequence
from datetime import date, time, timedelta
from typing import Literal

from msgspec import Struct

from ...wire.parsing.delimiters import DELIMITERS, likely_delimiters
from . import CalendarRefused, Event, one_line

FAULTS_SHOWN = 5
EVENT_DAYS_MAX = 366
# The known names of each column, in lower case without spaces and punctuation.
COLUMNS = {
    "start": "date day datum tag startdate start from von startdatum beginntam beginn holidaydate "
    "begin ab startsat startson",
    "end": "enddate end until to bis enddatum endetam ende endsat endson",
    "start_time": "starttime beginntum startzeit beginnzeit uhrzeit",
    "end_time": "endtime endetum endzeit",
    "label": "subject betreff name title titel summary holiday holidayname feiertag feiertagname "
    "bezeichnung label event ereignis anlass localname",
    "description": "description beschreibung",
    "category": "categories category kategorien kategorie type typ",
    "all_day": "alldayevent allday ganztägigesereignis ganztaegigesereignis ganztägig",
}
KNOWN = {name: column for column, names in COLUMNS.items() for name in names.split()}
YES = ("true", "wahr", "ein", "yes", "ja", "1", "x", "on")
MIDNIGHT, DAY_END = time(), time(23, 59)

Row = tuple[int, list[str]]  # A row's line number and cells.


def parse_csv_events(text: str, dates: Order) -> list[Event]:
    """Parses the rows into events. Raises CalendarRefused, which names each invalid row."""
    rows = _rows_of(text)
    header_rows, columns = _columns_of(rows)
    if "start" not in columns:
        raise CalendarRefused(
            "no column has dates: the file needs one called date, or dates like 2026-12-25"
        )
    body = rows[header_rows:]
    errors: list[str] = []
    dated_rows: list[tuple[Row, Written, Written | None]] = []
    for row in body:
        try:
            start, end = (
                _read_date_cell(row, columns, "start"),
                _read_date_cell(row, columns, "end"),
            )
            if start is None:
                raise CalendarRefused("this row has no date")
            dated_rows.append((row, start, end))
        except CalendarRefused as error:
            errors.append(f"line {row[0]}: {error}")
    _raise_if_errors(errors)
    order = order_of(
        ((row[0], each) for row, *pair in dated_rows for each in pair if each is not None), dates
    )
    events = []
    for row, start, end in dated_rows:
        try:
            events.append(_event(row[1], columns, start, end, order))
        except ValueError as error:
            errors.append(f"line {row[0]}: {error}")
    _raise_if_errors(errors)
    return events


def _raise_if_errors(errors: Sequence[str]) -> None:
    if errors:
        more = f"; and {len(errors) - FAULTS_SHOWN} more lines" * (len(errors) > FAULTS_SHOWN)
        raise CalendarRefused("; ".join(errors[:FAULTS_SHOWN]) + more)


def _rows_of(text: str) -> list[Row]:
    """Returns the rows that are not empty. Only rows with a date decide on the delimiter, because a
    title may stand above them."""
    text = re.sub(r"\A\s*sep=.\r?\n", "", text)  # a hint for Excel, not a row
    rows = {each: _split(text, each) for each in DELIMITERS}
    dated = {
        each: [cells for _, cells in rows[each] if any(map(_is_date, cells))] for each in DELIMITERS
    }
    delimiter = max(likely_delimiters(dated) or DELIMITERS, key=lambda each: len(dated[each]))
    _require_closed_quotes(text, delimiter)
    return rows[delimiter]


def _split(text: str, delimiter: str) -> list[Row]:
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter)
    rows = []
    line = 1
    try:
        for cells in reader:
            if any(cell.strip() for cell in cells):
                rows.append((line, [cell.strip() for cell in cells]))
            line = reader.line_num + 1
    except csv.Error as error:
        raise CalendarRefused(f"line {line}: this is not valid CSV ({error})") from None
    return rows


def _require_closed_quotes(text: str, separator: str) -> None:
    """Rejects an unclosed quote, which would turn the following rows into part of one label."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=separator, strict=True)
    while True:
        line = reader.line_num + 1
        try:
            next(reader)
        except StopIteration:
            return
        except csv.Error:
            if reader.line_num > line:  # Stray quotes within one line lose no row.
                raise CalendarRefused(f"line {line}: a quote is never closed: close it") from None


def _is_date(cell: str) -> bool:
    try:
        return read_date(cell) is not None
    except CalendarRefused:
        return True


def _columns_of(rows: Sequence[Row]) -> tuple[int, dict[str, int]]:
    """Returns the number of title and header rows, and the index of each known column. Without a
    header, date columns are recognized by their values, and the first text column is the label."""
    for row_index, (_, cells) in enumerate(rows):
        if any(map(_is_date, cells)):
            date_columns = [n for n, cell in enumerate(cells) if _is_date(cell)]
            columns = dict(zip(("start", "end"), date_columns, strict=False))
            text_columns = [
                n for n, cell in enumerate(cells) if n not in date_columns and _has_letters(cell)
            ]
            return row_index, columns | ({"label": text_columns[0]} if text_columns else {})
        columns = {}
        for n, cell in enumerate(cells):
            name = re.sub(r"[\W_]", "", cell.lower())
            if name in KNOWN:
                columns.setdefault(KNOWN[name], n)
        if "start" in columns and (len(columns) > 1 or len(cells) == 1):
            return row_index + 1, columns
    return len(rows), {}


def _has_letters(cell: str) -> bool:
    return any(c.isalpha() for c in cell)


def _cell(cells: Sequence[str], columns: dict[str, int], name: str) -> str:
    index = columns.get(name, len(cells))
    return cells[index] if index < len(cells) else ""


def _read_date_cell(row: Row, columns: dict[str, int], name: str) -> Written | None:
    text = _cell(row[1], columns, name)
    found = read_date(text)
    if text and found is None:
        raise CalendarRefused(f"{text!r:.60} is not a date: write 2026-12-25")
    return found


def _event(
    cells: Sequence[str],
    columns: dict[str, int],
    start: Written,
    end: Written | None,
    order: Order,
) -> Event:
    first = _date(start, order)
    last = first if end is None else _date(end, order)
    if last < first:
        raise CalendarRefused(
            f"the holiday's dates are reversed: it ends on {last}, before it begins on {first}"
        )
    if (last - first).days > EVENT_DAYS_MAX:
        raise CalendarRefused(
            f"the holiday lasts from {first} to {last}, longer than the limit of "
            f"{EVENT_DAYS_MAX} days: correct one of these dates"
        )
    start_time = _time(start, _cell(cells, columns, "start_time"))
    end_time = _time(end, _cell(cells, columns, "end_time")) if end is not None else None
    if end_time == MIDNIGHT and last > first:  # The end is exclusive.
        last -= timedelta(days=1)
    is_all_day = _cell(cells, columns, "all_day").lower() in YES
    is_full_day = is_all_day or (
        start_time in (None, MIDNIGHT) and (end_time in (None, MIDNIGHT) or end_time >= DAY_END)
    )
    if start_time == end_time == MIDNIGHT and end is not None and _date(end, order) == first:
        is_full_day = True  # Some programs write a single whole day like this.
    categories = re.split(r"[;,]", _cell(cells, columns, "category"))
    return Event(
        one_line(_cell(cells, columns, "label" if "label" in columns else "description")),
        days_between(first, last),
        tuple(filter(None, map(one_line, categories))),
        is_full_day,
    )


def _date(written: Written, order: Order) -> date:
    try:
        return written.date(order)
    except ValueError as error:
        raise CalendarRefused(f"{written.text!r} is not a date ({error})") from None


def _time(written: Written, cell: str) -> time | None:
    return written.clock or (read_clock(cell) if cell else None)


def days_between(first: date, last: date) -> tuple[date, ...]:
    """Lists the days from the first to the last, inclusive."""
    return tuple(first + timedelta(days=n) for n in range((last - first).days + 1))


# -- date parsing ----------------------------------------------------------------------------------
# Dates as people and spreadsheets write them. An ambiguous date such as 03/04/2026 is never
# guessed: another row of the file or the user must decide its order.

Order = Literal["dmy", "mdy", ""]

# The prefixes that identify month names in English and German.
MONTHS = {
    "jan": 1, "jän": 1, "feb": 2, "mar": 3, "mär": 3, "mrz": 3, "apr": 4, "may": 5, "mai": 5,
    "jun": 6, "jul": 7, "aug": 8, "sep": 9, "oct": 10, "okt": 10, "nov": 11, "dec": 12, "dez": 12,
}  # fmt: skip
_WEEKDAY = r"(?:[^\W\d]+\.?,?\s+)?"  # Fri, or Freitag
_TIME = r"(?:[T\s]\s*(?P<time>\d{1,2}:\d\d.*))?"
_YEAR_FIRST = re.compile(rf"{_WEEKDAY}(\d{{4}})([-/.]?)(\d{{1,2}})\2(\d{{1,2}}){_TIME}")
_NUMBERS = re.compile(rf"{_WEEKDAY}(\d{{1,2}})([-/.])\s?(\d{{1,2}})\2\s?(\d{{4}}|\d\d){_TIME}")
_DAY_MONTH = re.compile(
    rf"{_WEEKDAY}(\d{{1,2}})(?:st|nd|rd|th)?[.\s-]+([^\W\d]{{3,}})\.?,?[\s-]+(\d{{4}}|\d\d){_TIME}"
)
_MONTH_DAY = re.compile(
    rf"(?:[^\W\d]+,?\s+)??([^\W\d]{{3,}})\.?\s+(\d{{1,2}})(?:st|nd|rd|th)?,?\s+(\d{{4}}){_TIME}"
)
_CLOCK = re.compile(
    r"(\d{1,2}):(\d\d)(?::\d\d(?:\.\d+)?)?\s*(am|pm|a\.m\.|p\.m\.|uhr)?\s*(Z|UTC|[+-]\d\d:?\d\d)?",
    re.IGNORECASE,
)


class Written(Struct, frozen=True):
    """A date as written in a cell. `order` says whether `first` is the day or the month, and is
    empty if that is unknown. `clock` is the time after the date."""

    text: str
    year: int
    first: int
    second: int
    order: Order
    clock: time | None = None

    def is_open(self) -> bool:
        """Returns whether the date is ambiguous: day first and month first give two different valid
        dates."""
        return not self.order and self.first != self.second and max(self.first, self.second) <= 12

    def hint(self) -> Order:
        """Returns the order of day and month that this date implies for the other dates in its
        file, or an empty string. For example, 25/12/2026 implies that the day comes first."""
        if self.order or max(self.first, self.second) <= 12:
            return ""
        return "dmy" if self.first > 12 else "mdy"

    def date(self, order: Order) -> date:
        """Returns the date in the given order. Raises ValueError for a day that does not exist."""
        is_day_first = (self.order or order or self.hint()) == "dmy"
        day, month = (self.first, self.second) if is_day_first else (self.second, self.first)
        return date(self.year, month, day)


def read_date(text: str) -> Written | None:
    """Parses a cell as a date. Returns None if the text is not a date."""
    text = text.strip()
    if match := _YEAR_FIRST.fullmatch(text):
        if not match[2] and len(match[3] + match[4]) < 4:
            return None  # Digits that are not a date.
        year, first, second, order = int(match[1]), int(match[3]), int(match[4]), "mdy"
    elif match := _NUMBERS.fullmatch(text):
        first, second, year = int(match[1]), int(match[3]), _year(match[4])
        order = "dmy" if match[2] == "." else ""
    elif (match := _DAY_MONTH.fullmatch(text)) and (month := _month(match[2])):
        first, second, year, order = int(match[1]), month, _year(match[3]), "dmy"
    elif (match := _MONTH_DAY.fullmatch(text)) and (month := _month(match[1])):
        first, second, year, order = month, int(match[2]), _year(match[3]), "mdy"
    else:
        return None
    clock = read_clock(match["time"]) if match["time"] else None
    return Written(text=text, year=year, first=first, second=second, order=order, clock=clock)  # type: ignore[arg-type]


def _year(text: str) -> int:
    return int(text) + (2000 if len(text) == 2 else 0)


def _month(name: str) -> int:
    return MONTHS.get(name[:3].lower(), 0)


def read_clock(text: str) -> time | None:
    """Parses a time of day. Raises CalendarRefused for a UTC time whose date depends on the time
    zone."""
    match = _CLOCK.fullmatch(text.strip())
    if match is None:
        return None
    hour, minute, suffix = int(match[1]), int(match[2]), (match[3] or "").lower()
    if suffix[:1] in ("a", "p"):
        hour = hour % 12 + 12 * (suffix[0] == "p")
    if (match[4] or "").upper() in ("Z", "UTC") and (hour or minute):
        raise CalendarRefused(
            f"{text!r} is a time in UTC, so its date depends on the time zone: export the "
            "calendar again with local dates"
        )
    return time(hour, minute) if hour < 24 and minute < 60 else None


def order_of(dates: Iterable[tuple[int, Written]], asked: Order) -> Order:
    """Returns whether a file writes the day or the month first, given its dates with their lines.
    Raises CalendarRefused if no row decides, or if rows contradict each other."""
    hints: dict[Order, tuple[int, Written]] = {}
    ambiguous: tuple[int, Written] | None = None
    for line, written in dates:
        if hint := written.hint():
            hints.setdefault(hint, (line, written))
        elif written.is_open() and ambiguous is None:
            ambiguous = line, written
    if asked:
        other: Order = "mdy" if asked == "dmy" else "dmy"
        if other in hints:
            line, written = hints[other]
            raise CalendarRefused(f"line {line}: {written.text!r} does not match --dates {asked}")
        return asked
    if len(hints) > 1:
        (line, dmy_date), (line_2, mdy_date) = hints["dmy"], hints["mdy"]
        raise CalendarRefused(
            f"line {line} writes the day first ({dmy_date.text}), line {line_2} the month "
            f"({mdy_date.text}): write all dates as 2026-12-25"
        )
    if not hints and ambiguous is not None:
        line, written = ambiguous
        day_first, month_first = written.date("dmy"), written.date("mdy")
        raise CalendarRefused(
            f"line {line}: {written.text!r} is {day_first:%d %B} or {month_first:%d %B}, and no "
            "other row decides: pass --dates dmy (day first) or --dates mdy (month first)"
        )
    return next(iter(hints), "")
