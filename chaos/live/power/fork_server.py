"""Starts Python programs in milliseconds, by forking a process that has imported everything.

In power-loss tests a node lives for about a second, and imports would take most of that. A program
is given as a command line (`python -m quorate ...`, `python node.py ...`) and runs as if that
command had started it.
"""

import asyncio
import contextlib
import ctypes
import gc
import importlib
import os
import pkgutil
import runpy
import selectors
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

import msgspec

from chaos.live.processes import ROOT

IMPORTED = (
    *("cluster.main", "cluster.backup.restore", "quorate.cli.command_line"),
    *("quorate.cli.processes.worker", "quorate.worker", "chaos.live.programs.tasks"),
    *("encodings.idna", "importlib.metadata", "importlib.resources", "croniter", "uvloop"),
)
# Nodes and workers import most modules of these packages on first use.
IMPORTED_PACKAGES = (
    *("cluster.api", "cluster.services", "cluster.insight"),
    *("quorate.application", "quorate.clients", "quorate.system", "quorate.wire"),
    "quorate.worker",
)

PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


class Order(msgspec.Struct):
    """A request to start a program, with stdout and stderr appended to `log`. With `whole`, the
    program counts as ended only when all its child processes have ended too."""

    number: int
    argv: list[str]
    env: dict[str, str]
    log: str
    whole: bool = True


class News(msgspec.Struct):
    """Reports that a program has started or, if `code` is set, that it has ended."""

    number: int
    pid: int
    code: int | None = None


class Forked:
    """The subset of `asyncio.subprocess.Process` that callers need."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._ended = asyncio.Event()

    def send_signal(self, number: int) -> None:
        """SIGKILL goes to the whole process group, as a power loss would."""
        if self.returncode is None:
            (os.killpg if number == signal.SIGKILL else os.kill)(self.pid, number)

    async def wait(self) -> int:
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def end(self, code: int) -> None:
        self.returncode = code
        self._ended.set()


class ForkServer:
    """An async context manager that kills the remaining programs on exit."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self._env = {**os.environ, "PYTHONPATH": str(ROOT), **env}
        self._begun: dict[int, asyncio.Future[Forked]] = {}

    async def __aenter__(self) -> Self:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "chaos.live.power.fork_server", env=self._env, cwd=ROOT,
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        self._listener = asyncio.create_task(self._listen())
        return self

    async def __aexit__(self, *reason: object) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        await self._process.wait()
        await self._listener

    async def start(
        self, argv: Sequence[str], log: Path, env: Mapping[str, str], *, whole: bool = True
    ) -> Forked:
        assert self._process.stdin is not None
        number = len(self._begun)
        self._begun[number] = asyncio.get_running_loop().create_future()
        order = Order(number, list(argv), dict(env), str(log), whole)
        self._process.stdin.write(msgspec.json.encode(order) + b"\n")
        return await self._begun[number]

    async def run(self, words: Sequence[str], log: Path) -> tuple[int, str]:
        """Runs `python WORDS`, and returns its exit code and output. `log` must be a new file."""
        process = await self.start([sys.executable, *words], log, self._env)
        code = await process.wait()
        return code, log.read_text(errors="replace")

    async def _listen(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            news = msgspec.json.decode(line, type=News)
            begun = self._begun[news.number]
            if begun.cancelled():  # Nobody owns this program, so nobody else would end it.
                if news.code is None:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(news.pid, signal.SIGKILL)
            elif news.code is None:
                begun.set_result(Forked(news.pid))
            else:
                begun.result().end(news.code)
        for begun in self._begun.values():
            if not begun.done():
                begun.set_exception(RuntimeError("the process that starts nodes has ended"))


def preload(further_modules: Sequence[str] = (), further_packages: Sequence[str] = ()) -> None:
    """Imports the modules of nodes, workers and the command line, so that forks need not."""
    gc.disable()
    names = [*IMPORTED, *further_modules]
    for name in (*IMPORTED_PACKAGES, *further_packages):
        found = pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}.")
        names += [module.name for module in found if not module.name.endswith("__main__")]
    for name in names:
        with contextlib.suppress(ImportError):  # It needs an optional package.
            importlib.import_module(name)
    gc.freeze()  # A collection in a fork would copy every page that holds these objects.
    gc.unfreeze = lambda: None  # A node would unfreeze and collect them when it starts.
    gc.enable()


def _serve() -> None:
    """Reads start requests from stdin until it is closed."""
    preload()
    # Orphans become children of this process, so that it learns of their end.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    os.set_blocking(reader, False)
    signal.set_wakeup_fd(writer)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the client process ends the programs
    programs = Programs()
    waiting = selectors.DefaultSelector()
    waiting.register(0, selectors.EVENT_READ)
    waiting.register(reader, selectors.EVENT_READ)
    text = b""
    try:
        while True:
            ready = {key.fd for key, _ in waiting.select()}
            if reader in ready:
                os.read(reader, 4096)
                programs.bury()
            if 0 in ready:
                data = os.read(0, 1 << 20)
                if not data:
                    return
                *lines, text = (text + data).split(b"\n")
                for line in lines:
                    programs.start(msgspec.json.decode(line, type=Order))
    except BrokenPipeError:
        pass  # the client process was killed
    finally:
        programs.kill()


class Programs:
    """The running programs that this server started, each in its own process group."""

    def __init__(self) -> None:
        self._numbers: dict[int, int] = {}  # pid -> order number
        self._codes: dict[int, int] = {}  # of ended programs whose children may still run
        self._alone: set[int] = set()  # programs whose children are not waited for

    def start(self, order: Order) -> None:
        pid = os.fork()
        if pid == 0:
            _become(order)
        with contextlib.suppress(OSError):  # the child has already done it
            os.setpgid(pid, pid)
        self._numbers[pid] = order.number  # record it first, so that `kill` finds it
        if not order.whole:
            self._alone.add(pid)
        _tell(News(order.number, pid))

    def bury(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] in self._numbers:
                    self._codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
        for pid in [*self._codes]:
            if pid in self._alone or not _has_group(pid):
                self._alone.discard(pid)
                _tell(News(self._numbers.pop(pid), pid, self._codes.pop(pid)))

    def kill(self) -> None:
        for pid in self._numbers:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)


def _has_group(pid: int) -> bool:
    try:
        os.killpg(pid, 0)
    except ProcessLookupError:
        return False
    return True


def _tell(news: News) -> None:
    os.write(1, msgspec.json.encode(news) + b"\n")


def _become(order: Order) -> None:
    """Runs the program in this forked process, and exits with its exit code."""
    code: object = 1
    try:
        os.setpgid(0, 0)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        output = os.open(order.log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.closerange(3, 65_536)
        os.environ.clear()
        os.environ.update(order.env)
        program, sys.argv = order.argv[1], order.argv[1:]
        if program == "-m":
            program, sys.argv = order.argv[2], order.argv[2:]
            runpy.run_module(program, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(program, run_name="__main__")
        code = 0
    except SystemExit as end:
        code = end.code
        if isinstance(code, str):
            print(code, file=sys.stderr)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code if isinstance(code, int) else int(code is not None))


if __name__ == "__main__":
    _serve()
