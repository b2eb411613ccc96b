"""The published schemas agree with what workers accept and return, as `jsonschema` reads them."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict
from pydantic.alias_generators import to_camel

from quorate import NotFound, Scheduler, Worker
from quorate.cli import main
from quorate.extend import FrameworkCall
from quorate.testing import local_node

jsonschema = pytest.importorskip("jsonschema", reason="pip install --group contract")

app = Scheduler(name="shop")


@dataclass
class Tree:
    children: list[Tree]


class User(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    user_id: int


class Team(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True)
    team_lead: User


@app.task()
async def one(team: Team) -> Team:
    return team


@app.task()
async def several(tree: Tree, team: Team, count: int = 1) -> list[Tree]:
    return [tree] * count


@app.task()
async def wrapped(message: dict[str, Any]) -> None:
    pass


wrapped.framework_call = FrameworkCall(lambda number: None)

TEAM = {"teamLead": {"user_id": 7}}
TREE: dict[str, Any] = {"children": [{"children": []}]}
CALLS = [
    ("one", TEAM, True),
    ("one", {"teamLead": {}}, False),
    ("several", {"tree": TREE, "team": TEAM}, True),
    ("several", {"tree": TEAM, "team": TREE}, False),
    ("several", {"tree": TREE}, False),
]


async def test_the_schemas_describe_real_jobs(capsys: pytest.CaptureFixture[str]) -> None:
    async with local_node() as url:
        app.use_nodes([url])
        async with Worker(app):
            for name, payload, is_valid in CALLS:
                job = await (await app.client.submit(name, payload)).wait(60)
                contracts = await app.client.apps.contracts("shop")
                validator = jsonschema.Draft202012Validator(contracts.tasks[name].payload_schema)
                assert validator.is_valid(payload) == is_valid == (job.status == "completed")
                if is_valid:
                    jsonschema.validate(job.output, contracts.tasks[name].result_schema)
        assert contracts.tasks["wrapped"].payload_schema is None
        assert await app.client.apps.contracts("shop", contracts.version) == contracts
        with pytest.raises(NotFound, match="no version or release 'next'"):
            await app.client.apps.contracts("shop", "next")
        await asyncio.to_thread(main, ["apps", "show", "shop", "--contracts", "--nodes", url])
        await app.close()
    printed = json.loads(capsys.readouterr().out)
    assert printed["tasks"]["one"]["payload_schema"] == contracts.tasks["one"].payload_schema
