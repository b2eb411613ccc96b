"""`quorate mcp`, used through the official client of the Model Context Protocol."""

import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quorate import Client
from quorate.contrib.mcp.mcp_tools import TOOLS
from quorate.testing import local_node

mcp = pytest.importorskip("mcp")
pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]


@asynccontextmanager
async def assistant(url: str, *flags: str) -> AsyncIterator[Any]:
    from mcp.client.stdio import stdio_client

    command = ["-m", "quorate", "mcp", "--nodes", url, *flags]
    server = mcp.StdioServerParameters(command=sys.executable, args=command, env=dict(os.environ))
    async with stdio_client(server) as streams, mcp.ClientSession(*streams) as session:
        await session.initialize()
        yield session


def size_of(tools: dict[str, Any]) -> int:
    """Leaves out the empty fields that the client library adds."""
    return sum(len(tool.model_dump_json(exclude_none=True)) for tool in tools.values())


async def listed(session: Any) -> dict[str, Any]:
    from jsonschema import Draft202012Validator

    tools = {tool.name: tool for tool in (await session.list_tools()).tools}
    for name in tools.keys() & TOOLS.keys():
        schema = tools[name].input_schema
        Draft202012Validator.check_schema(schema)
        fields = schema["properties"].get("body", {}).get("properties", {})
        assert [*fields] == TOOLS[name].body.split()
        for argument, each in [*schema["properties"].items(), *fields.items()]:
            assert each.get("description"), (name, argument)
    return tools


async def result(session: Any, tool: str, **arguments: Any) -> Any:
    answer = await session.call_tool(tool, arguments)
    text = answer.content[0].text
    assert not answer.is_error, (tool, text)
    return text if text == "done" else json.loads(text)


async def error(session: Any, tool: str, **arguments: Any) -> Any:
    answer = await session.call_tool(tool, arguments)
    assert answer.is_error, tool
    return answer.content[0].text


async def test_the_default_tools_are_few_and_only_read() -> None:
    async with local_node() as url, Client(url) as client, assistant(url) as session:
        job = await client.submit("send", {"to": "ann"}, metadata={"order": "42"})
        await client.submit("send", {"to": "bob"})
        await client.schedules.put("nightly", "send", "0 3 * * *")
        steps = [{"id": "a", "name": "other"}]
        flow = await client.transport.json("POST", "/v1/workflows", {"name": "w", "steps": steps})
        tools = await listed(session)
        assert len(tools) == 20
        assert size_of(tools) < 18_000
        ids = {"job_id": job.id, "schedule_id": "nightly", "workflow_id": flow["id"]}
        for name, tool in tools.items():
            assert tool.annotations.read_only_hint
            await result(session, name, **{n: ids[n] for n in tool.input_schema["required"]})

        found = await result(session, "list_jobs", metadata=["order=42"], queue=None, limit=5)
        assert [row["id"] for row in found["items"]] == [job.id]
        assert "no worker" in (await result(session, "why_job", job_id=job.id))["explanation"]
        runs = await result(session, "next_runs", schedule_id="nightly", count=2, omitted=True)
        assert len(runs["next"]) == 2
        await result(session, "list_locks", consistency="linearizable")  # not listed, but callable

        assert "no job" in await error(session, "get_job", job_id="99")
        assert "job_id is missing" in await error(session, "get_job")
        assert "one id" in await error(session, "get_job", job_id="")
        assert "no argument task" in await error(session, "list_jobs", task="send")
        assert "must be a string" in await error(session, "list_jobs", metadata={"order": "42"})
        assert "no such tool" in await error(session, "hear_success", name="a", secret="b")
        assert "--write" in await error(session, "cancel_job", job_id=job.id)
        assert (await result(session, "get_job", job_id=job.id))["status"] == "pending"


async def test_the_write_flag_adds_the_operator_tools() -> None:
    async with local_node() as url, Client(url) as client, assistant(url, "--write") as session:
        tools = await listed(session)
        assert [*tools] == [*TOOLS]
        assert size_of(tools) < 31_000
        job = await result(session, "submit_job", body={"name": "send", "tags": ["not shown"]})
        assert "inside `body`" in await error(session, "submit_job", name="send")
        await result(session, "cancel_job", job_id=job["id"])
        assert (await result(session, "get_job", job_id=job["id"]))["status"] == "cancelled"
        assert (await result(session, "pause_queue", name="default", body={"note": "x"}))["paused"]
        assert not (await result(session, "resume_queue", name="default"))["paused"]
        body = {"id": "nightly", "name": "report", "schedule": "0 3 * * *"}
        await result(session, "create_schedule", body=body)
        for tool in ("pause_schedule", "trigger_schedule", "resume_schedule"):
            await result(session, tool, schedule_id="nightly")
        assert len((await result(session, "list_runs", schedule_id="nightly"))["items"]) == 1
        await result(session, "change_schedule", schedule_id="nightly", body={"priority": 2})
        assert await result(session, "delete_schedule", schedule_id="nightly") == "done"
        assert not await client.schedules.list()
        assert "--write --all" in await error(session, "delete_calendar", name="de")


@pytest.mark.parametrize("flags", [["--all"], ["--all", "--write"]])
async def test_all_lists_the_other_operations(flags: list[str]) -> None:
    writes = "--write" in flags
    async with local_node() as url, Client(url) as client, assistant(url, *flags) as session:
        document = await client.transport.json("GET", "/openapi.json")
        returning_json = {
            spec["operationId"]
            for path, methods in document["paths"].items()
            for method, spec in methods.items()
            if path.startswith("/v1/") and (writes or method == "get")
            if "schema"
            in spec["responses"].get("200", {}).get("content", {}).get("application/json", {})
        }
        tools = {tool.name for tool in (await session.list_tools()).tools}
        assert tools >= returning_json if writes else tools == returning_json
        assert tools.isdisjoint(["create_key", "complete"])
        if writes:
            await client.calendars.put("de", ["2027-01-01"])
            assert await result(session, "delete_calendar", name="de") == "done"
