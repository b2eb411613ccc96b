"""No flag of the CLI answers a bad duration, time, size or number with a traceback."""

import argparse
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import pytest

from quorate import QuorateError
from quorate.cli import command_line, main
from quorate.cli.access.keys_and_tenants import print_key
from quorate.cli.options import COMMON, LazyParser, UsageError
from quorate.clients.transport import Transport

BAD_VALUES = ("soon", "", "-1", "nan", "inf", "²", "1e300", "9" * 400, "0001-01-01T00:00:00+14:00")
# Recognises the flags that argparse leaves as text, because their command converts them.
QUANTITY = re.compile(
    r"e\.g\. \d|such as \d|RFC 3339|1\.\.10|\b(number|time|limit|period|hours|none)\b|^how "
)
# These commands start processes or never end, so their flags are only parsed.
PARSED_ONLY = ("dev", "node", "worker", "drill", "mcp", "rehearse", "scaling")
# Arguments without which a command would stop before it reads the flag under test.
NEEDS = {
    ("schedules", "create"): ["--every=5"],
    ("schedules", "apply"): ["id", "task", "--every=5"],
    ("schedules", "preview"): ["--every=5"],
    ("calendars", "import"): ["--country=DE"],
    ("jobs", "clone"): ["--queue=mail"],
}


def commands(
    parser: argparse.ArgumentParser, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], argparse.ArgumentParser]]:
    assert isinstance(parser, LazyParser)
    parser.ensure_declared()
    if parser.get_default("run") is not None:
        yield path, parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from commands(child, (*path, name))


def required_arguments(parser: argparse.ArgumentParser) -> list[str]:
    words = []
    for action in parser._actions:
        if action.required and action.nargs not in ("*", "?"):
            is_time = "RFC 3339" in (action.help or "")
            value = next(iter(action.choices or ()), "2026-01-01T00:00:00Z" if is_time else "1")
            words += [*action.option_strings[-1:], value]
    return words


def quantity_flags(parser: argparse.ArgumentParser) -> list[str]:
    return [
        action.option_strings[-1]
        for action in parser._actions
        if action.option_strings and action.nargs is None and not action.choices
        if action.option_strings[-1] not in COMMON
        if action.type not in (None, Path) or QUANTITY.search(action.help or "")
    ]


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A value that the CLI leaves to the cluster ends in an ordinary error."""

    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise QuorateError("this test has no cluster")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Transport, "request", refuse)
    monkeypatch.setattr("socket.socket.connect", refuse)
    monkeypatch.setattr("subprocess.Popen.__init__", refuse)


def test_no_flag_answers_a_bad_value_with_a_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    root = command_line.build_parser()
    monkeypatch.setattr(command_line, "build_parser", lambda: root)
    monkeypatch.setattr(LazyParser, "print_usage", lambda *args: None)  # It takes most of the time.
    tried, crashes = set(), []
    for path, parser in commands(root):
        words = [*path, *required_arguments(parser), *NEEDS.get(path, ())]
        for flag in quantity_flags(parser):
            tried.add(" ".join((*path, flag)))
            for value in BAD_VALUES:
                argv = [*words, f"{flag}={value}"]
                try:
                    if path[0] in PARSED_ONLY:
                        root.parse_args(argv)
                    else:
                        main(argv)
                except SystemExit, UsageError:
                    continue
                except Exception as error:
                    crashes.append(f"{' '.join(argv):.90}: {error!r:.90}")
    assert {"jobs retry --older-than", "submit --run-at", "access quotas --bytes"} <= tried
    assert not crashes, "\n".join(crashes)


@pytest.mark.parametrize("verb", ["cancel", "retry"])
def test_a_bad_age_is_a_usage_error(verb: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["jobs", verb, "--older-than", "soon"]) == 2
    assert "--older-than is invalid: cannot read 'soon' as a duration" in capsys.readouterr().err


class Key(msgspec.Struct):
    id: str = "7"
    key: str = "qrt_7_secret"
    role: str = "worker"
    name: str = "ci"


@pytest.mark.parametrize(
    ("flag", "variable", "is_json"),
    [(None, "", False), (None, "1", True), (False, "1", False), (True, "0", True)],
)
def test_a_new_key_is_json_only_on_request(
    flag: bool | None,
    variable: str,
    is_json: bool,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Without a request, `quorate access create > file` must write a usable key file."""
    monkeypatch.setenv("QUORATE_JSON", variable)
    print_key(argparse.Namespace(json=flag), Key())
    expected = msgspec.json.encode(Key()).decode() if is_json else Key().key
    assert capsys.readouterr().out == f"{expected}\n"
