"""Tests the layout of `--help`, and the suggestions for mistyped words."""

import argparse
import re
from collections.abc import Iterator

import pytest

from quorate.cli import main
from quorate.cli.command_line import COMMANDS, CommandGroup, build_parser
from quorate.cli.help_sections import OTHER
from quorate.cli.options import LazyParser


def test_the_help_lists_each_command_once_and_the_everyday_commands_first() -> None:
    text = build_parser().format_help()
    assert sorted(re.findall(r"(?m)^  ([a-z]+)  ", text)) == sorted(COMMANDS)
    titles = re.findall(r"(?m)^(\w.*):$", text)
    assert titles[:2] == ["examples", "everyday commands"]
    assert "options" in titles and OTHER not in titles


def test_a_command_without_a_section_is_still_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMMANDS, "gadgets", CommandGroup("manage gadgets", "gadgets"))
    assert f"{OTHER}:\n  gadgets " in build_parser().format_help()


def parsers_under(parser: argparse.ArgumentParser) -> Iterator[LazyParser]:
    assert isinstance(parser, LazyParser)
    parser.ensure_declared()
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for child in action.choices.values():
                yield from parsers_under(child)


def test_every_help_has_all_its_flags_and_the_connection_flags_last() -> None:
    for parser in parsers_under(build_parser()):
        text = parser.format_help()
        before, _, connection = text.partition("\nconnection options:\n")
        assert "--tls-ca" not in before, parser.prog
        assert not re.search(r"(?m)^\S", connection), parser.prog
        for action in parser._get_optional_actions():
            is_listed = re.search(rf"(?m)^  {action.option_strings[0]}\b(?!-)", text)
            assert bool(is_listed) == (action.help != argparse.SUPPRESS), parser.prog


def test_examples_and_their_flags_come_first(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["submit", "--help"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("usage: quorate submit [options] name\n")
    landmarks = ["examples:", "common options:", "\n  --wait ", "more options:", "--tls-ca"]
    assert sorted(landmarks, key=text.index) == landmarks


def test_the_usage_line_has_the_required_flags(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "switchover"]) == 2
    assert capsys.readouterr().err.startswith("usage: quorate cluster switchover [options] --to ")


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("job list", "quorate: unknown command 'job'. Did you mean `quorate jobs`?"),
        ("logs 42", "quorate: unknown command 'logs'. Did you mean `quorate jobs logs`?"),
        ("xyzzy", "quorate: unknown command 'xyzzy'. See `quorate --help`."),
        ("jobs lst", "quorate jobs: unknown verb 'lst'. Did you mean `quorate jobs list`?"),
        (
            "submit --paylod 1 x",
            "quorate submit: unknown option '--paylod'. Did you mean `--payload`?",
        ),
        ("submit x -wait", "quorate submit: unknown option '-wait'. Did you mean `--wait`?"),
        ("--nodez x stats", "quorate: unknown option '--nodez'. Did you mean `--nodes`?"),
        ("stats --pw=secret", "quorate stats: unknown option '--pw'. See `quorate stats --help`."),
    ],
)
def test_a_mistyped_word_gets_one_line(
    line: str, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2
    assert capsys.readouterr() == ("", f"{error}\n")
