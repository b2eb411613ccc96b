"""Tests `quorate dev` with real processes: its nodes and workers start, work and stop together."""

import asyncio
import errno
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from chaos.live.processes import free_range
from cluster.consensus.log.data_folder_lock_and_checks import IDENTITY_FILE
from cluster.consensus.members.data_folder_identity import encode_identity, new_identity
from cluster.machine.stored.cells.tables import ID_RANGE_BITS
from quorate import Client, Conflict
from quorate.cli.options import UsageError
from quorate.cli.processes import dev_cluster
from quorate.cli.processes.dev_cluster import lines_of

pytestmark = pytest.mark.usefixtures("forked")

ROOT = Path(__file__).parents[3]


def children_of(pid: int) -> list[int]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except FileNotFoundError, ProcessLookupError:
            continue
        if int(fields[1]) == pid:
            found.append(int(stat.parent.name))
    return found


@pytest.mark.real
async def test_dev_goes_on_when_one_node_is_killed_and_ends_with_the_last(tmp_path: Path) -> None:
    http, raft = free_range(3), free_range(3)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "--nodes", "3", "--workers", "0"),
        *("--http-base", str(http), "--raft-base", str(raft), "--data", str(tmp_path)),
        stdout=PIPE,
        stderr=STDOUT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert process.stdout is not None

    async def said(text: str) -> None:
        while text not in (line := (await process.stdout.readline()).decode()):
            assert line, f"ended before it said {text!r}"

    async with asyncio.timeout(100):
        await said("3 nodes and 0 workers run")
        # The fork server is a child too, but only the nodes lead their own sessions.
        nodes = [pid for pid in children_of(process.pid) if os.getsid(pid) == pid]
        os.kill(nodes[0], signal.SIGKILL)
        await said("was killed; the others keep running. To start it again:")
        await said("cluster.main --listen 127.0.0.1:")
        urls = [f"http://127.0.0.1:{http + index}" for index in range(3)]
        async with Client(urls, retry_seconds=60) as client:
            assert (await client.submit("simulate")).id
        for pid in nodes[1:]:
            os.kill(pid, signal.SIGKILL)
        await process.communicate()
    assert process.returncode == 1


ENDLESS = """
import asyncio
from pathlib import Path
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task()
async def endless() -> None:
    Path("started").touch()
    await asyncio.Event().wait()
"""


@pytest.mark.real
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
async def test_dev_starts_works_and_ends_all_its_children(tmp_path: Path, number: int) -> None:
    (tmp_path / "shop.py").write_text(ENDLESS)
    http, raft = free_range(1), free_range(1)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(http), "--raft-base", str(raft), "--data", str(tmp_path)),
        stdout=PIPE,
        stderr=STDOUT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        preexec_fn=partial(signal.signal, number, signal.SIG_DFL),  # tests may be under nohup
    )
    assert process.stdout is not None
    seen = ""
    async with asyncio.timeout(100):
        while "1 node and 1 worker run" not in seen:
            line = (await process.stdout.readline()).decode()
            assert line, seen
            seen += line
        children = children_of(process.pid)
        assert len(children) == 2
        async with Client(f"http://127.0.0.1:{http}") as client:
            view = await (await client.submit("simulate")).wait(60)
            assert view.status == "completed"
            await client.submit("endless")
            while not (tmp_path / "started").exists():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        process.send_signal(number)
        seen += (await process.communicate())[0].decode()
    assert process.returncode == 0, seen
    assert "handing back 1 unfinished" in seen  # A killed worker would cost the job an attempt.
    assert "did not stop" not in seen
    assert not [pid for pid in children if Path(f"/proc/{pid}").exists()]


SHARDED = """
from quorate import Argument, Scheduler

app = Scheduler(name="shop", shard_by="customer")

@app.task(keys={"customer": Argument("customer")})
async def ship(customer: str) -> str:
    return customer
"""


@pytest.mark.real
@pytest.mark.parametrize("cells", [1, 2])
async def test_dev_divides_a_shard_key_among_its_cells(tmp_path: Path, cells: int) -> None:
    (tmp_path / "shop.py").write_text(SHARDED)
    http, raft = free_range(cells), free_range(cells)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(http), "--raft-base", str(raft), "--data", str(tmp_path)),
        *("--cells", str(cells)),
        stdout=PIPE,
        stderr=STDOUT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
    )
    assert process.stdout is not None
    seen = ""
    try:
        async with asyncio.timeout(100):
            while "the shard key customer is divided" not in seen:
                line = (await process.stdout.readline()).decode()
                assert line and "was not stored" not in line, seen + line
                seen += line
            key = (tmp_path / "admin.key").read_text().strip() if cells > 1 else None
            async with Client(f"http://127.0.0.1:{http}", key=key) as client:
                jobs = [await client.submit("ship", {"customer": each}) for each in "abcdefgh"]
                assert [await each.result() for each in jobs] == [*"abcdefgh"]
                assert len({int(each.id) >> ID_RANGE_BITS for each in jobs}) == cells
                with pytest.raises(Conflict, match="sharded by customer"):
                    await client.submit("ship", {"customer": "ann"}, key="order-7")
    finally:
        process.terminate()
        await process.communicate()


CRASHES = """
import ctypes
from quorate import Context, Scheduler

app = Scheduler(name="shop")

@app.task()
def crash(ctx: Context) -> int:
    return ctx.attempt if ctx.attempt > 1 else ctypes.string_at(0)
"""


@pytest.mark.counts_work
@pytest.mark.real
async def test_dev_goes_on_when_a_task_crashes_its_worker(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(CRASHES)
    http = free_range(1)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(http), "--raft-base", str(free_range(1))),
        stdout=DEVNULL,
        stderr=DEVNULL,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    try:
        async with Client(f"http://127.0.0.1:{http}", retry_seconds=100) as client:
            job = await client.submit("crash")
            assert await job.result(timeout=100) == 2
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
        assert await process.wait() == 0


@pytest.mark.real
async def test_dev_goes_on_when_the_cluster_asks_for_keys(tmp_path: Path) -> None:
    """This is the state after `quorate access init`, when the workers have no key yet."""
    key = f"qrt_{'0' * 12}_{'1' * 64}"
    (tmp_path / "key").write_text(key)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(http := free_range(1)), "--raft-base", str(free_range(1))),
        stdout=PIPE,
        stderr=STDOUT,
        env={**os.environ, "PYTHONPATH": str(ROOT), "QUORATE_ACCESS_KEY_FILE": f"{tmp_path}/key"},
    )
    assert process.stdout is not None
    async with asyncio.timeout(100):
        while b"w1 has none. To start it again:" not in (line := await process.stdout.readline()):
            assert line, "it ended"
        async with Client(f"http://127.0.0.1:{http}", key=key) as client:
            assert await client.workers.list() == []
        process.terminate()
        await process.communicate()
    assert process.returncode == 0


LEAVES_ONE = """
import subprocess
from pathlib import Path
left = subprocess.Popen(["sleep", "300"], start_new_session=True)
Path("left.pid").write_text(str(left.pid))
raise SystemExit(3)
"""


@pytest.mark.real
async def test_dev_ends_although_a_dead_worker_has_left_a_process_behind(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(LEAVES_ONE)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(free_range(1)), "--raft-base", str(free_range(1))),
        stdout=PIPE,
        stderr=STDOUT,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    try:
        async with asyncio.timeout(100):
            seen = (await process.communicate())[0].decode()
        assert process.returncode == 1
        assert "exited unexpectedly with exit code 3" in seen
    finally:
        os.kill(int((tmp_path / "left.pid").read_text()), signal.SIGKILL)


WAITS_AT_IMPORT = """
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task()
def add(number: int) -> int:
    return number + 1

print(add.submit_sync(1).result())
"""


@pytest.mark.real
async def test_dev_names_the_line_that_waits_for_a_job_at_import(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(WAITS_AT_IMPORT)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(free_range(1)), "--raft-base", str(free_range(1))),
        stdout=PIPE,
        stderr=STDOUT,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    try:
        async with asyncio.timeout(100):
            seen = (await process.communicate())[0].decode()
    finally:
        if process.returncode is None:
            process.terminate()
    assert process.returncode == 1
    assert 'shop.py, line 10). Move that code under `if __name__ == "__main__":`' in seen
    assert "Traceback" not in seen


FAILS = """
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task(max_retries=0)
def greet(name: str, times: int, loudly: bool = False) -> None:
    raise ValueError("no such visitor")

@app.cron("0 3 * * *")
def report() -> None: ...
"""


@pytest.mark.real
async def test_dev_lists_the_application_and_its_suggested_command_runs(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(FAILS)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(free_range(1)), "--raft-base", str(free_range(1))),
        stdout=PIPE,
        stderr=STDOUT,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(100):
            welcome = (await process.stdout.readuntil(b"Ctrl-C")).decode()
            (command,) = (line for line in welcome.splitlines() if " submit " in line)
            await (await asyncio.create_subprocess_shell(command, stdout=DEVNULL)).wait()
            log = (await process.stdout.readuntil(b"| ValueError: no such visitor")).decode()
    finally:
        process.terminate()
        await process.communicate()
    assert "\n  greet(name, times, loudly)\n" in welcome
    assert "\n  report: At 03:00 (UTC). Next run in " in welcome
    assert " INFO " not in welcome
    assert " w1 failed    greet  job 1, " in log


async def test_a_very_long_line_and_the_lines_after_it_are_forwarded() -> None:
    """A task that prints 100,000 characters must not silence its worker."""
    stream = asyncio.StreamReader(limit=64 * 1024)
    stream.feed_data(b"x" * 100_000 + b"\nshort\n\nno end")
    stream.feed_eof()
    assert [len(line) async for line in lines_of(stream)] == [100_000, 5, 0, 6]


@pytest.mark.real
def test_ports_are_the_first_free_ones_unless_they_are_given() -> None:
    base = free_range(12)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 1))
        taken.listen()
        assert dev_cluster.first_free(base, 2) == [base + 10, base + 11]
        with pytest.raises(UsageError, match=f"port {base + 1} is not free"):
            dev_cluster.http_ports(base, 2)


@pytest.mark.real
def test_nodes_with_data_keep_their_ports(tmp_path: Path) -> None:
    base = free_range(3)
    assert dev_cluster.raft_ports(None, 3, tmp_path)  # a new folder
    (tmp_path / "n1").mkdir()
    identity = new_identity(bytes(16), f"127.0.0.1:{base}", ())
    (tmp_path / "n1" / IDENTITY_FILE).write_bytes(encode_identity(identity))
    assert dev_cluster.raft_ports(None, 3, tmp_path) == [base, base + 1, base + 2]
    with socket.socket() as running:
        running.bind(("127.0.0.1", base))
        running.listen()
        with pytest.raises(UsageError, match="their cluster is already running"):
            dev_cluster.raft_ports(None, 3, tmp_path)


@pytest.mark.real
async def test_dev_runs_a_first_job_and_names_commands_that_work_anywhere(tmp_path: Path) -> None:
    http = free_range(1)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(http), "--raft-base", str(free_range(1))),
        *("--first-job", 'simulate={"execution_time_ms": 10}'),
        stdout=PIPE,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert process.stdout is not None
    lines: list[str] = []
    try:
        async with asyncio.timeout(100):
            while not (lines and lines[-1].startswith("Ctrl-C")):
                lines.append((await process.stdout.readline()).decode().rstrip())
                assert lines[-1] or not process.stdout.at_eof(), lines
            assert any(line.startswith("the first job, simulate, completed") for line in lines)
            commands = [line.strip() for line in lines if line.startswith("  ")]
            assert len(commands) == 3
            for command in commands:
                shell = await asyncio.create_subprocess_shell(
                    command,
                    cwd="/",
                    env={"PATH": "/usr/bin:/bin", "HOME": str(Path.home())},
                    stdout=DEVNULL,
                )
                assert await shell.wait() == 0, command
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
        await process.communicate()
    assert process.returncode == 0


def test_a_forbidden_port_is_not_reported_as_busy() -> None:
    denied = PermissionError(errno.EACCES, "Permission denied")
    with (
        patch("socket.socket.bind", side_effect=denied),
        pytest.raises(UsageError, match=r"80 cannot be used \(Permission denied\); choose another"),
    ):
        dev_cluster.http_ports(80, 1)


DEBUGGED = """
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task(kind=KIND)
def half(number: int) -> int:
    breakpoint()
    return number // 2
"""


@pytest.mark.real
@pytest.mark.parametrize(
    ("kind", "source"), [("thread", "terminal"), ("process", "pipe"), ("thread", "nothing")]
)
async def test_a_breakpoint_prompts_where_dev_runs(tmp_path: Path, kind: str, source: str) -> None:
    (tmp_path / "shop.py").write_text(DEBUGGED.replace("KIND", repr(kind)))
    keyboard, stdin = os.openpty() if source == "terminal" else os.pipe()[::-1]
    os.write(keyboard, b"number = 84\ncontinue\n")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorate", "dev", "shop:app", "--nodes", "1", "--workers", "1"),
        *("--http-base", str(free_range(1)), "--raft-base", str(free_range(1))),
        *("--first-job", "half=2"),
        stdin=DEVNULL if source == "nothing" else stdin,
        stdout=PIPE,
        stderr=STDOUT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(100):
            seen = (await process.stdout.readuntil(b"in a browser")).decode()
        if source == "terminal":
            assert b"(Pdb) " in os.read(keyboard, 10_000)
    finally:
        process.terminate()
        await process.communicate()
        os.close(keyboard)
        os.close(stdin)
    assert f"half, completed: {1 if source == 'nothing' else 42}\n" in seen
    assert ("breakpoint() is skipped" in seen) == (source == "nothing")
