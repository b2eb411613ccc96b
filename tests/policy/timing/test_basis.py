"""Tests of `InputVersions`: its text form, and which plans a version change affects."""

import pytest

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.policy.timing.tzdata_and_calendar_versions import InputVersions, VersionChange

RELEASES = "tzdata 2026.2, croniter 7.0.0"
BASIS = InputVersions.of(RELEASES, {"de": 3, "a: b%": 1})
UTC_CRON = TimingPlan((Trigger(cron="0 0 * * *"),))
UTC_EVERY = TimingPlan((Trigger(every_ms=1_000),))
ZONED = TimingPlan((Trigger(every_ms=1_000),), timezone="Europe/Berlin")
GERMAN = TimingPlan((Trigger(every_ms=1_000),), calendars=("de",))


def test_the_text_can_be_read_again() -> None:
    assert InputVersions.read(BASIS.text) == BASIS
    assert InputVersions.of(RELEASES, {}).text == RELEASES
    assert InputVersions.read("") == InputVersions({}, {})


@pytest.mark.parametrize(
    ("old", "concerned"),
    [
        (BASIS.text, []),
        ("", [UTC_CRON, ZONED, GERMAN]),
        (BASIS.text.replace("2026.2", "2026.1"), [ZONED]),
        (BASIS.text.replace("7.0.0", "6.2.4"), [UTC_CRON]),
        (BASIS.text.replace("de:3", "de:2"), [GERMAN]),
        (f"{BASIS.text} fr:1", []),
    ],
)
def test_a_change_affects_only_the_plans_that_use_it(old: str, concerned: list[TimingPlan]) -> None:
    change = VersionChange.between(InputVersions.read(old), BASIS)
    plans = (UTC_CRON, UTC_EVERY, ZONED, GERMAN)
    assert [plan for plan in plans if change.affects(plan)] == concerned
    assert bool(change) == bool(concerned)
