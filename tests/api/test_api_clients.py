"""Tests that clients generated from /openapi.json by third-party tools work against a node."""

import json
import shutil
import sys
from asyncio.subprocess import PIPE, STDOUT, create_subprocess_exec
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.real


HERE = Path(__file__).parent / "clients"
MODULES = HERE / "node_modules"


async def run(folder: Path, *argv: str | Path) -> str:
    process = await create_subprocess_exec(*argv, cwd=folder, stdout=PIPE, stderr=STDOUT)
    out, _ = await process.communicate()
    assert process.returncode == 0, out.decode()
    return out.decode()


@pytest.fixture
async def document(api, tmp_path):
    path = tmp_path / "openapi.json"
    path.write_bytes((await api("GET", "/openapi.json")).raw)
    return path


@pytest.mark.skipif(
    find_spec("openapi_python_client") is None, reason="needs pip install --group contract"
)
async def test_a_python_client(api, document, tmp_path, monkeypatch):
    monkeypatch.delenv("SSL_CERT_FILE")  # httpx fails unless the file has certificates
    (tmp_path / "config.yml").write_text("post_hooks: []\n")
    generate = (sys.executable, "-m", "openapi_python_client", "generate")
    output = await run(
        tmp_path, *generate, "--path", document, "--config", "config.yml", "--output-path", "made"
    )
    # JSON is enough: bodies may be MessagePack, too.
    reasons = [line for line in output.splitlines() if line.startswith(("Cannot", "Unsupported"))]
    assert all("nsupported content" in line for line in reasons), output
    # The generator only warns when it leaves out an operation or a schema.
    assert "Unable to process" not in output
    paths = json.loads(document.read_bytes())["paths"].values()
    generated = {each.stem for each in tmp_path.glob("made/quorate_client/api/*/*.py")}
    assert {each["operationId"] for path in paths for each in path.values()} - generated == set()
    shutil.copy(HERE / "client.py", tmp_path / "made")
    assert "ok" in await run(tmp_path / "made", sys.executable, "client.py", api.url)


@pytest.mark.skipif(
    shutil.which("node") is None or not MODULES.is_dir(),
    reason="needs Node, and npm ci in tests/api/clients",
)
async def test_a_typescript_client(api, document, tmp_path):
    (tmp_path / "node_modules").symlink_to(MODULES)
    for name in ("client.ts", "package.json"):
        shutil.copy(HERE / name, tmp_path)
    tools = MODULES / ".bin"
    options = ("--default-non-nullable=false", "-o", "api.d.ts")
    await run(tmp_path, tools / "openapi-typescript", document, *options)
    compiler = ("--strict", "--target", "es2022", "--module", "nodenext", "--skipLibCheck")
    await run(tmp_path, tools / "tsc", *compiler, "client.ts")
    assert "ok" in await run(tmp_path, "node", "client.js", api.url)
