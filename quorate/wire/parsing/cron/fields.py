"""Splits and validates the fields of a cron expression, and expands them with croniter.

Three behaviours of croniter are overridden: an equal range (`3-3`) would be the whole cycle, a
range of days or months that ends in 0 (`6-0`, which stored schedules may have) would be refused,
and `R` would be drawn anew at each reading. `H` is a hash of the schedule's id, so it is always the
same.
"""

import re
from functools import lru_cache

from quorate.wire.parsing.cron.errors import TimingError

# Raise this number when an expression gets a different meaning. The first leader that has the new
# number then recomputes the next run of all stored cron schedules.
RULES_VERSION = 2
EXPRESSION_CHARACTERS_MAX = 256
CACHE_FIELDS_MAX = 8192  # expressions differ, their fields are mostly the same

CRON_MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
FIELD_DESCRIPTIONS = (
    "second (0-59)",
    "minute (0-59)",
    "hour (0-23)",
    "day of month (1-31)",
    "month (1-12 or jan-dec)",
    "day of week (0-7 or sun-sat)",
    "year (1970-2199)",
)
FIELDS_TEXT = "minute hour day-of-month month day-of-week"
SECOND, MINUTE, HOUR, DAY, MONTH, WEEKDAY, YEAR = range(7)
FIRST_YEAR, LAST_YEAR = 1970, 2199
FIELD_RANGES = ((0, 59), (0, 59), (0, 23), (1, 31), (1, 12), (0, 6))
HASHED_DAY = "h(1-28)"  # a hash must not fall on a day that some months do not have

_CRONITER_POSITION = (5, 0, 1, 2, 3, 4)  # croniter wants the seconds last
_RANDOM = re.compile(r"(^|,)r($|[,(/])")
_HASHED = re.compile(r"(^|,)h($|[,(/])")
_YEARS = re.compile(r"(?:\*|(\d{4})(?:-(\d{4}))?)(?:/([1-9]\d{0,3}))?")
_EQUAL_RANGE = re.compile(r"^(\w+)-\1(/[1-9]\d*)?$")
_RANGE_TO_ZERO = re.compile(r"(\d+|[a-z]{3})-0+(?:/(0*[1-9]\d*))?")


def split_fields(expression: str) -> tuple[str, ...]:
    """Splits an expression into seven lower-case fields, second to year. Raises TimingError."""
    if len(expression) > EXPRESSION_CHARACTERS_MAX:
        raise TimingError(
            f"the cron expression has {len(expression)} characters: at most "
            f"{EXPRESSION_CHARACTERS_MAX} are allowed"
        )
    text = expression.strip().lower()
    if text.startswith("@every"):
        raise TimingError(
            f"the cron expression {text!r} is an interval: say it with every_seconds or --every "
            "instead"
        )
    if text.startswith(("tz=", "cron_tz=")):
        raise TimingError(f"cron {text!r} begins with a time zone: say it with timezone instead")
    if text.startswith("@"):
        if text not in CRON_MACROS:
            raise TimingError(
                f"{expression.strip()!r} is not a known name of a cron schedule: use "
                f"{', '.join(CRON_MACROS)} or five fields"
            )
        text = CRON_MACROS[text]
    if not text.isascii():
        raise TimingError(
            f"cron {text!r} has characters beyond ASCII: use digits, names and * , - /"
        )
    fields = tuple(text.split())
    if len(fields) not in (5, 6, 7):
        raise TimingError(
            f"cron {text!r} has {len(fields)} fields: write five, {FIELDS_TEXT}, "
            "or six with the second in front, or seven with the year at the end as well"
        )
    fields = fields if len(fields) > 5 else ("0", *fields)
    fields = fields if len(fields) == 7 else (*fields, "*")
    for field, name in zip(fields, FIELD_DESCRIPTIONS, strict=True):
        if _RANDOM.search(field):
            raise TimingError(
                f"cron {text!r}: {field!r} asks for a random {name}, which is not supported: "
                "write a fixed value, or H, which derives one from the schedule's id"
            )
    return tuple(
        "*" if field == "?" and position in (DAY, WEEKDAY) else field
        for position, field in enumerate(fields)
    )


def normalize_whitespace(expression: str) -> str:
    """Normalises the whitespace of an expression for storage."""
    return " ".join(expression.split())


def expand_years(field: str) -> tuple[int, ...]:
    """Expands the year field. An empty result means every year. Raises TimingError."""
    if field == "*":
        return ()
    found: set[int] = set()
    for term in field.split(","):
        match = _YEARS.fullmatch(term)
        if match is None:
            raise invalid_field_error(YEAR, field)
        first, last, step = (int(part) if part else 0 for part in match.groups())
        if first and not last and not step:
            last = first
        first, last = first or FIRST_YEAR, last or LAST_YEAR
        if not FIRST_YEAR <= first <= last <= LAST_YEAR:
            raise invalid_field_error(YEAR, field)
        found.update(range(first, last + 1, step or 1))
    return tuple(sorted(found))


def is_hashed(field: str) -> bool:
    return _HASHED.search(field) is not None


@lru_cache(maxsize=CACHE_FIELDS_MAX)
def expand_field(place: int, field: str, hash_id: str) -> tuple[int, ...]:
    """Expands the field at position `place` to its sorted values. Raises TimingError."""
    from croniter import croniter

    terms = [_normalise_term(place, term) for term in field.split(",")]
    if not all(terms):  # croniter would take it for a star
        raise TimingError(
            f"cron: remove the trailing or doubled comma in the {FIELD_DESCRIPTIONS[place]}"
        )
    croniter_fields = ["*"] * 6
    croniter_fields[_CRONITER_POSITION[place]] = ",".join(terms)
    # The seed includes the position, because croniter uses overlapping bits of one hash for all
    # fields.
    seed = f"{place}/{hash_id}".encode()
    try:
        if "?" in field or "+" in field:
            raise invalid_field_error(place, field)
        expanded, nth = croniter.expand(" ".join(croniter_fields), hash_id=seed)
    except ValueError, TypeError, KeyError, IndexError:
        raise invalid_field_error(place, field) from None
    field_values = expanded[_CRONITER_POSITION[place]]
    low, high = FIELD_RANGES[place]
    if field_values == ["*"]:
        return tuple(range(low, high + 1))
    numbers = sorted({int(v) for v in field_values if isinstance(v, int)})
    if nth or len(numbers) != len(set(field_values)) or not numbers:
        raise invalid_field_error(place, field)
    return tuple(numbers)


def invalid_field_error(place: int, field: str) -> TimingError:
    return TimingError(f"cron: {field!r} is not a valid value for the {FIELD_DESCRIPTIONS[place]}")


def _normalise_term(position: int, term: str) -> str:
    if equal := _EQUAL_RANGE.match(term):
        return equal[1]
    if position in (DAY, MONTH) and (to_zero := _RANGE_TO_ZERO.fullmatch(term)):
        start, step = to_zero.groups("1")
        (first,) = expand_field(position, start, "")
        _, last = FIELD_RANGES[position]
        return ",".join(map(str, range(first, last + 1, int(step))))
    return HASHED_DAY if term == "h" and position == DAY else term
