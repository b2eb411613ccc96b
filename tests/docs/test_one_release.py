"""Tests that the manual describes only this release: no mode, no old level, no earlier version."""

import re
import runpy

import pytest

from cluster.machine.base.feature_levels import OLDEST_SERVED_LEVEL
from tests.releases import RELEASES, ROOT

DOCS = ROOT / "docs"
# The upgrade page and the contributors' pages are about the differences between releases.
PAGES = [
    page
    for page in sorted(DOCS.rglob("*.md"))
    if page != DOCS / "run/upgrade.md" and page.parent != DOCS / "understand"
]
MODE = re.compile(
    r"\b(?:strict|legacy|compatibility|unnamed) (?:mode|application)"
    r"|\b(?:application|program|`Scheduler`)s? \[?(?:with|without) a name"
    r"|strict=|\b(?:app|ctx)\.strict\b|QUORATE_BEHAVE_AS|X-Quorate-Strict",
    re.IGNORECASE,
)
LEVEL = re.compile(r"\blevel(?:\]\([^)]*\))? (\d+)", re.IGNORECASE)
VERSION = re.compile(r"(?<![\w.])\d+\.\d+\.\d+(?!\.?\d)")
MEASURED_ON = re.compile(r"\(measured on [^)]*\)")


def mentions(text: str, *, has_measurements: bool = False) -> list[str]:
    """Returns the modes, the levels that no node serves, and the versions that the text names.

    A version may stand beside a measurement: anywhere on a page of measurements, and on other
    pages as "(measured on VERSION)".
    """
    found = MODE.findall(text)
    found += [f"level {level}" for level in LEVEL.findall(text) if int(level) < OLDEST_SERVED_LEVEL]
    if has_measurements:
        return found
    versions = VERSION.findall(MEASURED_ON.sub("", text))
    return found + [version for version in versions if version in RELEASES]


def test_the_manual_describes_only_this_release() -> None:
    """Move what this test finds to docs/run/upgrade.md."""
    found = [
        (str(page.relative_to(DOCS)), mention)
        for page in PAGES
        for mention in mentions(
            page.read_text(encoding="utf-8"), has_measurements=page.parent.name == "judge"
        )
    ]
    assert PAGES
    assert found == []


def test_the_page_of_settings_describes_only_this_release() -> None:
    """The page is generated when the site is built."""
    generator = runpy.run_path(str(DOCS / "tools/reference_pages.py"))
    assert mentions("\n".join(generator["settings"]())) == []


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("A worker of 0.7.0 retries the step.", ["0.7.0"]),
        ("This needs [feature level](upgrade.md) 13.", ["level 13"]),
        ("An application without a name differs.", ["application without a name"]),
        ("Pass `Scheduler(strict=False)`.", ["strict="]),
        ("It took 2 seconds (measured on 0.6.0).", []),
        ("Wooey 0.14.1 listens on 10.0.7.0, in autocommit mode.", []),
    ],
)
def test_a_mention_is_found(text: str, found: list[str]) -> None:
    assert mentions(text) == found
