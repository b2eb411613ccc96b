"""Tests the grouping of commands in `quorate --help`."""

import re

import pytest

from quorate.cli.command_line import COMMANDS, CommandGroup, build_parser
from quorate.cli.help_sections import OTHER


def test_the_help_lists_each_command_once_and_the_everyday_commands_first() -> None:
    text = build_parser().format_help()
    assert sorted(re.findall(r"(?m)^  ([a-z]+)  ", text)) == sorted(COMMANDS)
    titles = re.findall(r"(?m)^(\w.*):$", text)
    assert titles[0] == "everyday commands"
    assert "options" in titles and OTHER not in titles


def test_a_command_without_a_section_is_still_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMMANDS, "gadgets", CommandGroup("manage gadgets", "gadgets"))
    assert f"{OTHER}:\n  gadgets " in build_parser().format_help()
