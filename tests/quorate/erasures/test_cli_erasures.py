"""Tests the output and the exit codes of the commands that erase work."""

import pytest
from observed_nodes import ObservedNode

from tests.quorate.cli.cli_runner import Ended, typed


async def test_the_exit_code_says_whether_anything_is_left(
    observed: ObservedNode, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(*argv: str) -> Ended:
        return await typed(capsys, observed.urls, *argv)

    ended, waiting = [str(await observed.add("t", metadata={"user": "42"})) for _ in range(2)]
    await observed.api("POST", f"/v1/jobs/{ended}/cancel")
    assert (await run("workflows", "erase")).code == 2
    assert (await run("jobs", "erase", ended, "--tenant", "red")).code == 2
    assert "red" in (await run("jobs", "erase", "--metadata", "user=42", "--tenant", "red")).err
    dry = await run("jobs", "erase", ended, "--dry-run")
    assert (dry.code, dry.json[0]["jobs"], dry.json[0]["erasure"]) == (0, [ended], None)
    partly = await run("jobs", "erase", "--metadata", "user=42")
    assert (partly.code, partly.json[0]["left"][0]["id"]) == (1, waiting)
    assert (await run("jobs", "erasures")).json[0]["jobs"] == [ended]
