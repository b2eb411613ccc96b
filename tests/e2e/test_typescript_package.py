"""The npm package in typescript/ works with real nodes, and beside a Python worker."""

import asyncio
import json
import os
import re
import shutil
import sys
from asyncio.subprocess import PIPE
from collections import defaultdict
from pathlib import Path

import pytest

from chaos.live.processes import ROOT, Child, LocalCluster, free_ports
from quorate import Client
from tests.e2e.conftest import SHORT_TTL, quorate

PACKAGE = ROOT / "typescript"
PROGRAMS = PACKAGE / "test/cluster"
APP = "tests.e2e.typescript_tasks:app"
EXAMPLE = re.compile(r"^```(?:ts|python)\n((?://|#) ([\w.]+)\n.*?)^```", re.MULTILINE | re.DOTALL)
PARTS = ("first", "second", "python", "node", "last")
FUNCTIONS = int(os.environ.get("LEDGER_FUNCTIONS", "20"))  # Each comes with ten plain jobs.

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(shutil.which("node") is None, reason="needs Node"),
]


async def run(folder: Path, *argv: str | Path, **variables: str) -> str:
    """Runs a program that must succeed, and returns its standard output."""
    env = {**os.environ, **variables}
    process = await asyncio.create_subprocess_exec(
        *argv, cwd=folder, env=env, stdout=PIPE, stderr=PIPE
    )
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, (out + err).decode()
    return out.decode()


async def test_the_features(tmp_path: Path) -> None:
    await quorate("cluster", "keygen", str(tmp_path / "keys"))
    flags = [f"--encryption-key-file={tmp_path}/keys/encryption.key"]
    async with LocalCluster(tmp_path, 1, flags) as cluster, Client(cluster.urls) as client:
        await client.secrets.set("token", 'hunter2/"hunter2"', tasks=["leaks", "checks"])
        await cluster.worker("python", APP)
        argv = ("node", "--test", "--test-timeout=60000", PROGRAMS / "features.ts")
        print(await run(PACKAGE, *argv, QUORATE_NODES=cluster.urls))


@pytest.mark.parametrize("flags", [SHORT_TTL])
async def test_no_job_is_lost_and_no_saved_step_repeated(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    ledger = tmp_path / "ledger"
    ledger.touch()
    env = {"LEDGER": str(ledger)}
    in_node = ("node", str(PROGRAMS / "ledger-worker.ts"))
    workers = [
        await cluster.worker("node-1", env=env, program=in_node),
        await cluster.worker("node-2", env=env, program=in_node),
        await cluster.worker("python", APP, env=env),
    ]
    argv = ("node", PROGRAMS / "ledger-client.ts", str(FUNCTIONS))
    async with asyncio.TaskGroup() as group:
        program = group.create_task(run(tmp_path, *argv, QUORATE_NODES=cluster.urls))
        for round_, worker in enumerate(workers, 1):
            await until_lines(cluster, ledger, round_ * 4 * FUNCTIONS)
            leader = await cluster.leader()
            await asyncio.gather(worker.kill(), leader.kill())
            await worker.start()
            await cluster.start_nodes()

    results = json.loads(program.result())
    entries = defaultdict(list)
    for effect, receipt in map(str.split, ledger.read_text().splitlines()):
        entries[effect].append(receipt)
    for number in range(10 * FUNCTIONS):
        assert results[f"job-{number}"] in entries[f"job-{number}"]
    for name in (f"function-{number}" for number in range(FUNCTIONS)):
        for part, receipt in zip(PARTS, results[name], strict=True):
            lines = entries[f"{name}/{part}"]
            assert set(lines[lines.index(receipt) + 1 :]) <= {"saved"}, (name, part, lines)
            assert "saved" not in lines[: lines.index(receipt)], (name, part, lines)
    counts = await cluster.jobs()  # Each function has called two jobs.
    assert {status: n for status, n in counts.items() if n} == {"completed": 13 * FUNCTIONS}


async def until_lines(cluster: LocalCluster, ledger: Path, count: int) -> None:
    async def has_lines() -> bool:
        return ledger.read_text().count("\n") >= count

    await cluster.until(has_lines, f"{count} lines in the ledger", 60)


async def install_with_examples(folder: Path) -> None:
    """Installs the packed package into a new project, and adds the files of the guide."""
    await run(PACKAGE, "npm", "run", "build")
    packed = await run(PACKAGE, "npm", "pack", "--silent", "--pack-destination", folder)
    (folder / "package.json").write_text('{"type": "module"}')
    await run(folder, "npm", "install", "--offline", "--no-audit", packed.strip())
    for code, name in EXAMPLE.findall((ROOT / "docs/use/typescript.md").read_text()):
        (folder / name).write_text(code)


async def tls_flags(folder: Path, raft: str) -> list[str]:
    authority = str(folder / "authority")
    await quorate("tls", "ca", "--out", authority)
    await quorate("tls", "cert", "--ca", authority, "--node", raft, "--out", str(folder / "n1"))
    stem = folder / "n1" / raft.replace(":", "-")
    return [f"--http-tls-cert={stem}.crt", f"--http-tls-key={stem}.key"]


@pytest.mark.skipif(not (PACKAGE / "node_modules").is_dir(), reason="needs npm ci in typescript")
async def test_the_guide_runs_from_the_packed_package_with_keys_and_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await install_with_examples(tmp_path)
    command = (sys.executable, "-m", "quorate")
    await run(tmp_path, *command, "apps", "types", "billing:app", "-o", "billing.ts")
    compiler = ("--noEmit", "--strict", "--module", "nodenext", "--allowImportingTsExtensions")
    types = ("--types", "node", "--typeRoots", PACKAGE / "node_modules/@types")
    tsc = PACKAGE / "node_modules/.bin/tsc"
    await run(tmp_path, tsc, *compiler, *types, *tmp_path.glob("*.ts"))
    await run(tmp_path, "node", "--test", "tasks.test.ts")

    raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = ["--listen", raft, "--http", http, "--data", str(tmp_path / "data")]
    flags += await tls_flags(tmp_path, raft)
    monkeypatch.setenv("QUORATE_NODES", f"https://{http}")
    for variable in ("QUORATE_TLS_CA", "NODE_EXTRA_CA_CERTS"):
        monkeypatch.setenv(variable, str(tmp_path / "authority/ca.crt"))
    children = [Child("n1", [sys.executable, str(ROOT / "node.py"), *flags], tmp_path, {})]
    try:
        await children[0].start()
        monkeypatch.setenv("QUORATE_KEY", (await quorate("access", "init")).strip())
        worker_key = await quorate("access", "create", "workers", "--role", "worker")
        web_key = await quorate("access", "create", "web", "--role", "submitter", "--answers")
        env = {"QUORATE_KEY": worker_key.strip(), "PYTHONPATH": f"{ROOT}:{tmp_path}"}
        children.append(Child("python", [*command, "worker", "billing:app"], tmp_path, env))
        children.append(Child("node", ["node", str(tmp_path / "worker.ts")], tmp_path, env))
        for worker in children[1:]:
            await worker.start()
        printed = await run(tmp_path, "node", "main.ts", QUORATE_KEY=web_key.strip())
        assert printed.splitlines() == ["sent to ann@example.org", "order 7 costs 500 cents"]
        assert await children[2].stop() == 0, children[2].log_text()
    finally:
        await asyncio.gather(*(child.kill() for child in children if child.is_running))
