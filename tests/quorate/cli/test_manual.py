"""Tests `quorate manual`. tests/project/check_dist.py runs it from an installed wheel."""

import re

import pytest

from quorate.cli import main

RUNBOOKS = "docs/run/runbooks.md"


def shown(capsys: pytest.CaptureFixture[str], *page: str) -> str:
    assert main(["manual", *page]) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("name", [RUNBOOKS, "run/runbooks", "runbooks"])
def test_a_page_is_found_by_the_end_of_its_path(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert shown(capsys, name).startswith("# Runbooks\n")


def test_a_section_ends_after_its_subsections(capsys: pytest.CaptureFixture[str]) -> None:
    text = shown(capsys, "CHANGELOG.md#080-2027-01-08")
    assert re.findall(r"(?m)^## .*", text) == ["## 0.8.0 (2027-01-08)"]
    text = shown(capsys, "CHANGELOG.md#work-that-older-releases-have-stored")
    assert "\n### Applications without a name\n" in text


def test_the_upgrade_guide_leads_to_the_changelog(capsys: pytest.CaptureFixture[str]) -> None:
    text = shown(capsys, "docs/run/upgrade.md#from-an-older-release")
    assert "](CHANGELOG.md#work-that-older-releases-have-stored)" in text


def test_the_links_of_a_page_can_be_opened(capsys: pytest.CaptureFixture[str]) -> None:
    links = re.findall(r"\]\((\S+\.md\S*?)\)", shown(capsys, f"{RUNBOOKS}#full-disk"))
    assert links
    for link in links:
        assert shown(capsys, link).startswith("#")


def test_the_contents_are_the_default(capsys: pytest.CaptureFixture[str]) -> None:
    assert f"]({RUNBOOKS})" in shown(capsys)


@pytest.mark.parametrize(
    ("page", "advice"),
    [
        ("runbok", "Did you mean runbooks?"),
        ("backup", "docs/reference/backup.md, docs/run/backup.md"),
        ("runbooks#full-moon", "has no section 'full-moon'"),
        ("../README.md", "has no page"),
    ],
)
def test_a_wrong_address_gets_one_line(
    page: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["manual", page]) == 2
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("\n")) == ("", 1)
    assert advice in printed.err
