"""What every adapter shares. It runs in a peer's environment, so it uses only the standard library.

An adapter contains both sides of a peer: the tasks, and the client, which reads commands from the
harness on stdin. Both sides write the same records for every peer, so one clock and one ledger
judge all of them.
"""

import asyncio
import json
import mmap
import os
import random
import struct
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

RECORD = struct.Struct("<qq")  # the job's number, and nanoseconds since 1970
RAN_MAX = 1 << 23  # records of one process; the file is sparse
PAYLOAD_BYTES = 100  # in batches
NUMBER_DIGITS = 12
STEPS = 10  # of a durable function
WAIT_S = 0.02
RESULT_S = 30

QUICK = ("confirm", "invoice", "notify", "reindex", "audit")
WAITING = "call_api"  # waits WAIT_S
ROUND_TRIP = "quote"  # the producer waits for its result
TASKS = (*QUICK, WAITING, ROUND_TRIP)

URL = os.environ.get("PEERS_URL", "")
WORKLOAD = os.environ.get("PEERS_WORKLOAD", "")  # singles, batches or durable
IS_FIRST = os.environ.get("PEERS_CLIENT") == "0"  # the client that creates the schema

submitted = 0  # by all clients together, as the harness last reported

Command = dict[str, Any]
Items = list[dict[str, Any]]
Arguments = tuple[int, str, Items]
Result = dict[str, int]


# -- the tasks -----------------------------------------------------------------------------------


def ran(number: int) -> None:
    """Record that a job or a step ran, and when."""
    now_ns = time.time_ns()
    if _ran.map is None:
        _ran.open()
    RECORD.pack_into(_ran.map, next(_ran.places), number, now_ns)


class _Ran:
    """The memory-mapped record file of this process. A system call per job would take longer than
    the fastest peers need for the whole job."""

    def __init__(self) -> None:
        self.forget()
        self._opening = threading.Lock()
        os.register_at_fork(after_in_child=self.forget)

    def forget(self) -> None:
        self.map: Any = None
        self.places = count(0, RECORD.size)

    def open(self) -> None:
        with self._opening:
            if self.map is None:
                path = Path(os.environ["PEERS_RECORDS"], f"ran-{os.getpid()}.bin")
                with path.open("x+b") as file:
                    file.truncate(RAN_MAX * RECORD.size)
                    self.map = mmap.mmap(file.fileno(), 0)


_ran = _Ran()


def noop(text: str) -> None:
    """The task of the batch workload."""
    ran(int(text[:NUMBER_DIGITS]))


def result_of(order: int, email: str, items: Items) -> Result:
    return {"order": order, "n": len(items)}


def function(name: str) -> Callable[..., Result]:
    """The task with this name as a plain function."""

    def task(order: int, email: str, items: list[dict[str, Any]]) -> dict[str, int]:
        if name == WAITING:
            time.sleep(WAIT_S)
        ran(order)
        return result_of(order, email, items)

    task.__name__ = task.__qualname__ = name
    return task


def coroutine(name: str) -> Callable[..., Awaitable[Result]]:
    """The task with this name as a coroutine function."""

    async def task(order: int, email: str, items: list[dict[str, Any]]) -> dict[str, int]:
        if name == WAITING:
            await asyncio.sleep(WAIT_S)
        ran(order)
        return result_of(order, email, items)

    task.__name__ = task.__qualname__ = name
    return task


def step(number: int, index: int) -> int:
    """One step of the durable function `number`."""
    ran(number * STEPS + index)
    return index


def check_steps(total: object) -> None:
    """A durable function returns the sum of the results of its steps."""
    if total != sum(range(STEPS)):
        raise ValueError(f"a durable function returned {total!r}")


# -- the harness's commands ----------------------------------------------------------------------


def commands() -> Iterator[Command]:
    """One JSON object per line, until the harness closes the pipe."""
    global submitted
    answer(ready=1)
    for line in sys.stdin:
        command = json.loads(line)
        submitted = command.get("submitted", submitted)
        yield command


async def commands_async() -> AsyncIterator[Command]:
    lines = commands()
    while (command := await asyncio.to_thread(next, lines, None)) is not None:
        yield command


def answer(**fields: int) -> None:
    print(json.dumps(fields), flush=True)


# -- one job per call ----------------------------------------------------------------------------


class Call(NamedTuple):
    """One prepared submission. `due_s` counts from the start of the measurement."""

    task: str
    arguments: Arguments
    due_s: float


def calls(command: Command) -> list[Call]:
    """This producer's share of the jobs. The payloads all differ, and average 180 bytes of JSON."""
    first, rate, rng = command["first"], command["rate"], random.Random(command["offset"])
    due_s = _arrivals_s(command["count"], rate) if rate else None
    prepared = []
    for index in range(command["offset"], command["count"], command["stride"]):
        items = [
            {"sku": f"s{rng.randrange(10**6)}", "n": rng.randrange(9)}
            for _ in range(rng.randrange(1, 12))
        ]
        arguments = (first + index, f"u{rng.randrange(10**6)}@example.org", items)
        prepared.append(Call(rng.choice(command["tasks"]), arguments, due_s[index] if due_s else 0))
    return prepared


def _arrivals_s(count: int, rate: int) -> list[float]:
    """Random moments, as independent users cause them. All producers and peers get the same."""
    rng = random.Random(count)
    return sorted(rng.uniform(0, count / rate) for _ in range(count))


def _check(call: Call, result: object) -> None:
    if result != result_of(*call.arguments):
        raise ValueError(f"job {call.arguments[0]} has the wrong result: {result!r}")


def _write_sent(records: list[tuple[int, int]]) -> None:
    with Path(os.environ["PEERS_RECORDS"], f"sent-{os.getpid()}.bin").open("ab") as file:
        file.writelines(RECORD.pack(*record) for record in records)


def produce(
    submit: Callable[[str, Arguments], Any],
    left: Callable[[], int],
    result: Callable[[Any], object] | None = None,
) -> None:
    """Act as one web process with a blocking client: submit one job, wait for the answer, repeat.

    `result` takes what `submit` returned and waits for the job's result. `left` counts the
    unfinished jobs.
    """
    prepared: list[Call] = []
    handle = None
    for command in commands():
        if command["do"] == "prepare":
            prepared = calls(command)
        elif command["do"] == "go":
            sent = []
            for call in prepared:
                if call.due_s:
                    time.sleep(max(command["start_ns"] / 1e9 + call.due_s - time.time(), 0))
                sent.append((call.arguments[0], time.time_ns()))
                handle = submit(call.task, call.arguments)
                if call.task == ROUND_TRIP and result is not None:
                    _check(call, result(handle))
            _write_sent(sent)
        elif command["do"] == "verify" and result is not None:
            _check(prepared[-1], result(handle))
        answer(left=left() if command["do"] == "left" else 0)


async def produce_async(
    submit: Callable[[str, Arguments], Awaitable[Any]],
    left: Callable[[], Awaitable[int]],
    result: Callable[[Any], Awaitable[object]] | None = None,
) -> None:
    """Like `produce`, for a peer that has only an asyncio client. Calls do not overlap."""
    prepared: list[Call] = []
    handle = None
    async for command in commands_async():
        if command["do"] == "prepare":
            prepared = calls(command)
        elif command["do"] == "go":
            sent = []
            for call in prepared:
                if call.due_s:
                    await asyncio.sleep(command["start_ns"] / 1e9 + call.due_s - time.time())
                sent.append((call.arguments[0], time.time_ns()))
                handle = await submit(call.task, call.arguments)
                if call.task == ROUND_TRIP and result is not None:
                    _check(call, await result(handle))
            _write_sent(sent)
        elif command["do"] == "verify" and result is not None:
            _check(prepared[-1], await result(handle))
        answer(left=await left() if command["do"] == "left" else 0)


# -- batches and durable functions ---------------------------------------------------------------


def payload(number: int) -> str:
    """The job's number, padded to 100 bytes."""
    return f"{number:0{NUMBER_DIGITS}d}".ljust(PAYLOAD_BYTES, "x")


async def submit_batches(
    submit: Callable[[list[str]], Awaitable[object]],
    left: Callable[[], Awaitable[int]],
    size: int = 1_000,
    lanes: int = 4,
) -> None:
    """Submit `size` payloads per call, with `lanes` calls in flight."""

    def batches(numbers: range) -> list[list[str]]:
        return [[*map(payload, numbers[at : at + size])] for at in range(0, len(numbers), size)]

    await _side_by_side(batches, submit, left, lanes)


async def run_functions(run: Callable[[int], Awaitable[object]], lanes: int = 32) -> None:
    """Keep `lanes` durable functions running. `run` starts one and waits for its result."""

    async def checked(number: int) -> None:
        check_steps(await run(number))

    async def left() -> int:
        return 0  # every function was awaited

    await _side_by_side(list, checked, left, lanes)


async def _side_by_side(
    prepare: Callable[[range], list[Any]],
    call: Callable[[Any], Awaitable[object]],
    left: Callable[[], Awaitable[int]],
    lanes: int,
) -> None:
    todo: Iterator[Any] = iter(())

    async def lane() -> None:
        for each in todo:
            await call(each)

    async for command in commands_async():
        if command["do"] == "prepare":
            todo = iter(prepare(range(command["first"], command["first"] + command["count"])))
        elif command["do"] == "go":
            await asyncio.gather(*(lane() for _ in range(lanes)))
        answer(left=await left() if command["do"] == "left" else 0)
