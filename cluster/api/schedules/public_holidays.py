"""Looks up public holidays with the optional package `holidays`.

The lookup happens once, on import, and only the dates are replicated. A node's version of the
package therefore never decides when a schedule fires. Loading it is slow, so call this module in a
thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from cluster.api.errors import ProblemError
from cluster.api.schedules.date_conversion import EPOCH_ORDINAL, Named
from quorate.wire.calendars import ImportRequest


def holidays_of(request: ImportRequest) -> Named:
    """Returns the holidays as days since 1970 with labels. Raises ProblemError that names the
    field."""
    library = _library()
    years = sorted(set(request.years))
    if request.exchange is not None:
        found = _of_exchange(library, request.exchange, years)
    else:
        assert request.country is not None  # Request validation ensures this.
        found = _of_country(library, request.country, request.subdivision, years)
    named = {day.toordinal() - EPOCH_ORDINAL: label for day, label in found.items()}
    if not named:
        raise _invalid("/years", "no holidays are known for these years")
    return named


def release() -> str:
    """Returns the version of the holidays package, which is recorded as the source of the dates."""
    return str(_library().__version__)


def _library() -> Any:
    try:
        import holidays
    except ImportError:
        raise ProblemError(
            "import_unavailable",
            "the leader lacks the package holidays: install quorate[calendars] on every node, or "
            "create the calendar from dates",
        ) from None
    return holidays


def _of_country(library: Any, country: str, subdivision: str | None, years: list[int]) -> Any:
    known = library.list_supported_countries()
    if country not in known:
        raise _invalid("/country", _unknown("country", country, known, "write an ISO code like DE"))
    parts = known[country]
    if subdivision is not None and subdivision not in parts:
        example = f"{country} has {', '.join(sorted(parts)[:8])}" if parts else "it has none"
        raise _invalid("/subdivision", _unknown("subdivision", subdivision, parts, example))
    return library.country_holidays(country, subdiv=subdivision, years=years)


def _of_exchange(library: Any, exchange: str, years: list[int]) -> Any:
    known = library.list_supported_financial()
    if exchange not in known:
        raise _invalid("/exchange", _unknown("exchange", exchange, known, "write a code like XNYS"))
    return library.financial_holidays(exchange, years=years)


def _unknown(what: str, given: str, known: Iterable[str], example: str) -> str:
    from difflib import get_close_matches

    close = get_close_matches(given.upper(), list(known), n=1)
    hint = f"did you mean {close[0]}?" if close else f"write {example}"
    return f"{given!r} is not a known {what}: {hint}"


def _invalid(pointer: str, text: str) -> ProblemError:
    return ProblemError("validation", text, pointer=pointer)
