"""Makes an archive of stored data with the real nodes and the real SDK of a release.

    python -m tests.stored_data.make level-19

The releases up to 0.8.0 need `.ci/install python3.11` first.

An archive has one folder for each way in which the nodes ended, `stopped` (SIGTERM) or `killed`
(SIGKILL). Each of them holds:

* `n1`, `n2` and so on, the data folders. A stopped node has its work in a snapshot, and a killed
  node has it only in the journal;
* `backups`, a manual backup of the stopped cluster, or the automatic backup and the archived log of
  the killed cluster;
* `facts.json`, with the program's ids and side effects, and the release's answers by path.

To add a release, add a line to `ARCHIVES`, and give `programs/shop.py` its new kinds of work.
"""

import asyncio
import io
import json
import os
import shutil
import sys
import tarfile
import tempfile
import time
import tomllib
from asyncio.subprocess import PIPE, Process
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from chaos.live.processes import LocalCluster, NodeAddress, free_ports
from tests.releases import RELEASES, python_of_old_releases, unpack
from tests.stored_data.programs import PAUSE_S

HERE = Path(__file__).parent
ENCRYPTION_KEY = "ab" * 32
# A node's Raft address is its identity, so it is part of the data. `free_ports` begins above these.
RAFT_ADDRESSES = ("127.0.0.1:9701", "127.0.0.1:9702", "127.0.0.1:9703")
# A busy machine must not cause an election or a lost worker.
FLAGS = ("--election-min-ms", "3000", "--election-max-ms", "5000")
PYTHON_3_15_FROM = 19  # the level of the first release that requires it
LISTS = ("jobs", "dlq", "schedules", "workflows", "templates", "rules", "secrets")


@dataclass(frozen=True)
class Recipe:
    commit: str
    level: int
    program: str = "shop"
    nodes: int = 3
    endings: tuple[str, ...] = ("stopped", "killed")
    has_secrets: bool = False


ARCHIVES = {
    "level-4": Recipe("1c7460c", 4),
    "level-8": Recipe("2a8597c", 8),
    "level-11": Recipe("d1abf51f", 11),
    "level-12": Recipe(RELEASES["0.2.0"], 12),
    "level-13": Recipe(RELEASES["0.3.0"], 13),
    "level-14": Recipe(RELEASES["0.4.0"], 14),
    "level-15": Recipe(RELEASES["0.5.0"], 15),
    "level-16": Recipe(RELEASES["0.6.0"], 16),
    "level-17": Recipe(RELEASES["0.7.0"], 17),
    "level-18": Recipe(RELEASES["0.8.0"], 18),
    "level-19": Recipe(RELEASES["0.9.0"], 19),
    "by-hand": Recipe(RELEASES["0.7.0"], 17, "by_hand", 1, ("killed",)),
    "unnamed": Recipe(RELEASES["0.7.0"], 17, "unnamed", 1, ("killed",), has_secrets=True),
}


async def make(name: str) -> None:
    recipe = ARCHIVES[name]
    with tempfile.TemporaryDirectory(prefix="quorate-") as scratch:
        root = Path(scratch)
        _install(recipe.commit, root)
        for ending in recipe.endings:
            await _write(recipe, root, ending)
        _pack(root, recipe.endings, HERE / "archives" / f"{name}.tar.xz")


def _install(commit: str, root: Path) -> None:
    """Puts a release and the programs into `root`, where they hide an installed checkout."""
    unpack(commit, root, "cluster", "quorate", "node.py", "pyproject.toml")
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    name = project["name"].replace("-", "_")
    version = project["version"]
    metadata = root / f"{name}-{version}.dist-info/METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: {name}\nVersion: {version}\n")
    shutil.copytree(HERE / "programs", root / "tests/stored_data/programs")
    (root / "tests/__init__.py").touch()
    (root / "encryption.key").write_text(ENCRYPTION_KEY)


async def _write(recipe: Recipe, root: Path, ending: str) -> None:
    """Runs the program on the release in `root`, and leaves the data in `root / ending`."""
    folder = root / ending
    (folder / "backups").mkdir(parents=True)
    (root / "logs").mkdir(exist_ok=True)
    environment = {**os.environ, "PYTHONPATH": str(root), "PYTHONDONTWRITEBYTECODE": ""}
    python = sys.executable if recipe.level >= PYTHON_3_15_FROM else python_of_old_releases()

    async def launch(argv: Sequence[str], log_path: Path, _: Mapping[str, str]) -> Process:
        with log_path.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                python, *argv[1:], stdout=log, stderr=log, env=environment, cwd=root
            )

    flags = [*FLAGS]
    if ending == "killed":
        flags += ["--backup-folder", f"{ending}/backups"]
    if recipe.has_secrets:
        flags += ["--encryption-key-file", "encryption.key"]
    addresses = zip(RAFT_ADDRESSES, free_ports(recipe.nodes), strict=False)
    places = [NodeAddress(raft, f"127.0.0.1:{port}") for raft, port in addresses]
    cluster = LocalCluster(
        Path(ending), flags=flags, places=places, program=Path("node.py"), logs=root / "logs",
        launch=launch,
    )  # fmt: skip

    async def is_ready() -> bool:
        has_backup = ending == "stopped" or any(folder.glob("backups/*/full-*.tar"))
        level = (await cluster.get("/v1/cluster"))["feature_level"]["level"]
        return has_backup and level == recipe.level

    async with cluster:
        await cluster.until(is_ready, "the release's feature level, and its first backup", 30)
        leader, began = await cluster.leader(), time.time()
        program = await asyncio.create_subprocess_exec(
            python, "-m", "tests.stored_data.programs", recipe.program, str(recipe.level),
            stdout=PIPE, cwd=root, env={**environment, "QUORATE_NODES": cluster.urls},
        )  # fmt: skip
        try:
            assert program.stdout is not None
            facts = json.loads(await program.stdout.readline())
            await asyncio.sleep(3)  # The last results arrive, and the nodes archive their log.
            headers = {"Authorization": f"Bearer {facts['key']}"} if "key" in facts else {}
            async with aiohttp.ClientSession(leader.url, headers=headers) as http:
                facts["answers"] = await _answers(http)
            if ending == "stopped":
                await _take_backups(cluster, folder / "backups/manual.tar")
                await cluster.stop()
            else:
                await cluster.kill()
        finally:
            if program.returncode is None:
                program.kill()
            await program.wait()
    assert time.time() - began < PAUSE_S, "the machine was so slow that stored work became due"
    facts |= {"level": recipe.level, "nodes": RAFT_ADDRESSES[: recipe.nodes], "time": time.time()}
    (folder / "facts.json").write_text(json.dumps(facts))


async def _take_backups(cluster: LocalCluster, file: Path) -> None:
    """Asks every node for a backup, because that makes the node write a snapshot."""
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for node in cluster.nodes:
            async with http.post(f"{node.url}/v1/cluster/backup?history=true") as response:
                file.write_bytes(await response.read())


async def _answers(http: aiohttp.ClientSession) -> dict[str, Any]:
    """Returns the release's answers about everything that it lists, by path."""
    answers = {}

    async def ask(path: str) -> Any:
        async with http.get(path) as response:
            if response.status == 404:  # The release lacks this route, or the job has no steps.
                return {"items": []}
            response.raise_for_status()
            answers[path] = await response.json()
            return answers[path]

    parts = {"jobs": ("", "/steps"), "schedules": ("", "/runs", "/dates"), "workflows": ("",)}
    for resource in LISTS:
        for item in (await ask(f"/v1/{resource}"))["items"]:
            for part in parts.get(resource, ()):
                await ask(f"/v1/{resource}/{item['id']}{part}")
    return answers


def _pack(root: Path, folders: Sequence[str], archive: Path) -> None:
    """Leaves out the zeros at the end of each file, because a journal reserves 16 MiB. The header
    `comment` keeps the file's size."""
    files = [path for folder in folders for path in (root / folder).rglob("*") if path.is_file()]
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(files, key=lambda path: (path.name, path)):
            whole = path.read_bytes()
            has_path = b"/lib/python3" in whole
            assert not has_path, f"{path} names a path of this machine"
            content = whole.rstrip(b"\0")
            member = tarfile.TarInfo(str(path.relative_to(root)))
            member.size = len(content)
            member.pax_headers = {"comment": str(len(whole))}
            tar.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    for each in sys.argv[1:]:
        asyncio.run(make(each))
