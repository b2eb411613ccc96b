"""Guards the commands, flags, settings and routes with a snapshot, `released_interfaces.txt`.

A new line in the snapshot is a promise, so adding one is a decision that a review can see.
`make api` adds lines, and never removes one."""

import argparse
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from cluster.api.http.route_table import TABLE
from cluster.settings import Settings
from quorate.cli.command_line import build_parser

RELEASED = Path(__file__).with_name("released_interfaces.txt")


def _command_lines(path: str, parser: argparse.ArgumentParser, common: set[str]) -> Iterator[str]:
    """Yields a command, its own flags and its subcommands. `common` has the enclosing flags."""
    parser.format_help()  # A command declares its flags only when they are needed.
    flags = {flag for action in parser._actions for flag in action.option_strings}
    yield f"command {path}"
    yield from (f"flag {path} {flag}" for flag in flags - common)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from _command_lines(f"{path} {name}", child, common | flags)


@cache
def offered() -> set[str]:
    return {
        *_command_lines("quorate", build_parser(), set()),
        *(f"setting {name}" for name in Settings.__struct_fields__),
        *(f"route {row.method} {re.sub(r'{[^/]*}', '{}', row.path)}" for row in TABLE),
    }


def recorded() -> set[str]:
    return {*RELEASED.read_text(encoding="utf-8").splitlines()}


def test_every_released_command_flag_setting_and_route_still_exists() -> None:
    assert sorted(recorded() - offered()) == []


def test_the_snapshot_has_every_command_flag_setting_and_route() -> None:
    """If these are meant to be public and to stay, run `make api`."""
    assert sorted(offered() - recorded()) == []


if __name__ == "__main__":
    lines = sorted(recorded() | offered())
    RELEASED.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
