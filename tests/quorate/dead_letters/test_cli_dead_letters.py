"""Tests that `quorate dlq` groups dead letters by cause, and replays a group with a fix."""

import asyncio
import json

import pytest

from quorate import Client
from quorate.cli import main
from quorate.testing import local_node


async def test_a_group_is_listed_and_replayed_with_a_merged_payload(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with local_node() as url, Client([url]) as client:

        async def cli(*argv: str) -> tuple[int, list[dict[str, object]]]:
            code = await asyncio.to_thread(main, ["dlq", *argv, "--json", "--nodes", url])
            return code, [json.loads(line) for line in capsys.readouterr().out.splitlines()]

        jobs = [
            {"name": "charge", "payload": {"n": n, "card": None}, "queue_timeout_seconds": 0.001}
            for n in range(3)
        ]
        await client.transport.json("POST", "/v1/jobs/batch", jobs)
        async with asyncio.timeout(30):
            while (await client.stats())["dead_letters"] < 3:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        code, (cause,) = await cli("groups")
        assert (code, cause["count"], cause["name"]) == (0, 3, "charge")
        group = str(cause["group"])
        assert len((await cli("list", "--group", group))[1]) == 3
        assert (await cli("list", "--error", "nothing like it")) == (0, [])
        assert (await cli("replay", "--group", group, "--all"))[0] == 2
        code, (answer,) = await cli("replay", "--group", group, "--merge", '{"card": "visa"}')
        assert (code, answer["count"]) == (0, 3)
        assert (await client.jobs.get("2")).payload == {"n": 1, "card": "visa"}
