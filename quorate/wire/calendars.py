"""Request and response types for calendars: named sets of days that schedules refer to."""

from datetime import date
from typing import Annotated, Any

from msgspec import Meta

from .base import Answer, ReadAsDict, Request, Time, as_dict
from .cross_field_rules import FieldRules, at_least_one, matches_pattern, not_both

DAYS_MAX = 10_000
YEARS_MAX = 50
NAME = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$(?!\n)"

NAME_RULE = "Letters, digits, dot, dash and underscore."
CalendarName = Annotated[str, Meta(extra_json_schema={"pattern": NAME}, description=NAME_RULE)]
Description = Annotated[str, Meta(max_length=1_000)]
DayLabel = Annotated[str, Meta(max_length=128)]
GOOD_NAME = matches_pattern("name", NAME, NAME_RULE)

Day = Annotated[date, Meta(extra_json_schema={"pattern": "^(19[7-9]|[2-9][0-9][0-9])[0-9]-"})]


class LabelledDay(Request):
    """A date with a label. The date is local to the time zone of each schedule that uses it."""

    date: Day
    label: DayLabel = ""


Days = Annotated[
    list[Day | LabelledDay],
    Meta(
        max_length=DAYS_MAX,
        extra_json_schema={"uniqueItems": True},
        description='Dates like "2026-12-25", or with a label.',
    ),
]


class CalendarRequest(Request):
    """A new calendar."""

    RULES = FieldRules(GOOD_NAME)

    name: CalendarName
    days: Days = []
    description: Description = ""


class CalendarContent(Request):
    """A calendar's content. Its name is in the URL path."""

    days: Days
    description: Description = ""


class CalendarChange(Request):
    """Days to add and to remove. Adding an existing day replaces its label, and removing a missing
    day is not an error."""

    add: Days = []
    remove: Annotated[list[Day], Meta(max_length=DAYS_MAX)] = []
    description: Description | None = None


NO_SOURCE = "give a country (DE) or an exchange (XNYS)"
TWO_SOURCES = "give either an exchange or a country"


class ImportRequest(Request):
    """Public holidays of a country (and its subdivision) or closing days of an exchange. A calendar
    of this name keeps its other days, unless `replace` is set."""

    RULES = FieldRules(
        GOOD_NAME,
        at_least_one("country", "exchange", message=NO_SOURCE, at="/country"),
        *(not_both("exchange", name, TWO_SOURCES) for name in ("country", "subdivision")),
    )

    name: CalendarName
    years: Annotated[
        list[Annotated[int, Meta(ge=1970, le=2200)]], Meta(min_length=1, max_length=YEARS_MAX)
    ]
    country: str | None = None
    subdivision: str | None = None
    exchange: str | None = None
    replace: bool = False


# -- answers -------------------------------------------------------------------------------------

LocalDate = date


class CalendarDay(Answer):
    """A day of a calendar. The date is local to the time zone of each schedule that uses it."""

    date: LocalDate
    label: str = ""


class CalendarSummary(Answer):
    """A calendar without its days. It has `day_count` days from `first` to `last`."""

    name: str
    description: str = ""
    version: int = 0
    day_count: int = 0
    first: LocalDate | None = None
    last: LocalDate | None = None
    used_by: list[str] = []
    changed_at: Time | None = None


class ImportRecord(ReadAsDict):
    """One import of holidays. `release` is the version of the package that provided them."""

    years: list[int]
    release: str
    country: str | None = None
    subdivision: str | None = None
    exchange: str | None = None


class CalendarView(Answer):
    """A calendar with its days. `imports` lists its imports, oldest first. `used_by` lists up to
    1,000 schedules that use it."""

    name: str
    description: str = ""
    version: int = 0
    days: list[CalendarDay] = []
    used_by: list[str] = []
    imports: list[Annotated[dict[str, Any], as_dict(ImportRecord)]] = []
    changed_at: Time | None = None
