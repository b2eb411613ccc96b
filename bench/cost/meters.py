"""Meters, which run inside a role's process. A reading holds the totals so far, by name."""

import os
import re
import sys
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

ROOT = Path(__file__).parents[2]
STANDARD_LIBRARY = Path(os.__file__).parent
OWN_CODE = str(ROOT / "bench" / "cost"), str(STANDARD_LIBRARY / "multiprocessing")
# These are relative to the process's working directory.
VALGRIND = (
    "valgrind",
    "--tool=cachegrind",
    "--cache-sim=no",
    "--trace-syscalls=yes",
    "--log-file=valgrind.%p",
    "--cachegrind-out-file=cachegrind.%p",
)
# Reading the clock is a system call only under valgrind.
SYSTEM_CALL = re.compile(rb"^SYSCALL\[\d+,\d+\]\(\d+\) (?!sys_clock_gettime)(\w+)", re.MULTILINE)
LINE_COUNT = re.compile(r"^\d+ (\d+)$", re.MULTILINE)


class Meter:
    """Measures nothing."""

    def start(self) -> None:
        pass

    def read(self) -> Counter[str]:
        return Counter()


class CpuTime(Meter):
    """Measures the CPU time of all threads, in the kernel too."""

    def read(self) -> Counter[str]:
        return Counter(nanoseconds=time.process_time_ns())


class Calls(Meter):
    """Counts Python calls by function. Resuming a coroutine or a generator is a call too."""

    def __init__(self) -> None:
        # The keys are ids, because a code object computes its hash anew for each lookup.
        self._codes: dict[int, CodeType] = {}
        self._calls: defaultdict[int, int] = defaultdict(int)
        self._bytecodes: defaultdict[int, int] = defaultdict(int)
        threading.settrace(self._on_call)  # A thread cannot be traced once it runs.

    def start(self) -> None:
        sys.settrace(self._on_call)

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> Any:
        self._codes[id(frame.f_code)] = frame.f_code
        self._calls[id(frame.f_code)] += 1

    def read(self) -> Counter[str]:
        sys.settrace(None)
        reading = Counter[str]()
        for key, code in self._codes.items():
            if not code.co_filename.startswith(OWN_CODE):
                path = code.co_filename.rpartition("site-packages/")[2]
                path = path.removeprefix(f"{ROOT}/").removeprefix(f"{STANDARD_LIBRARY}/")
                reading[f"calls {path}:{code.co_qualname}"] += self._calls[key]
                reading[f"bytecodes {path}:{code.co_qualname}"] += self._bytecodes[key]
        return reading


class Bytecodes(Calls):
    """Also counts the bytecode instructions of each function, which takes much longer."""

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> Any:
        super()._on_call(frame, event, argument)
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self._on_bytecode

    def _on_bytecode(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "opcode":
            self._bytecodes[id(frame.f_code)] += 1
        return self._on_bytecode


class Instructions(Meter):
    """Counts machine instructions and system calls in a process that runs under `VALGRIND`.

    Cachegrind reports only when a process exits. A forked child inherits the counts, so each
    reading forks a child that exits at once. The conductor reads the reports, because that work
    would otherwise be counted.
    """

    def read(self) -> Counter[str]:
        if (child := os.fork()) == 0:
            os._exit(0)
        os.waitpid(child, 0)
        return Counter(child=child)


def read_valgrind_reports(folder: Path, process: int, child: int) -> Counter[str]:
    """Return the totals of `process` at the moment when it forked `child`."""
    names = SYSTEM_CALL.findall((folder / f"valgrind.{process}").read_bytes())
    reading = Counter(f"syscalls {name.decode().removeprefix('sys_')}" for name in names)
    report = (folder / f"cachegrind.{child}").read_text(encoding="utf-8")
    for section in report.split("\nfn=")[1:]:
        function = section.partition("\n")[0]
        reading[f"instructions {function}"] += sum(map(int, LINE_COUNT.findall(section)))
    return reading


METERS: dict[str, type[Meter]] = {
    "none": Meter,
    "cpu": CpuTime,
    "calls": Calls,
    "bytecodes": Bytecodes,
    "instructions": Instructions,
}
