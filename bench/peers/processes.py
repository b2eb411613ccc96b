"""Starts and stops the processes of a run, and measures their CPU time and memory.

Each process leads its own group. All stay in one session, because Linux divides busy cores between
sessions first, so a peer with many sessions would get more CPU time than one with few.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from quorate.utils.child_processes import ChildProcess

STOP_S = 15.0
ORDER_S = 60.0  # The timeout of one command to a client.
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PPID, _CUTIME, _CSTIME = 1, 13, 14  # Fields of /proc/*/stat, counted from after the name.
CALL_COUNTER = Path(__file__).with_name("call_counter")  # for the PYTHONPATH of a process


async def launch_group(
    argv: Sequence[str], log_path: Path, env: Mapping[str, str], pipe: int | None = None
) -> asyncio.subprocess.Process:
    with log_path.open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *argv, stdin=pipe or asyncio.subprocess.DEVNULL, stdout=pipe or log,
            stderr=log, cwd=log_path.parent, env=env, process_group=0,
        )  # fmt: skip


class Process(ChildProcess):
    """One program with its log; ending it ends the whole group that it leads."""

    launch = staticmethod(launch_group)

    def check_running(self) -> None:
        if not self.is_running:
            raise RuntimeError(f"{self.name} ended: {self.log_text()[-3000:]}")

    async def end(self, number: int = signal.SIGTERM) -> None:
        """Signal the program, wait for it, and then kill what remains of its process group."""
        if self._process is None:
            return
        self.signal(number)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.wait(), STOP_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        await self.wait()


class Driver(Process):
    """A peer's client process, which executes and answers one command at a time."""

    launch = staticmethod(partial(launch_group, pipe=asyncio.subprocess.PIPE))

    async def begin(self) -> None:
        await self.start()
        await self._answer()

    async def order(
        self, do: str, timeout_s: float = ORDER_S, /, **fields: object
    ) -> dict[str, int]:
        assert isinstance(self._process, asyncio.subprocess.Process)
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"do": do, **fields}).encode() + b"\n")
        return await self._answer(timeout_s)

    async def _answer(self, timeout_s: float = ORDER_S) -> dict[str, int]:
        assert isinstance(self._process, asyncio.subprocess.Process)
        assert self._process.stdout is not None
        try:
            line = await asyncio.wait_for(self._process.stdout.readline(), timeout_s)
        except TimeoutError:
            raise TimeoutError(f"{self.name} did not answer within {timeout_s:g} s") from None
        if not line:
            await self._process.wait()
            self.check_running()
        answer: dict[str, Any] = json.loads(line)
        return answer


async def interruptible[T](work: Coroutine[Any, Any, T], limit_s: float | None = None) -> T:
    """SIGTERM ends the run as Ctrl-C does, so that no server is left behind."""
    task = asyncio.ensure_future(work)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    async with asyncio.timeout(limit_s):
        return await task


def family(roots: Iterable[int]) -> list[int]:
    """Return the process ids in `roots` and those of all their descendants."""
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        fields = _stat(int(path.name))
        if fields:
            children.setdefault(int(fields[_PPID]), []).append(int(path.name))
    found, waiting = [], list(roots)
    while waiting:
        pid = waiting.pop()
        found.append(pid)
        waiting += children.get(pid, [])
    return found


def cpu_seconds(roots: Iterable[int]) -> float:
    """Return the user and system time of the process trees, including reaped children."""
    seconds = 0.0
    for pid in family(roots):
        with contextlib.suppress(OSError):
            # The id that clock_getcpuclockid(3) returns. Unlike `stat`, it counts nanoseconds.
            seconds += time.clock_gettime(~pid << 3 | 2)
        seconds += sum(map(int, _stat(pid)[_CUTIME : _CSTIME + 1])) / TICKS_PER_S
    return seconds


def python_calls(folder: Path, pids: Sequence[int]) -> int:
    """Return the calls of the process trees, which `CALL_COUNTER` has counted in `folder`."""
    files = [folder / str(pid) for pid in family(pids)]
    return sum(int.from_bytes(file.read_bytes(), sys.byteorder) for file in files if file.exists())


def memory_mib(roots: Iterable[int]) -> float:
    """Return the proportional set size of the process trees, so shared pages count once."""
    kib = 0
    for pid in family(roots):
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
                if line.startswith("Pss:"):
                    kib += int(line.split()[1])
    return kib / 1024


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat after the name, or [] if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []
