"""`client.calendars`: named sets of days, such as holidays, that schedules refer to."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from typing import Any

from ...wire.base import Page
from ...wire.calendars import (
    CalendarChange,
    CalendarContent,
    CalendarDay,
    CalendarRequest,
    CalendarSummary,
    CalendarView,
    ImportRequest,
)
from ..pagination import iter_items
from ..transport import Consistency
from .base import Deletable, Readable

__all__ = ["CalendarDay", "CalendarSummary", "CalendarView", "Calendars", "Day", "Days"]

Day = date | str
Days = Iterable[Day] | Mapping[Day, str]


def _texts(days: Iterable[Day]) -> list[Any]:
    return [day if isinstance(day, str) else day.isoformat() for day in days]


def _days(days: Days) -> list[Any]:
    if isinstance(days, str):
        raise TypeError(f"days takes a list of dates, not one string: write [{days!r}]")
    if isinstance(days, Mapping):
        labels = list(days.values())
        return [
            {"date": text, "label": label} for text, label in zip(_texts(days), labels, strict=True)
        ]
    return list(_texts(days))


class Calendars(Readable[CalendarView], Deletable[CalendarView]):
    """Manages calendars. Days are dates, strings such as "2026-12-25", or a mapping from those to
    labels. Deleting a calendar that a schedule uses raises Conflict."""

    path, view = "calendars", CalendarView

    async def list(self, *, consistency: Consistency | None = None) -> Sequence[CalendarSummary]:
        """Returns all calendars, ordered by name."""
        page_type, params = Page[CalendarSummary], {"consistency": consistency}
        return [
            each async for each in iter_items(self._transport, "/v1/calendars", page_type, **params)
        ]

    async def create(self, name: str, days: Days = (), *, description: str = "") -> CalendarView:
        """Creates a calendar. Raises Conflict if the name is taken."""
        body = CalendarRequest(name, _days(days), description)
        return await self._request(CalendarView, "POST", "/v1/calendars", body, replayable=False)

    async def put(self, name: str, days: Days, *, description: str = "") -> CalendarView:
        """Creates the calendar or sets all of its days."""
        return await self._put(name, CalendarContent(_days(days), description))

    async def change(
        self,
        name: str,
        *,
        add: Days = (),
        remove: Iterable[Day] = (),
        description: str | None = None,
    ) -> CalendarView:
        """Adds and removes days. The schedules that use the calendar recompute their next runs."""
        body = CalendarChange(_days(add), _texts(remove), description)
        return await self._request(CalendarView, "PATCH", self._item_path(name), body)

    async def import_holidays(
        self,
        name: str,
        years: Iterable[int],
        *,
        country: str | None = None,
        subdivision: str | None = None,
        exchange: str | None = None,
        replace: bool = False,
    ) -> CalendarView:
        """Imports a country's public holidays or a stock exchange's closing days. Creates the
        calendar if necessary, and keeps its other days unless `replace` is set."""
        body = ImportRequest(
            name=name,
            years=list(years),
            country=country,
            subdivision=subdivision,
            exchange=exchange,
            replace=replace,
        )
        return await self._request(
            CalendarView, "POST", "/v1/calendars/import", body, replayable=False
        )
