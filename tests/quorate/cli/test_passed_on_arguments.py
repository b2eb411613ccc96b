"""`backup restore` passes the arguments after `--` on, wherever the global options stand."""

import pytest

from quorate.cli.command_line import _split


@pytest.mark.parametrize(
    "command",
    ["backup restore f", "--no-json backup restore f", "--nodes a backup --json restore f"],
)
def test_a_restore_passes_them_on(command: str) -> None:
    words = command.split()
    assert _split([*words, "--", "--config", "n.toml"]) == (words, ["--config", "n.toml"])


@pytest.mark.parametrize("command", ["run backup restore -- a", "--nodes backup restore -- a"])
def test_another_command_keeps_them(command: str) -> None:
    assert _split(command.split()) == (command.split(), [])
