"""Tests the CLI flags for a job's limit keys, costs, resources and required worker labels."""

import asyncio

import pytest

from quorate import Client
from quorate.cli import main
from quorate.cli.command_line import build_parser
from quorate.cli.jobs.job_options import needs_from_args
from quorate.cli.options import UsageError
from quorate.testing import local_node

NEEDS = ("--keys", "api=b", "--cost", "api=1500", "--resource", "gpu=0.5", "--require", "zone=eu")


async def test_needs_are_given_at_submission_and_changed_afterwards(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with local_node() as url, Client(url) as client:

        async def run(*argv: str) -> int:
            return await asyncio.to_thread(main, [*argv, "--nodes", url])

        async def told() -> tuple[object, ...]:
            job = await client.transport.json("GET", "/v1/jobs/1")
            placement = job["placement"]
            return job["keys"], placement["resources"], placement["requires"], job["max_retries"]

        assert await run("submit", "t", "--delay", "1h", *NEEDS) == 0
        assert await told() == ({"api": "b"}, {"gpu": 0.5}, {"zone": "eu"}, 3)
        await client.limits.set("api", "b", rate="1500/h")
        changes = ("--require", "zone=us", "--max-retries", "9", "--cost", "api=3000")
        assert await run("jobs", "change", "1", *changes) == 0
        assert await told() == ({"api": "b"}, {"gpu": 0.5}, {"zone": "us"}, 9)
        capsys.readouterr()
        for flag, text, cure in (
            ("--require", "zone==eu", "to exclude workers, use --avoid zone=eu"),
            ("--prefer", "zone!=eu", "to exclude workers, use --avoid zone=eu"),
            ("--require", "zone", "takes a name and a value"),
            ("--cost", "api=much", "a whole number: api=1500"),
        ):
            assert await run("submit", "t", flag, text) == 2
            assert cure in capsys.readouterr().err


def test_two_values_for_the_same_label_are_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def parsed(*flags: str) -> object:
        args = build_parser().parse_args(["submit", "t", *flags])
        return needs_from_args(args)["avoids"]

    with pytest.raises(UsageError, match="--avoid has two values for zone"):
        parsed("--avoid", "zone=eu", "--avoid", "zone=us")
    monkeypatch.setenv("QUORATE_SUBMIT_AVOID", "zone=eu,gpu=no")
    assert parsed("--avoid", "zone=us") == {"zone": "us", "gpu": "no"}
