"""Finds the differences between two sides, and the reasons in `intended_differences.toml`."""

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from .facts import Facts
from .selection import is_selected

INTENDED = Path(__file__).with_name("intended_differences.toml")
ABSENT = "(nothing)"
# Two measures differ if they are further apart than both of these.
MEASURE_SHARE = 0.2
MEASURE_COUNT = 2


@dataclass(frozen=True)
class Difference:
    case: str
    fact: str
    old: str | float
    new: str | float


@dataclass(frozen=True, eq=False)
class Intention:
    """An entry of `intended_differences.toml`, which describes the fields."""

    cases: list[str]
    facts: dict[str, str]
    reason: str

    def explains(self, difference: Difference) -> bool:
        if not is_selected(difference.case, self.cases):
            return False
        return any(
            fnmatchcase(difference.fact, fact) and _is_like(difference, pattern)
            for fact, pattern in self.facts.items()
        )


def _is_like(difference: Difference, pattern: str) -> bool:
    if isinstance(difference.old, str) or isinstance(difference.new, str):
        return fnmatchcase(str(difference.new), pattern.replace("[", "[[]"))
    return pattern == ("more" if difference.new > difference.old else "fewer")


def read_intentions() -> list[Intention]:
    return [Intention(**each) for each in tomllib.loads(INTENDED.read_text()).get("difference", [])]


def _differ(old: str | float, new: str | float) -> bool:
    if isinstance(old, str) or isinstance(new, str):
        return old != new
    if 0 in (old, new):
        return old != new
    return abs(old - new) > max(MEASURE_COUNT, MEASURE_SHARE * max(old, new))


def differences(old: Mapping[str, Facts], new: Mapping[str, Facts]) -> Iterator[Difference]:
    for case in sorted({*old, *new}):
        old_facts = old.get(case, {})
        new_facts = new.get(case, {})
        for fact in sorted({*old_facts, *new_facts}):
            values = (old_facts.get(fact, ABSENT), new_facts.get(fact, ABSENT))
            if _differ(*values):
                yield Difference(case, fact, *values)
