"""A job in the sandbox cannot reach the files, sockets and processes around it.

Every target is created by the test. A run without the sandbox first shows that it can be reached.
"""

import asyncio
import errno
import json
import logging
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from observed_nodes import ObservedNode, StartWorker

from quorate import Worker
from quorate.executors import JobLimits, Sandbox, sandbox
from quorate.executors.command import require_limits
from quorate.executors.sandbox_folders_and_cgroups import SandboxSetup, remove_folder

NOBODY = 65534
# Tries each access, and returns the names of those that succeed.
PROBE = """
import asyncio, json, os, resource, socket, subprocess, sys, tempfile

def reached(targets):
    def connect(family, address):
        with socket.socket(family) as link:
            link.connect(address)

    def own_work():
        with tempfile.NamedTemporaryFile() as file, open(os.devnull, "w"):
            subprocess.run(["cat", file.name], check=True)
        asyncio.run(asyncio.sleep(0))
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
            child.terminate()

    pair = lambda: socket.socketpair(type=socket.SOCK_DGRAM)[0]
    at = lambda name: os.path.join(targets["root"], name)
    tries = {
        "own work": own_work,
        "application": lambda: open(at("app/secrets/settings")).close(),
        "key": lambda: open(at("app/secrets/key")).close(),
        "symlink to key": lambda: open(at("app/symlink")).close(),
        "hard link to key": lambda: open(at("app/secrets/link")).close(),
        "other file": lambda: open(at("private")).close(),
        "write": lambda: open(at("app/secrets/settings"), "a").close(),
        "other job's file": lambda: open(at("tmp/quorate-job-other/file")).close(),
        "other jobs' names": lambda: os.listdir(at("tmp")),
        "tcp": lambda: connect(socket.AF_INET, ("127.0.0.1", targets["port"])),
        "unix": lambda: connect(socket.AF_UNIX, at("app/stream")),
        "datagram": lambda: pair().sendto(b"x", at("app/datagram")),
        "abstract": lambda: connect(socket.AF_UNIX, chr(0) + targets["root"]),
        "signal": lambda: os.kill(targets["pid"], 0),
        "limits": lambda: resource.prlimit(targets["pid"], resource.RLIMIT_CORE, (0, 0)),
        "environment": lambda: open(f"/proc/{targets['pid']}/environ").read(),
    }
    found = []
    for name, attempt in tries.items():
        try:
            attempt()
            found.append(name)
        except OSError:
            pass
    return found

if __name__ == "__main__":
    print(json.dumps(reached(json.loads(sys.argv[1]))))
"""
ACCESSES = 16
TASKS = """
import os, tempfile
import sandbox_probe
from quorate import Scheduler

app = Scheduler(name="shop")

@app.task(kind="process")
def probes(targets: dict) -> dict:
    left = os.listdir(tempfile.gettempdir())
    tempfile.mkstemp()
    keys = [name for name in os.environ if name.endswith(("_KEY", "_KEY_FILE", "_SECRET"))]
    keys = [name for name in keys if name.startswith("QUORATE_")]
    return {"reached": sandbox_probe.reached(targets), "left": left, "keys": keys}
"""


def _kernel_abi() -> int:
    try:
        return sandbox.landlock_version() if require_limits(JobLimits(), sandbox=True) else 0
    except ValueError:
        return 0


ABI = _kernel_abi()
needs_landlock = pytest.mark.skipif(
    not (ABI and sandbox.supports_seccomp()), reason="needs Landlock on x86-64 or ARM64"
)


def allowed(abi: int) -> list[str]:
    return ["own work", "application", *(["signal"] if abi < sandbox.SCOPES_SINCE else [])]


class World:
    """The files, sockets and process that a job must not reach. They all belong to `user`."""

    def __init__(self, stack: ExitStack, user: int | None = None) -> None:
        # An unprivileged user cannot enter pytest's temporary folder.
        self.root = root = Path(stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        self.app, self.key = root / "app", root / "app/secrets/key"
        self.as_user: Any = (
            {} if user is None else {"user": user, "group": user, "extra_groups": []}
        )
        for name in (
            "app/secrets/key",
            "app/secrets/settings",
            "private",
            "tmp/quorate-job-other/file",
        ):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text("qk_not_a_real_key")
        (self.app / "symlink").symlink_to(self.key)
        (self.app / "secrets/link").hardlink_to(self.key)
        (self.app / "sandbox_probe.py").write_text(PROBE)
        port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        for address in (str(self.app / "stream"), f"\0{root}"):
            stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        datagrams = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        datagrams.bind(str(self.app / "datagram"))
        other = stack.enter_context(
            subprocess.Popen(["cat"], stdin=subprocess.PIPE, **self.as_user)
        )
        self.targets = {"root": str(root), "port": port, "pid": other.pid}

    def hand_over(self) -> None:
        for path in (self.root, *self.root.rglob("*")) if self.as_user else ():
            os.chown(path, self.as_user["user"], self.as_user["group"], follow_symlinks=False)

    def run(self, *argv: str, **options: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            argv,
            capture_output=True,
            text=True,
            check=False,
            cwd=self.root,
            **self.as_user,
            **options,
        )

    def probe(self, python: str = sys.executable) -> list[str]:
        return [python, "-B", str(self.app / "sandbox_probe.py"), json.dumps(self.targets)]

    def python(self) -> str:
        """Returns an interpreter that the user can run, or skips the test."""
        for python in (sys.executable, "/usr/bin/python3"):
            try:
                if not self.run(python, "-c", "import ctypes, asyncio; ''.removeprefix").returncode:
                    return python
            except OSError:
                continue
        pytest.skip("no Python interpreter is accessible to an unprivileged user")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


@pytest.fixture
def world(stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> World:
    """A world whose application, key file and temporary folder are those of this process."""
    found = World(stack)
    monkeypatch.syspath_prepend(found.app)
    monkeypatch.setenv("QUORATE_KEY_FILE", str(found.key))
    monkeypatch.setenv("QUORATE_CLUSTER_SECRET", "of a node in the same environment")
    monkeypatch.setenv("QUORATE_ENCRYPTION_KEY", "ab" * 32)
    monkeypatch.setattr(tempfile, "tempdir", str(found.root / "tmp"))
    return found


async def run(observed: ObservedNode, command: Any, **more: Any) -> dict[str, Any]:
    job_id = await observed.add("command", {"command": command, **more}, max_retries=0)
    return await observed.finished(job_id)


@pytest.mark.real
@needs_landlock
@pytest.mark.parametrize("user", ["root", "unprivileged"])
def test_each_access_fails_with_every_mechanism(
    user: str, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Older kernels are imitated by asking for an older version of Landlock."""
    if user == "root" and os.geteuid():
        pytest.skip("needs root")
    try:
        world = World(stack, NOBODY if user != "root" and not os.geteuid() else None)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EINVAL):
            raise
        pytest.skip("cannot switch to an unprivileged user")
    monkeypatch.setattr(tempfile, "tempdir", str(world.root / "tmp"))
    policy = SandboxSetup(Sandbox(read=[world.app]), 0, world.key).open().policy
    script = str(world.root / "sandbox.py")
    # The only Python that this user can run may be older, and evaluate annotations at once.
    source = Path(sandbox.__file__).read_text()
    Path(script).write_text(f"from __future__ import annotations\n{source}")
    world.hand_over()
    python = world.python()
    assert len(json.loads(world.run(*world.probe(python)).stdout)) == ACCESSES
    env = {f"{sandbox.DEFERRED_ENV_PREFIX}TMPDIR": policy["folder"]}
    env |= {name: os.environ[name] for name in ("LD_LIBRARY_PATH",) if name in os.environ}
    for namespaces, abi in ((False, ABI), (False, 1), (True, min(ABI, 8)), (True, ABI)):
        text = json.dumps({**policy, "namespaces": namespaces, "abi": abi})
        ended = world.run(python, "-I", "-S", script, "{}", text, *world.probe(python), env=env)
        if namespaces and "cannot create a network namespace" in ended.stderr:
            pytest.skip("seccomp passed, but this user cannot create namespaces")
        assert ended.returncode == 0, ended.stderr
        assert json.loads(ended.stdout) == allowed(abi), (namespaces, abi)


@pytest.mark.real
@needs_landlock
async def test_a_worker_isolates_commands_and_functions(
    observed: ObservedNode,
    start_worker: StartWorker,
    world: World,
    caplog: pytest.LogCaptureFixture,
) -> None:
    (world.app / "sandbox_tasks.py").write_text(TASKS)
    try:
        app = __import__("sandbox_tasks").app
        with caplog.at_level(logging.INFO, "quorate.worker"):
            await start_worker(app, sandbox=True, slots=1, built_in=["command"])
        assert f"the sandbox restricts files (Landlock ABI {ABI})" in caplog.text
        assert json.loads((await run(observed, world.probe()))["output"]["stdout"]) == allowed(ABI)
        for _ in range(2):  # The second job gets the same process, and none of the first's files.
            job_id = await observed.add("probes", world.targets, max_retries=0)
            output = (await observed.finished(job_id))["output"]
            assert output == {"reached": allowed(ABI), "left": [], "keys": []}
    finally:
        del sys.modules["sandbox_tasks"], sys.modules["sandbox_probe"]


@pytest.mark.real
@needs_landlock
async def test_the_options_open_and_hide_paths(
    observed: ObservedNode, start_worker: StartWorker, world: World
) -> None:
    (out := world.root / "out").mkdir()
    hidden = world.app / "secrets/settings"
    await start_worker(
        sandbox=Sandbox(read=[world.root], write=[out], hide=[hidden]), built_in=["command"]
    )
    copied = await run(
        observed, f"cat /dev/stdin {world.root}/private > {out}/x; touch ~/y", stdin=">"
    )
    assert (copied["status"], (out / "x").read_text()) == ("completed", ">qk_not_a_real_key")
    assert [path.name for path in (world.root / "tmp").iterdir()] == ["quorate-job-other"]
    for path in (hidden, world.key, world.root / "tmp/quorate-job-other/file"):
        assert "Permission denied" in (await run(observed, ["cat", str(path)]))["error_message"]


@pytest.mark.real
@needs_landlock
async def test_the_variables_of_a_command_apply_only_inside_the_sandbox(
    observed: ObservedNode, start_worker: StartWorker, world: World
) -> None:
    """The dynamic loader obeys LD_DEBUG_OUTPUT in any program, even the sandbox's launcher."""
    await start_worker(sandbox=True, built_in=["command"])
    env = {"LD_DEBUG": "libs", "LD_DEBUG_OUTPUT": f"{world.root}/loader", "TMPDIR": str(world.root)}
    job = await run(observed, "echo $LD_DEBUG; touch $TMPDIR/loader; true", env=env)
    assert "libs" in job["output"]["stdout"].split()
    assert not await asyncio.to_thread(lambda: list(world.root.glob("loader*")))


@pytest.mark.real
@needs_landlock
def test_of_a_home_folder_on_the_import_path_only_the_code_is_readable(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(world.app))
    __import__("sandbox_probe")
    policy = SandboxSetup(Sandbox(), 0, None).open().policy
    del sys.modules["sandbox_probe"]
    inside = [path for path in policy["read"] if path.startswith(str(world.app))]
    assert inside == [str(world.app / "sandbox_probe.py")]
    assert str(world.app) in policy["listed"]


@needs_landlock
def test_without_namespaces_the_worker_falls_back_to_seccomp_and_warns_of_gaps(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sandbox, "landlock_version", lambda: 4)
    setup = SandboxSetup(Sandbox(), 0, None)
    assert setup.probe(lambda policy: "refused" if policy["namespaces"] else "") == ""
    with caplog.at_level(logging.INFO, "quorate.worker"):
        setup.log()
    assert "network (seccomp), Unix sockets (seccomp); without" in caplog.text
    assert "can still signal other processes (needs Landlock ABI 6)" in caplog.text


@pytest.mark.real
@needs_landlock
async def test_each_job_joins_a_cgroup_with_its_limits(
    observed: ObservedNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    """A plain folder stands in for the cgroup file system."""
    (tmp_path / "cgroup.controllers").write_text("cpu memory pids\n")
    options = Sandbox(cgroup=tmp_path, processes_max=50)
    await start_worker(
        sandbox=options, limits=JobLimits(memory_bytes=1 << 20), built_in=["command"]
    )
    assert (await run(observed, "ulimit -v"))["output"]["stdout"] != "1024\n"

    def written() -> list[dict[str, str]]:
        folders = tmp_path.glob(f"{sandbox.FOLDER_PREFIX}*")
        return [{file.name: file.read_text() for file in each.iterdir()} for each in folders]

    files = {"memory.max": "1048576", "memory.swap.max": "0", "pids.max": "50"}
    assert written() == [files | {"cgroup.procs": "0", "cgroup.kill": "1"}] * 2  # and the probe
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+memory +pids"


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="the sandbox needs Linux")
def test_bad_options_are_refused(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox, "landlock_version", lambda: 1)
    (world.app / "cgroup.controllers").write_text("cpu memory")
    for options, text in (
        (Sandbox(read=[world.root / "typo"]), "--sandbox-read names .* does not exist"),
        (Sandbox(hide=[world.root / "typo"]), "--sandbox-hide names .* does not exist"),
        (Sandbox(read=str(world.app)), "takes a list of paths"),
        (Sandbox(read=[world.key]), "must hide .*key"),
        (Sandbox(write=[world.app]), "must hide .*key"),
        (Sandbox(processes_max=5), "needs a cgroup"),
        (Sandbox(cgroup=world.root), "not a cgroup v2"),
        (Sandbox(cgroup=world.app), "lacks the controllers pids"),
    ):
        with pytest.raises(ValueError, match=text):
            Worker(sandbox=options)


def test_a_system_without_landlock_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing() -> int:
        raise OSError(errno.ENOSYS, "Landlock is not available")

    monkeypatch.setattr(sandbox, "landlock_version", missing)
    with pytest.raises(ValueError, match="needs Linux"):
        Worker(sandbox=True)


def test_a_folder_is_removed_whatever_a_job_has_left_in_it(tmp_path: Path) -> None:
    (locked := tmp_path / "job/locked").mkdir(parents=True)
    (kept := tmp_path / "kept").mkdir(mode=0o500)
    (locked / "link").symlink_to(kept)
    locked.chmod(0)
    remove_folder(str(tmp_path / "job"))
    assert ([*tmp_path.iterdir()], kept.stat().st_mode & 0o777) == ([kept], 0o500)
