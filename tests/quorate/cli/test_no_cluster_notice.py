"""Tests what a command says while no node is reachable."""

import asyncio

import pytest

from quorate.testing import local_node
from tests.quorate.cli.cli_runner import typed

NOWHERE = ["http://127.0.0.1:1", "http://127.0.0.1:2"]


@pytest.mark.parametrize("command", ["jobs list", "cluster status", "problems", "submit mail"])
async def test_a_command_says_once_that_it_retries(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = await typed(capsys, NOWHERE, *command.split(), "--json")
    assert (ended.code, ended.out) == (1, "")
    notice, error = ended.err.splitlines()
    assert "retrying" in notice and "`quorate dev`" in notice
    assert "cannot reach" in error


async def test_the_notice_precedes_the_wait(capsys: pytest.CaptureFixture[str]) -> None:
    command = asyncio.create_task(typed(capsys, NOWHERE, "stats"))
    await asyncio.sleep(1)
    assert "retrying" in capsys.readouterr().err
    assert not command.done()
    await command


async def test_one_unreachable_node_is_no_reason_for_the_notice(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with local_node() as url:
        ended = await typed(capsys, [NOWHERE[0], url], "stats")
    assert (ended.code, ended.err) == (0, "")


async def test_a_command_without_retries_prints_only_its_error(
    capsys: pytest.CaptureFixture[str],
) -> None:
    ended = await typed(capsys, NOWHERE[0], "stats", "--retry-seconds", "0")
    assert (ended.code, ended.err.count("\n")) == (1, 1)
