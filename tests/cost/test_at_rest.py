"""Tests that idle nodes and workers import no optional modules, which cost memory and time."""

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster
from quorate.worker import watchdog

pytestmark = pytest.mark.real


LAZY = ("croniter", "cryptography", "dateutil", "holidays", "smtplib", "watchfiles")
LAZY_IN_NODES = {
    *(*LAZY, "fsspec", "http.server", "joserfc", "prometheus_client"),
    *("statistics", "tarfile", "tomllib", "zoneinfo"),
    *("cluster.insight.forecast", "cluster.api.http.route_table", "cluster.backup.tar_format"),
    *("cluster.cells", "quorate.system.outgoing.mail"),
}
LAZY_IN_WORKERS = {
    *(
        *LAZY,
        "cluster",
        "difflib",
        "importlib.metadata",
        "prometheus_client",
        "sqlite3",
        "tarfile",
        "quorate.application.app",
        "quorate.contrib.drill",
        "quorate.executors.process_function",
        "quorate.testing",
    ),
    *(f"quorate.clients.resources.{name}" for name in ("access", "alerts", "debug", "templates")),
}
# Each abstract base class caches the types it was checked against, and aiohttp has 60 error
# classes.
ASKED = "what is no response"
ASKED_MAX = 10
PROGRAM = """
import atexit, runpy, sys
from _abc import _get_dump
from pathlib import Path

def tell():
    read = []
    errors = getattr(sys.modules.get("aiohttp.web"), "HTTPException", object)
    if errors is not object and len(_get_dump(errors)[2]) > {most}:
        read.append({asked!r})
    Path({told!r}).write_text("\\n".join([*sys.modules, *read]))

atexit.register(tell)
runpy.run_module({module!r}, run_name="__main__")
"""


def program(folder: Path, module: str) -> tuple[Path, Path]:
    """Writes a script that runs `module` and lists its imports at exit. Returns both paths."""
    script, told = folder / f"run_{module}.py", folder / f"{module}.txt"
    text = PROGRAM.format(asked=ASKED, most=ASKED_MAX, told=str(told), module=module)
    script.write_text(text, encoding="utf-8")
    return script, told


async def test_a_cluster_at_rest_loads_nothing_that_it_does_not_use(tmp_path: Path) -> None:
    node, loaded_by_node = program(tmp_path, "cluster.main")
    worker, loaded_by_worker = program(tmp_path, "quorate")
    async with LocalCluster(tmp_path, nodes=1, program=node) as cluster:
        await cluster.worker("w", program=(sys.executable, str(worker), "worker"))
        await cluster.stop()
    in_node, in_worker = (
        set(told.read_text(encoding="utf-8").splitlines())
        for told in (loaded_by_node, loaded_by_worker)
    )
    assert {"cluster.node", "aiohttp"} <= in_node
    assert {"quorate.worker", "aiohttp"} <= in_worker
    assert in_node & {*LAZY_IN_NODES, ASKED} == set()
    assert in_worker & LAZY_IN_WORKERS == set()


def loaded_by(program: str, *flags: str) -> set[str]:
    argv = [sys.executable, *flags, "-c", f"import sys\n{program}\nprint(*sys.modules)"]
    return set(subprocess.run(argv, capture_output=True, text=True, check=True).stdout.split())


def test_a_worker_starts_without_psutil() -> None:
    program = "import quorate.cli.processes.worker, quorate.worker\nquorate.worker.UsageMeter()"
    assert "psutil" not in loaded_by(program)


APPLICATION = """
from quorate import Scheduler

@Scheduler(name="shop").task()
def add(a: int, b: int) -> int: ...

add.job(1, 2)
"""
LIST_JOBS = """
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from quorate.cli import main

class Node(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"items": []}')

server = HTTPServer(("127.0.0.1", 0), Node)
Thread(target=server.serve_forever, daemon=True).start()
assert main(["jobs", "list", "--nodes", f"127.0.0.1:{server.server_port}"]) == 0
"""


@pytest.mark.parametrize("program", [APPLICATION, LIST_JOBS], ids=["application", "jobs list"])
def test_a_program_without_an_event_loop_does_not_load_aiohttp(program: str) -> None:
    loaded = loaded_by(program)
    assert "quorate.clients.transport" in loaded
    assert "aiohttp" not in loaded


def test_the_watchdog_of_a_worker_loads_next_to_nothing() -> None:
    folder = str(Path(watchdog.__file__).parent)
    loaded = loaded_by(f"sys.path.append({folder!r})\nimport watchdog_process", "-I", "-S")
    assert "watchdog_process" in loaded
    assert loaded & {"asyncio", "contextlib", "http", "quorate", "ssl", "typing"} == set()


def test_what_a_node_loads_late_needs_no_package_that_could_be_missing() -> None:
    """Otherwise a missing package would fail some later request instead of the start."""
    at_start, later = (
        loaded_by("import cluster.main"),
        loaded_by("import cluster.api.http.route_table"),
    )
    packages = {name.partition(".")[0] for name in later - at_start}
    assert packages - {*sys.stdlib_module_names, "cluster", "quorate"} == set()


FOLLOWER = """
from unittest.mock import Mock
from cluster.services.applications.keeper import ApplicationKeeper
from cluster.machine.state import State

raft = Mock(state=State())
ApplicationKeeper(raft, Mock())
(restored,) = raft.on_restored.call_args.args
restored(raft.state)
assert "cluster.services.applications.deploying" not in sys.modules
raft.state.tables.applications.by_name["shop"] = Mock()
restored(raft.state)
"""


def test_a_node_with_a_named_application_loads_its_code_before_it_leads() -> None:
    assert "cluster.services.applications.deploying" in loaded_by(FOLLOWER)
