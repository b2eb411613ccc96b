"""Tracks the library and calendar versions that fire times depend on, to know when to replan."""

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote, unquote

from cluster.machine.base.schedule_timing_types import TimingPlan

CALENDARS_SEPARATOR = "; calendars "


class InputVersions(NamedTuple):
    """The versions with which fire times were computed, by package and by calendar."""

    releases: dict[str, str]
    calendars: dict[str, str]

    @classmethod
    def of(cls, releases: str, calendars: Mapping[str, int]) -> InputVersions:
        """Build a basis. `releases` looks like "tzdata 2026.2, croniter 7.0.0"."""
        return cls(
            _pairs(releases.split(", "), " "),
            {name: str(version) for name, version in calendars.items()},
        )

    @classmethod
    def read(cls, text: str) -> InputVersions:
        """Parse the format of `text`. An empty string gives an empty basis."""
        releases, _, calendars = text.partition(CALENDARS_SEPARATOR)
        versions = _pairs(calendars.split(), ":")
        return cls(
            _pairs(releases.split(", "), " "),
            {unquote(name): version for name, version in versions.items()},
        )

    @property
    def text(self) -> str:
        releases = ", ".join(f"{name} {version}" for name, version in self.releases.items())
        calendars = " ".join(
            f"{quote(name, safe='')}:{version}" for name, version in self.calendars.items()
        )
        return f"{releases}{CALENDARS_SEPARATOR}{calendars}" if calendars else releases


def _pairs(items: list[str], separator: str) -> dict[str, str]:
    parts = [item.rpartition(separator) for item in items]
    return {name: value for name, _, value in parts if name}


class VersionChange(NamedTuple):
    """Says which inputs of fire times have a new version: tzdata, the cron library, or
    calendars."""

    tzdata: bool
    cron: bool
    calendars: frozenset[str]

    @classmethod
    def between(cls, old: InputVersions, new: InputVersions) -> VersionChange:
        packages = {name for name in new.releases if old.releases.get(name) != new.releases[name]}
        calendars = (
            name for name in new.calendars if old.calendars.get(name) != new.calendars[name]
        )
        cron_changed = bool(packages - {"tzdata"})
        return cls("tzdata" in packages, cron_changed, frozenset(calendars))

    @property
    def reason(self) -> str:
        return "tzdata" if self.tzdata or self.cron else "calendar"

    def __bool__(self) -> bool:
        return bool(self.tzdata or self.cron or self.calendars)

    def affects(self, plan: TimingPlan) -> bool:
        """Return whether this change may move the plan's occurrences."""
        sources = (*plan.triggers, *plan.unless)
        return (
            (self.tzdata and plan.timezone != "UTC")
            or (self.cron and any(source.cron for source in sources))
            or not self.calendars.isdisjoint(plan.calendars)
        )
