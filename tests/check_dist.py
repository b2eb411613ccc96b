"""The last step of `make dist`: checks that the wheel is complete and works.

`python -m build` makes the wheel from the sdist, so this also checks the sdist.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TRIAL = """
import asyncio, importlib.metadata, sys
import aiohttp, quorate
from quorate.testing import local_node

assert quorate.__file__.startswith(sys.prefix), quorate.__file__
assert quorate.__version__ == importlib.metadata.version("quorate-scheduler")

async def main():
    async with local_node() as url, aiohttp.ClientSession(raise_for_status=True) as session:
        for path in ("/", "/docs", "/openapi.json", "/metrics"):
            await (await session.get(url + path, headers={"Accept": "text/html"})).read()
        app = quorate.Scheduler(url)

        @app.task(kind="async")
        async def double(number: int) -> int:
            return 2 * number

        async with quorate.Worker(app):
            assert await (await double.submit(21)).result(timeout=60) == 42
        await app.close()

asyncio.run(main())
"""


def missing_files(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        packed = set(archive.namelist())
    wanted = (
        path.relative_to(ROOT).as_posix()
        for package in ("quorate", "cluster")
        for path in (ROOT / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts and not path.name.startswith(".")
    )
    return sorted(set(wanted) - packed)


def main(folder: Path) -> None:
    (wheel,) = folder.resolve().glob("*.whl")
    if missing := missing_files(wheel):
        sys.exit(f"{wheel.name} lacks these files: {', '.join(missing)}")
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("QUORATE_", "PYTHONPATH"))
    }
    with tempfile.TemporaryDirectory() as scratch:
        programs = Path(scratch).resolve() / "venv" / "bin"
        for command in (
            [sys.executable, "-m", "venv", programs.parent],
            [programs / "pip", "install", "--quiet", "--disable-pip-version-check", wheel],
            [programs / "quorate", "--version"],
            [programs / "python", "-c", TRIAL],
        ):
            subprocess.run(command, cwd=scratch, env=environment, check=True)
    print(f"{wheel.name} is complete. In a fresh environment it started a node and ran a job.")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
