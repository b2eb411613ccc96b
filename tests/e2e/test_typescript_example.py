"""examples/typescript compiles against generated types, and runs through a killed leader."""

import asyncio
import shutil
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest

from chaos.live.processes import ROOT, LocalCluster
from examples.typescript import chat
from quorate import Worker
from tests.e2e.conftest import output_of, quorate

MODULES = ROOT / "tests/api/clients/node_modules"
BUILD = """cd "$0"
node generate.mjs < contracts.json > tasks.json
node_modules/.bin/openapi-typescript tasks.json --empty-objects-unknown -o tasks.d.ts
node_modules/.bin/tsc >&2
"""
MISTAKES = """import { Client } from "./client.js";
const client = new Client([]);
// @ts-expect-error
client.submit("anser", { customer: "c", text: "" });
// @ts-expect-error
client.submit("price", { usage: { words: "3" } });
// @ts-expect-error
(await client.result(await client.submit("answer", { customer: "c", text: "" }))).wordCount;
"""

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.skipif(
        shutil.which("node") is None or not MODULES.is_dir(),
        reason="needs Node, and npm ci in tests/api/clients",
    ),
]


async def build(folder: Path, nodes: str) -> None:
    ignored = shutil.ignore_patterns("node_modules")
    shutil.copytree(ROOT / "examples/typescript", folder, ignore=ignored)
    (folder / "node_modules").symlink_to(MODULES)
    (folder / "mistakes.ts").write_text(MISTAKES)
    contracts = await quorate("apps", "show", "chat", "--contracts", "--nodes", nodes)
    (folder / "contracts.json").write_text(contracts)
    await output_of("sh", "-ec", BUILD, str(folder))


async def test_each_word_arrives_once(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader_is_dead = asyncio.Event()

    async def think(word: str) -> str:
        if word != "a":
            await leader_is_dead.wait()
        return word.upper()

    monkeypatch.setattr(chat, "think", think)
    chat.app.use_nodes(cluster.urls)
    async with Worker(chat.app):
        await (await chat.price.submit(usage=chat.Usage(1))).result()
        await build(tmp_path / "front", cluster.urls)
        argv = ("node", tmp_path / "front/dist/main.js", cluster.urls, "a b c")
        program = await asyncio.create_subprocess_exec(*argv, stdout=PIPE)
        try:
            assert program.stdout is not None
            assert await program.stdout.readline() == b"A\n"
            await (await cluster.leader()).kill()
            leader_is_dead.set()
            rest, _ = await program.communicate()
        finally:
            leader_is_dead.set()
            if program.returncode is None:
                program.kill()
    await chat.app.close()
    assert rest.decode().splitlines() == ["B", "C", "3 words cost 6 cents"]
