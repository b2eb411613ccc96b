"""The examples and the manual of each earlier release run unchanged against today's wheel.

Each release gets a folder with its own examples and pages, and with today's tests of them. That
folder has no source of Quorate, and its interpreter can import only the wheel.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from chaos.live.processes import ROOT, Child, LocalCluster
from quorate import Client

pytestmark = [pytest.mark.nightly, pytest.mark.real, pytest.mark.timeout(1_800)]

INSTALLER_ENVIRONMENT = dict(os.environ)  # read before a fixture hides the CA certificates
# The tests that apply to each release. The first had no daily pipeline, and its page on table loads
# had only fragments, which the test of the snippets covers.
RELEASES = {"d1abf51f": "not daily_pipeline and not example_of_the_manual", "cca27a22": ""}
RELEASED_FILES = ("README.md", "docs", "examples")
TESTS_OF_EXAMPLES = (
    "tests/quorate/test_examples.py",
    "tests/quorate/test_framework_examples.py",
    "tests/quorate/test_shop_examples.py",
    "tests/quorate/tables/test_warehouse_example.py",
    "tests/e2e/test_examples.py",
    "tests/embedded/test_hosts.py",
)


def run(*command: str | Path, cwd: Path) -> str:
    environment = {**os.environ, "PYTHONPATH": ""}
    ended = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An interpreter with the wheel, and with the third-party packages of this environment."""
    folder = tmp_path_factory.mktemp("wheel")
    venv.create(folder, symlinks=True)
    install = [sys.executable, "-m", "pip", "--python", folder, "install", "--no-deps", ROOT]
    subprocess.run(install, env=INSTALLER_ENVIRONMENT, check=True)
    (packages,) = folder.glob("lib/*/site-packages")
    shared = [path for path in sys.path if path.endswith("site-packages")]
    (packages / "shared.pth").write_text("\n".join(shared))
    return folder / "bin" / "python"


@pytest.fixture(scope="module", params=RELEASES)
def release(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, python: Path
) -> Path:
    folder = tmp_path_factory.mktemp(request.param, numbered=False)
    archive = ["git", "archive", "-o", f"{folder}/code.zip", request.param, *RELEASED_FILES]
    if not shutil.which("git") or subprocess.run(archive, cwd=ROOT, check=False).returncode:
        pytest.skip(f"needs git and a checkout that contains commit {request.param}")
    shutil.unpack_archive(folder / "code.zip", folder)
    for name in ("tests", "chaos", "bench"):
        ignored = shutil.ignore_patterns("node_modules", "__pycache__")
        shutil.copytree(ROOT / name, folder / name, ignore=ignored)
    for name in ("pyproject.toml", "node.py"):
        shutil.copy(ROOT / name, folder)
    origin = run(python, "-c", "import quorate; print(quorate.__file__)", cwd=folder)
    assert Path(origin).is_relative_to(python.parents[1])
    return folder


@pytest.mark.counts_work
def test_the_python_examples_run(python: Path, release: Path) -> None:
    options = ["-rs", "-k", RELEASES[release.name]]
    print(run(python, "-m", "pytest", *options, *TESTS_OF_EXAMPLES, cwd=release))


def test_the_snippets_of_the_manual_run(python: Path, release: Path) -> None:
    assert run(python, "tests/docs/page_examples.py", cwd=release) == ""


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node")
async def test_the_javascript_worker_runs(python: Path, release: Path, tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, env={"PYTHONPATH": ""})
    cluster.nodes[0].argv[:2] = [str(python), str(release / "node.py")]
    async with cluster, Client(cluster.urls) as client:
        argv = ["node", str(release / "examples" / "worker.mjs"), cluster.urls]
        worker = Child("worker", argv, tmp_path, {})
        await worker.start()
        try:
            for task, payload, result in (("shout", "hello", "HELLO"), ("count", 2, 2)):
                assert await (await client.submit(task, payload)).result(60) == result
        finally:
            assert await worker.stop() == 0, worker.log_text()
