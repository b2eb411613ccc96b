"""Parses durations: plain seconds, 90s, 5 minutes, 1h30m or PT15M."""

import re

_UNITS = {
    0.001: ("ms", "msec", "msecs", "millis", "millisecond", "milliseconds"),
    1.0: ("s", "sec", "secs", "second", "seconds"),
    60.0: ("m", "min", "mins", "minute", "minutes"),
    3600.0: ("h", "hr", "hrs", "hour", "hours"),
    86400.0: ("d", "day", "days"),
    604800.0: ("w", "wk", "wks", "week", "weeks"),
}
_SECONDS = {name: seconds for seconds, names in _UNITS.items() for name in names}
_CALENDAR_UNITS = ("mo", "mon", "month", "months", "y", "yr", "yrs", "year", "years")

_NUMBER = r"\d+(?:\.\d*)?|\.\d+"
_PART = re.compile(rf"({_NUMBER})\s*([a-z]+)\s*", re.IGNORECASE)
_DURATION = re.compile(rf"(?:(?:{_NUMBER})\s*[a-z]+\s*)+", re.IGNORECASE)
# ISO 8601, where a comma may stand for the point.
_AMOUNT = r"(?:(\d+(?:[.,]\d+)?){})?"
_ISO = re.compile(
    "P(?=[0-9T])"
    + "".join(map(_AMOUNT.format, "YMWD"))
    + "(?:T(?=[0-9])"
    + "".join(map(_AMOUNT.format, "HMS"))
    + ")?",
    re.IGNORECASE,
)
_ISO_SECONDS = (604800.0, 86400.0, 3600.0, 60.0, 1.0)
NO_LENGTH = "months and years differ in length: write days"


def parse_duration(text: str) -> float:
    """Parses a duration to seconds, which may be negative or infinite. Raises ValueError."""
    stripped = text.strip()
    try:
        return float(stripped)
    except ValueError:
        pass
    if iso := _ISO.fullmatch(stripped):
        years, months, *rest = (float((part or "0").replace(",", ".")) for part in iso.groups())
        if years or months:
            raise ValueError(f"cannot read {text!r} as a duration: {NO_LENGTH}")
        return sum(count * unit for count, unit in zip(rest, _ISO_SECONDS, strict=True))
    if not _DURATION.fullmatch(stripped):
        raise _parse_error(text)
    parts = _PART.findall(stripped)
    units = [unit.lower() for _, unit in parts]
    if any(unit in _CALENDAR_UNITS for unit in units):
        raise ValueError(f"cannot read {text!r} as a duration: {NO_LENGTH}")
    if not all(unit in _SECONDS for unit in units):
        raise _parse_error(text)
    # An upper-case M means minutes only next to hours or seconds, as in 1H30M.
    if any(unit == "M" for _, unit in parts) and not {"h", "s"} & set(units):
        raise ValueError(f"the duration {text!r} may be minutes or months: write 5min, or days")
    return sum(float(count) * _SECONDS[unit] for (count, _), unit in zip(parts, units, strict=True))


def _parse_error(text: str) -> ValueError:
    return ValueError(
        f"cannot read {text!r} as a duration; write seconds, '90s', '5min', '1h30m' or 'PT15M'"
    )
