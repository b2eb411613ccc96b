"""Tests of what the Open Cron Pattern Specification 1.0 to 1.4 adds to classic cron: a year, the
last weekday, and matching both day fields. The expected days come from a calendar."""

import pytest
from timing_helpers import NO_CALENDARS, at, cron, shown

from cluster.policy.timing import TimingError, validate_plan
from cluster.policy.timing.plan_in_english import describe_plan


@pytest.mark.parametrize(
    ("expression", "after", "expected"),
    [
        ("0 15 10 * * * 2025", "2024-03-01T00:00:00", "2025-01-01T10:15:00"),
        ("0 15 10 * * * 2025", "2025-03-10T10:15:00", "2025-03-11T10:15:00"),
        ("0 0 0 1 1 * 2027,2030", "2027-01-01T00:00:00", "2030-01-01T00:00:00"),
        ("0 0 0 1 1 * 1970-2199/2", "2026-01-01T00:00:00", "2028-01-01T00:00:00"),
        ("0 0 0 1 1 * */2", "2026-01-01T00:00:00", "2028-01-01T00:00:00"),
        ("0 0 0 29 2 * 2027-2033", "2026-01-01T00:00:00", "2028-02-29T00:00:00"),
        ("0 0 0 L * * 2028-2029", "2028-12-31T00:00:00", "2029-01-31T00:00:00"),
        ("0 0 0 ? * MON#1 2027", "2026-11-21T00:00:00", "2027-01-04T00:00:00"),
        ("0 0 0 * * * *", "2026-11-21T00:00:00", "2026-11-22T00:00:00"),
        ("0 0 1 1 * *", "2026-01-01T00:00:00", "2026-01-01T01:00:00"),  # six fields: seconds first
        ("0 0 * * FRI#L", "2025-02-21T00:00:00", "2025-02-28T00:00:00"),
        ("0 0 * * 5#l", "2025-02-28T00:00:00", "2025-03-28T00:00:00"),
        ("0 0 * * 5-6#L", "2025-02-21T00:00:00", "2025-02-22T00:00:00"),
        ("0 0 * * TUE#3", "2025-06-01T00:00:00", "2025-06-17T00:00:00"),
        ("0 12 1 * MON", "2025-09-01T12:00:00", "2025-09-08T12:00:00"),
        ("0 12 1 * +MON", "2025-08-31T00:00:00", "2025-09-01T12:00:00"),
        ("0 12 1 * +MON", "2025-09-01T12:00:00", "2025-12-01T12:00:00"),
        ("0 0 13 * +fri", "2024-04-01T00:00:00", "2024-09-13T00:00:00"),
        ("0 0 25-31 * +mon,5#L", "2025-02-01T00:00:00", "2025-02-28T00:00:00"),
        ("0 0 1 * +*", "2025-02-01T00:00:00", "2025-03-01T00:00:00"),
    ],
)
def test_the_next_run(expression: str, after: str, expected: str) -> None:
    assert shown(cron(expression), after, 1) == [f"{expected}+00:00"]


@pytest.mark.parametrize(
    ("expression", "parts"),
    [
        ("0 0 0 1 1 * 1969", ["'1969'", "year (1970-2199)"]),
        ("0 0 0 1 1 * 2200", ["'2200'", "year"]),
        ("0 0 0 1 1 * 2030-2027", ["'2030-2027'", "year"]),
        ("0 0 0 1 1 * 27", ["'27'", "year"]),
        ("0 0 0 1 1 * ?", ["'?'", "year"]),
        ("0 0 0 1 1 * 2027,", ["year"]),
        ("0 0 0 1 1 * */0", ["'*/0'", "year"]),
        ("0 0 0 29 2 * 2027", ["never fires", "day 29", "of 2027"]),
        ("0 0 0 1 1 * 2020", ["never fires again"]),
        ("0 12 +1 * MON", ["'+1'", "day of month"]),
        ("+0 12 * * *", ["'+0'", "minute"]),
        ("0 12 1 * MON,+TUE", ["'+tue'", "day of week"]),
        ("0 12 1 * ++MON", ["'+mon'", "day of week"]),
        ("0 12 1 * MON#0", ["'mon#0'", "day of week"]),
    ],
)
def test_a_refusal_names_the_field(expression: str, parts: list[str]) -> None:
    with pytest.raises(TimingError) as caught:
        validate_plan(cron(expression), "s", at("2026-11-21T10:00"), NO_CALENDARS)
    for part in parts:
        assert part in str(caught.value)


@pytest.mark.parametrize(
    ("expression", "sentence"),
    [
        ("0 15 10 * * * 2025", "At 10:15 in 2025"),
        ("0 0 0 1 1 * 2027-2029,2031", "in January in 2027 to 2029 and 2031"),
        ("0 0 * * FRI#L", "At 00:00 on the last Friday of the month"),
        ("0 12 1 * +MON", "At 12:00 on day 1 of the month that is also on Monday"),
    ],
)
def test_an_expression_in_english(expression: str, sentence: str) -> None:
    assert sentence in describe_plan(cron(expression))
