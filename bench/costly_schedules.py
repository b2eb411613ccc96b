"""Schedules and calendars that are expensive to evaluate; see `extreme_requests`."""

from collections.abc import Iterator
from typing import Any

HOLIDAYS = [f"{2000 + n // 336}-{n % 336 // 28 + 1:02}-{n % 28 + 1:02}" for n in range(10_000)]
SPANS = [
    {"from": f"{day}T00:00:00Z", "to": f"{day}T23:00:00Z"}
    for day in (f"{2030 + n // 28}-01-{n % 28 + 1:02}" for n in range(250))
]
YEARS = list(range(2000, 2050))
NEVER = "0 0 30 2 *"


def schedules() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the schedule definitions that are most expensive to accept or to refuse."""
    every = [{"schedule": f"{n} * * * * *"} for n in range(20)]
    yield "many triggers, all taken out", {"any_of": every, "except": [{"schedule": "* * * * * *"}]}
    yield (
        "many triggers, nearly all taken out",
        {
            "any_of": every,
            "except": [{"schedule": f"* * * * 1-{n % 11 + 1} *"} for n in range(20)],
        },
    )
    yield "every second, on no day but holidays", {
        "schedule": "* * * * * *", "calendars": ["full"], "on_holiday": "next",
    }  # fmt: skip
    yield "a day that hardly ever comes", {"schedule": "0 0 29 2 +0", "timezone": "Europe/Berlin"}
    yield "a day that never comes", {"schedule": NEVER}
    yield (
        "every second, outside of all windows",
        {
            "schedule": "* 0-11 * * *",
            "windows": [{"from": "13:00", "to": "13:01"}] * 32,
            "outside_window": "skip",
        },
    )
    yield "tenths of a second under blackouts", {
        "every_seconds": 0.1, "blackouts": SPANS, "jitter_seconds": 86_400,
    }  # fmt: skip
    minutes = [f"2031-01-01T{m // 60:02}:{m % 60:02}" for m in range(1000)]
    yield (
        "a thousand times, twenty times over",
        {"any_of": [{"at": [f"{minute}:{n:02}Z" for minute in minutes]} for n in range(20)]},
    )
    yield "an expression without end", {"schedule": "*," * 100_000 + "* * * * *"}
    yield "all seconds, one by one", {"schedule": ",".join(map(str, range(60))) + " * * * * *"}
