"""Pool processes are forks of a server that has not imported the application."""

import asyncio
import importlib
import json
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE
from typing import Any

import psutil
import pytest

from quorate.application.context import Context
from quorate.executors import Tools, fork_server_handle
from quorate.executors.base import ProcessCrashed
from quorate.executors.process_function import ProcessFunction
from quorate.executors.process_pool import RecycleLimits

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

MODULE = """
import atexit, os, random, signal, socket, sys, time
from pathlib import Path
from quorate import Scheduler, Secret

app = Scheduler(name="shop")
folder = Path(__file__).parent
connection = socket.socket()
journal = open(folder / "journal", "a")

@app.task(kind="process")
def describe():
    return {
        "pid": os.getpid(),
        "parent": os.getppid(),
        "session": os.getsid(0),
        "connection": os.fstat(connection.fileno()).st_ino,
        "random": random.random(),
        "placeholder": str(Secret("stripe")).encode().hex(),
        "colour": os.environ.get("SHOP_COLOUR"),
        "folder": os.getcwd(),
        "path": sys.path,
        "arguments": sys.orig_argv,
        "sigterm": signal.getsignal(signal.SIGTERM).name,
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    }

@app.task(kind="process")
def count_sockets():
    return sum(each.is_socket() for each in Path("/dev/fd").iterdir())

@app.task(kind="process")
def exit_with_7():
    os._exit(7)

@app.task(kind="process")
def leave_work_for_the_exit():
    journal.write("buffered")
    atexit.register((folder / "handled").touch)

@app.task(kind="process")
def stop_slowly():
    atexit.register((folder / "handled").touch)
    atexit.register(time.sleep, 0.2)
"""
BUSY_MODULE = """
import os, sys, threading
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task()
def work(): ...

if "worker" not in sys.argv:  # A busy pool process does not notice that its socket is closed.
    os.write(1, b"busy\\n")
    threading.Event().wait()
"""


class Pool:
    """A process pool with the tasks of MODULE, and without a worker."""

    def __init__(self) -> None:
        self.tools = Tools(slots=2)
        self.module = importlib.import_module("forked_tasks")

    def use_each_process_once(self) -> None:
        self.tools.recycling = RecycleLimits(jobs_max=1)

    async def run(self, name: str) -> Any:
        executor = ProcessFunction(self.module.app.tasks[name], self.tools)
        context = Context(1, 1, name)
        output = await executor.start(b"{}", lambda: context)
        return output and json.loads(bytes(output))


@pytest.fixture
async def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pool]:
    (tmp_path / "forked_tasks.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    made = Pool()
    yield made
    await made.tools.close()
    made.module.connection.close()
    made.module.journal.close()
    del sys.modules["forked_tasks"]


def has_ended(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    return True


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_processes_have_one_parent_and_share_no_connection_or_random_value(
    pool: Pool,
) -> None:
    first, second = await asyncio.gather(pool.run("describe"), pool.run("describe"))
    assert first["parent"] == second["parent"] != os.getpid()
    assert [first["session"], second["session"]] == [first["pid"], second["pid"]]
    own_connection = os.fstat(pool.module.connection.fileno()).st_ino
    assert len({own_connection, first["connection"], second["connection"]}) == 3
    assert first["random"] != second["random"]
    assert first["placeholder"] != second["placeholder"]


async def test_a_process_has_only_its_link_and_the_sockets_that_it_has_opened(pool: Pool) -> None:
    assert await asyncio.gather(pool.run("count_sockets"), pool.run("count_sockets")) == [2, 2]


async def test_a_new_process_gets_the_present_environment_folder_and_import_path(
    pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool.use_each_process_once()
    monkeypatch.setenv("SHOP_COLOUR", "red")
    assert (await pool.run("describe"))["colour"] == "red"
    monkeypatch.delenv("SHOP_COLOUR")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "plugins")
    later = await pool.run("describe")
    assert (later["colour"], later["folder"], later["path"]) == (None, str(tmp_path), sys.path)


async def test_only_the_server_ignores_the_signals_of_a_service_manager(pool: Pool) -> None:
    pool.use_each_process_once()
    first = await pool.run("describe")
    os.kill(first["parent"], signal.SIGTERM)
    second = await pool.run("describe")
    assert second["parent"] == first["parent"]
    assert (second["sigterm"], second["blocked"]) == ("SIG_DFL", [])


async def test_a_process_runs_jobs_after_gevent_has_patched_it(pool: Pool, tmp_path: Path) -> None:
    patch = "from gevent import monkey\nmonkey.patch_all()\n"
    (tmp_path / "forked_tasks.py").write_text(patch + MODULE)
    async with asyncio.timeout(30):
        first = await pool.run("describe")
        second = await pool.run("describe")
    assert first["pid"] == second["pid"]


async def test_the_exit_code_of_a_process_reaches_its_job(pool: Pool) -> None:
    with pytest.raises(ProcessCrashed, match="its process ended with exit code 7"):
        await pool.run("exit_with_7")


async def test_a_process_exits_like_any_python_program(pool: Pool, tmp_path: Path) -> None:
    pool.use_each_process_once()
    await pool.run("leave_work_for_the_exit")
    await until(lambda: not pool.tools.process_groups)
    assert (tmp_path / "journal").read_text() == "buffered"
    assert (tmp_path / "handled").exists()


async def test_the_id_of_a_dead_process_is_reserved_until_the_worker_has_noticed(
    pool: Pool,
) -> None:
    """Otherwise the worker could kill an unrelated group that has got this id."""
    first, second = await asyncio.gather(pool.run("describe"), pool.run("describe"))
    used_next = await pool.run("describe")
    (idle_pid,) = {first["pid"], second["pid"]} - {used_next["pid"]}
    idle = psutil.Process(idle_pid)
    idle.kill()
    await until(lambda: has_ended(idle))
    with pytest.raises(ProcessCrashed, match="exit code 7"):  # The server has reaped since.
        await pool.run("exit_with_7")
    assert idle.status() == psutil.STATUS_ZOMBIE


async def test_a_dead_server_is_replaced_and_its_processes_keep_working(pool: Pool) -> None:
    first = await pool.run("describe")
    os.kill(first["parent"], signal.SIGKILL)
    old, new = await asyncio.gather(pool.run("describe"), pool.run("describe"))
    assert old["pid"] == first["pid"]
    assert new["parent"] not in (first["parent"], os.getpid())
    assert not psutil.pid_exists(first["parent"])


async def test_a_replaced_server_ends_with_its_last_process(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = psutil.Process((await pool.run("describe"))["parent"])
    monkeypatch.setattr(fork_server_handle, "inherited_state", lambda: ("changed",))
    old, new = await asyncio.gather(pool.run("describe"), pool.run("describe"))
    assert old["parent"] == server.pid != new["parent"]
    for _ in range(2):
        with pytest.raises(ProcessCrashed, match="exit code 7"):
            await pool.run("exit_with_7")
    await until(lambda: has_ended(server))


async def test_a_process_of_a_dead_server_still_gets_time_to_exit(
    pool: Pool, tmp_path: Path
) -> None:
    first = await pool.run("describe")
    process = psutil.Process(first["pid"])
    os.kill(first["parent"], signal.SIGKILL)
    pool.use_each_process_once()
    await pool.run("stop_slowly")
    await until(lambda: not pool.tools.process_groups)
    assert has_ended(process)
    assert (tmp_path / "handled").exists()


async def test_a_job_fails_if_the_server_cannot_start_and_the_next_job_tries_again(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(fork_server_handle, "PROGRAM", "raise SystemExit(3)")
        with pytest.raises(ProcessCrashed, match="the fork server ended with exit code 3"):
            await pool.run("describe")
    assert await pool.run("describe")


async def test_a_job_fails_with_the_reason_if_the_server_cannot_fork(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = "import os\ndef fork(): raise OSError(12, '')\nos.fork = fork\n"
    monkeypatch.setattr(fork_server_handle, "PROGRAM", refusal + fork_server_handle.PROGRAM)
    with pytest.raises(ProcessCrashed, match="Cannot allocate memory"):
        await pool.run("describe")


async def test_without_proc_as_on_macos_each_process_is_a_new_interpreter(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fork_server_handle, "inherited_state", lambda: None)
    assert "process_child" in (await pool.run("describe"))["arguments"][2]
    assert await pool.run("count_sockets") == 2


async def test_closing_the_pool_leaves_no_process(pool: Pool) -> None:
    described = await pool.run("describe")
    await pool.tools.close()
    assert not psutil.pid_exists(described["pid"])
    assert not psutil.pid_exists(described["parent"])


async def test_closing_the_pool_while_the_server_starts_leaves_no_process(pool: Pool) -> None:
    before = {*psutil.Process().children()}
    job = asyncio.ensure_future(pool.run("describe"))
    while not (started := {*psutil.Process().children()} - before):  # noqa: ASYNC110
        await asyncio.sleep(0)
    await pool.tools.close()
    with pytest.raises(ProcessCrashed):
        await job
    assert not any(each.is_running() for each in started)
    assert not pool.tools.process_groups


async def test_a_killed_worker_leaves_no_process(tmp_path: Path) -> None:
    (tmp_path / "busy_tasks.py").write_text(BUSY_MODULE)
    with socket.create_server(("127.0.0.1", 0)) as silent_node:
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "quorate", "worker", "busy_tasks:app", "--processes", "2"),
            *("--nodes", f"127.0.0.1:{silent_node.getsockname()[1]}"),
            env=os.environ | {"PYTHONPATH": f"{Path(__file__).parents[3]}:{tmp_path}"},
            stdout=PIPE,
        )
        assert worker.stdout is not None
        try:
            assert [await worker.stdout.readline() for _ in range(2)] == [b"busy\n"] * 2
            descendants = psutil.Process(worker.pid).children(recursive=True)
        finally:
            worker.kill()
        await until(lambda: all(map(has_ended, descendants)))
        await worker.communicate()
    assert len(descendants) == 5  # the supervised worker, its watchdog, the server and the pool
