"""Suggests a time zone for a name that does not exist.

Fuzzy matching misleads for abbreviations (CEST resembles EST). So common abbreviations have a
table, and other short names get no suggestion.
"""

from __future__ import annotations

from collections.abc import Iterable

SHORT_CHARACTERS_MAX = 5  # of an abbreviation, or of an offset such as +0530
EXAMPLES = "Europe/Berlin or America/New_York"

# An ambiguous abbreviation maps to the largest place that uses it.
ABBREVIATIONS = {
    "z": "UTC",
    "bst": "Europe/London",
    "west": "Europe/Lisbon",
    "cest": "Europe/Berlin",
    "mez": "Europe/Berlin",
    "mesz": "Europe/Berlin",
    "eest": "Europe/Athens",
    "msk": "Europe/Moscow",
    "edt": "America/New_York",
    "cst": "America/Chicago",
    "cdt": "America/Chicago",
    "mdt": "America/Denver",
    "pst": "America/Los_Angeles",
    "pdt": "America/Los_Angeles",
    "ist": "Asia/Kolkata",
    "sgt": "Asia/Singapore",
    "hkt": "Asia/Hong_Kong",
    "jst": "Asia/Tokyo",
    "kst": "Asia/Seoul",
    "aest": "Australia/Sydney",
    "aedt": "Australia/Sydney",
    "nzst": "Pacific/Auckland",
    "nzdt": "Pacific/Auckland",
}


def like(name: str, known: Iterable[str]) -> str:
    """Returns the zone that was probably meant, or examples of zone names."""
    lower = name.lower()
    by_lower = {zone.lower(): zone for zone in known}
    if lower in by_lower:
        return by_lower[lower]
    if lower in ABBREVIATIONS:
        return ABBREVIATIONS[lower]
    if len(name) <= SHORT_CHARACTERS_MAX:
        return EXAMPLES
    from difflib import get_close_matches

    close = get_close_matches(lower, by_lower, n=1)
    return by_lower[close[0]] if close else EXAMPLES
