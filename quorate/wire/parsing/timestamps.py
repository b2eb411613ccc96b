"""Parses timestamps in RFC 3339, optionally followed by a time zone name in brackets."""

import re
from datetime import UTC, datetime

EXAMPLE = "write one like 2030-01-01T09:00:00Z or 2030-01-01T10:00:00+01:00"
# RFC 9557: the zone, perhaps critical (!), then tags like [u-ca=gregory], which change no instant.
_WITH_ZONE_NAME = re.compile(r"([^\[]*)(?:\[!?([^\]=]+)\])?(?:\[!?[^\]=]+=[^\]]*\])*")
_UTC_NAME = re.compile(r"\s*(?:z|utc|gmt)", re.IGNORECASE)


def parse_timestamp(text: str) -> datetime:
    """Parses a timestamp. Raises ValueError if it is invalid or has neither offset nor zone."""
    match = _WITH_ZONE_NAME.fullmatch(text.strip())
    time, zone = match.groups() if match else (text, None)
    timestamp = _parsed(time, text)
    try:
        if zone is not None:
            timestamp = _in_zone(timestamp, zone, text)
        if timestamp.tzinfo is None:
            raise ValueError(f"the timestamp {text!r} needs a zone: {EXAMPLE}")
        timestamp.astimezone(UTC)  # This can overflow in the years 1 and 9999.
    except OverflowError:
        raise ValueError(f"{text!r} is outside the years 1 to 9999 in UTC") from None
    return timestamp


def _parsed(time: str, text: str) -> datetime:
    if utc := _UTC_NAME.search(time, max(len(time) - 4, 0)):
        time = time[: utc.start()] + "+00:00" if utc.end() == len(time) else time
    try:
        return datetime.fromisoformat(time.upper())
    except ValueError:
        raise ValueError(f"cannot read {text!r} as an RFC 3339 time: {EXAMPLE}") from None


def _in_zone(timestamp: datetime, name: str, text: str) -> datetime:
    """Applies the zone `name` to a timestamp. Raises ValueError if the offset contradicts the zone,
    or if the local time is ambiguous."""
    from zoneinfo import ZoneInfo

    try:
        zone = ZoneInfo(name)
    except KeyError, ValueError, OSError:  # not found is a KeyError, a folder is an OSError
        raise ValueError(
            f"the timestamp {text!r} is invalid: there is no time zone {name!r}"
        ) from None
    if timestamp.tzinfo is None:
        first, second = (timestamp.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
        if first.utcoffset() != second.utcoffset():
            raise ValueError(
                f"the local time {text!r} is skipped or comes twice in {name}, because the clocks "
                "change: add its offset"
            )
        return first
    is_utc = not timestamp.utcoffset()
    if not is_utc and timestamp.astimezone(zone).utcoffset() != timestamp.utcoffset():
        local_text = timestamp.astimezone(zone).isoformat()
        raise ValueError(
            f"the UTC offset does not match the time zone in {text!r}: this moment is {local_text} "
            f"in {name}; correct the offset or the zone"
        )
    return timestamp
