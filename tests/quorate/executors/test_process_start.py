"""A pool process begins as if the worker had just started a new interpreter.

Each test runs its pool in a program of its own, with a virtual environment of its own.
"""

import json
import os
import site
import subprocess
import sys
import venv
from pathlib import Path
from typing import Any

import pytest

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a fork server"),
]

ROOT = Path(__file__).parents[3]
PROGRAM = """
import asyncio, json, os, resource, sys, psutil
from quorate import Scheduler
from quorate.application.context import Context
from quorate.executors import Tools
from quorate.executors.base import ProcessCrashed
from quorate.executors.process_function import ProcessFunction

app = Scheduler(name="shop")

@app.task(kind="process")
def describe():
    return {{
        "pid": os.getpid(),
        "is_fork": "fork_server" in sys.orig_argv[2],
        "started_in": os.environ.get("STARTED_IN"),
        "state": state(),
    }}

@app.task(kind="process")
def crash():
    os._exit(7)

def state():
    umask = os.umask(0)
    os.umask(umask)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    return [umask, limit, os.nice(0), os.getresuid(), os.getresgid(), os.getgroups()]

async def main():
    tools = Tools(slots=1)

    async def run(task):
        context = Context(1, 1, task.name)
        output = await ProcessFunction(task, tools).start(b"{{}}", lambda: context)
        return json.loads(bytes(output))

    report = {{"worker": os.getpid(), "first": await run(describe)}}
    {change}
    try:
        await run(crash)
    except ProcessCrashed as error:
        report["crash"] = str(error)
    report["second"] = await run(describe)
    report["state"] = state()
    await tools.close()
    report["left"] = len(psutil.Process().children())
    print(json.dumps(report))

if __name__ == "__main__":
    asyncio.run(main())
"""
START_UP_CODE = """
import os
os.environ["STARTED_IN"] = str(os.getpid())
with open("starts", "a") as starts:
    print(os.getpid(), file=starts)
"""
DEBIAN_SITECUSTOMIZE = """
try:
    import apport_python_hook
except ImportError:
    pass
else:
    apport_python_hook.install()
"""
needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs root, to change its identity")


def run_pool(folder: Path, files: dict[str, str], change: str = "", **variables: str) -> Any:
    """Runs a job, then `change`, a job that crashes, and a job in the replacement process.
    `files` are installed in site-packages."""
    venv.create(folder / "venv", symlinks=True)
    (packages,) = folder.glob("venv/lib/*/site-packages")
    (packages / "shared.pth").write_text("\n".join([str(ROOT), *site.getsitepackages()]))
    for name, text in files.items():
        (packages / name).write_text(text)
    (folder / "program.py").write_text(PROGRAM.format(change=change))
    output = subprocess.check_output(
        [folder / "venv/bin/python", "program.py"],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(packages)} | variables,
        timeout=60,
    )
    report = json.loads(output)
    assert "exit code 7" in report["crash"]
    assert report["left"] == 0
    return report


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "files",
    [
        {"sitecustomize.py": START_UP_CODE},
        {"agent.pth": "import agent", "agent.py": START_UP_CODE},
        {"a1_coverage.pth": "import agent", "agent.py": START_UP_CODE},
    ],
    ids=lambda files: next(iter(files)),
)
def test_start_up_code_runs_in_each_process_and_in_no_server(
    tmp_path: Path, files: dict[str, str]
) -> None:
    report = run_pool(tmp_path, files, COVERAGE_PROCESS_START="")
    first, second = report["first"], report["second"]
    starts = [int(pid) for pid in (tmp_path / "starts").read_text().split()]
    assert starts == [report["worker"], first["pid"], second["pid"]]
    assert second["started_in"] == str(second["pid"])


def test_the_files_of_an_ordinary_environment_keep_the_fork_server(tmp_path: Path) -> None:
    files = {
        "sitecustomize.py": DEBIAN_SITECUSTOMIZE,
        "distutils-precedence.pth": "import os",
        "_virtualenv.pth": "import os",
        "__editable__.shop-1.0.pth": "import os",
    }
    assert run_pool(tmp_path, files)["first"]["is_fork"]


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "change",
    [
        "os.umask(0o057)",
        "resource.setrlimit(resource.RLIMIT_NOFILE, (777, 777))",
        "os.nice(1)",
        pytest.param("os.setgroups([4242])", marks=needs_root),
        pytest.param("os.setgid(4242)", marks=needs_root),
        # The effective user stays, because another user may be unable to read this Python.
        pytest.param("os.setresuid(4242, 0, 0)", marks=needs_root),
    ],
)
def test_a_new_process_gets_the_present_state_of_the_worker(tmp_path: Path, change: str) -> None:
    report = run_pool(tmp_path, {}, change)
    assert report["second"]["state"] == report["state"]
    assert report["second"]["is_fork"]
