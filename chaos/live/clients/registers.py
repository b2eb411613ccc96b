"""Uses schedules as registers, and checks that their histories are linearizable.

A schedule that never fires is a register with four operations: create (if it is absent), delete (if
it exists), write (pause it with a note) and read. Every request is sent only once, and a request
without a response is recorded with an unknown outcome.
"""

import asyncio
from collections.abc import Awaitable, Hashable
from dataclasses import dataclass, field
from random import Random

from chaos.linearizable import (
    IMPOSSIBLE,
    Model,
    Operation,
    TooHardError,
    check,
    unanswered,
)
from chaos.live.clients.request import Asker, NotApplied, Unknown

CENTURY_S = 86_400 * 365.0
OPERATIONS_MAX = 120  # then a register is retired, because long histories are slow to check
UNANSWERED_MAX = 10
THINK_S = (0.0, 0.06)

ABSENT = ("absent",)
Value = tuple[str, ...]


def schedule_model(state: Hashable, one: Operation) -> Hashable:
    """The state is ABSENT or (payload, note)."""
    assert isinstance(one.what, tuple) and isinstance(state, tuple)
    kind, value = one.what
    exists = state != ABSENT
    if kind == "create":
        return _if(one, "done" if not exists else "exists", (value, "") if not exists else state)
    if kind == "delete":
        return _if(one, "done" if exists else "missing", ABSENT)
    if kind == "write":
        return _if(one, "done" if exists else "missing", (state[0], value) if exists else state)
    return _if(one, state, state)


def _is_read(one: Operation) -> bool:
    assert isinstance(one.what, tuple)
    return bool(one.what[0] == "read")


def _if(one: Operation, answer: Hashable, after: Hashable) -> Hashable:
    return after if one.is_open or one.answer == answer else IMPOSSIBLE


@dataclass
class Register:
    key: str
    history: list[Operation] = field(default_factory=list)
    unanswered: int = 0
    under_way: int = 0

    @property
    def is_worn(self) -> bool:
        return len(self.history) >= OPERATIONS_MAX or self.unanswered >= UNANSWERED_MAX


class Registers:
    """A few active registers, and the clients that operate on them."""

    model: Model = staticmethod(schedule_model)

    def __init__(
        self, asker: Asker, seed: int, width: int = 3, *, reads: bool, prefix: str = "r"
    ) -> None:
        """The ids of the schedules start with `prefix`."""
        self._asker = asker
        self._seed = seed
        self._prefix = prefix
        self._made = 0
        self._reads = reads
        self._live = [self._new() for _ in range(width)]
        self._retired: list[Register] = []
        self.faults: list[str] = []
        self.operations = 0
        self.checked = 0
        self.too_hard = 0
        self.reads_judged = 0

    def _new(self) -> Register:
        self._made += 1
        return Register(f"{self._prefix}{self._made}")

    async def client(self, name: str, gate: asyncio.Event, stop: asyncio.Event) -> None:
        rng = Random(f"{self._seed}/{name}")
        number = 0
        while not stop.is_set():
            await gate.wait()
            number += 1
            place = rng.randrange(len(self._live))
            if self._live[place].is_worn:
                self._retired.append(self._live[place])
                self._live[place] = self._new()
            register = self._live[place]
            register.under_way += 1
            try:
                await self._operate(register, rng, name, f"{name}.{number}")
            finally:
                register.under_way -= 1
            await asyncio.sleep(rng.uniform(*THINK_S))

    async def _operate(self, register: Register, rng: Random, who: str, value: str) -> None:
        kind = rng.choices(("create", "delete", "write", "read"), (3, 2, 4, 4))[0]
        if kind == "read" and not self._reads:
            kind = "write"
        url = rng.choice(self._asker.urls)
        what = (kind, value if kind in ("create", "write") else "")
        await self._record(register, who, what, self._send(url, register.key, kind, value))

    async def _record(
        self, register: Register, who: str, what: tuple[Hashable, ...], asked: Awaitable[Hashable]
    ) -> Hashable | None:
        """Adds the operation to the history, and returns its answer or None."""
        loop = asyncio.get_running_loop()
        called = loop.time()
        self.operations += 1
        try:
            answer = await asked
        except NotApplied:
            return None
        except Unknown:
            if what[0] != "read":
                register.unanswered += 1
                register.history.append(unanswered(called, what, who))
            return None
        register.history.append(Operation(called, loop.time(), what, answer, who))
        return answer

    async def _send(self, url: str, key: str, kind: str, value: str) -> Hashable:
        ask, path = self._asker.ask, f"/v1/schedules/{key}"
        if kind == "create":
            body = {"id": key, "name": "never", "every_seconds": CENTURY_S, "payload": value}
            answer = await ask(url, "POST", "/v1/schedules", body)
            # unknown_schedule: it was created, but deleted before the response was built.
            return {"": "done", "unknown_schedule": "done", "conflict": "exists"}[answer.code]
        if kind == "delete":
            answer = await ask(url, "DELETE", path)
            return {"": "done", "unknown_schedule": "missing"}[answer.code]
        if kind == "write":
            answer = await ask(url, "POST", f"{path}/pause", {"note": value})
            return {"": "done", "unknown_schedule": "missing"}[answer.code]
        answer = await ask(url, "GET", f"{path}?consistency=linearizable")
        if answer.code:
            assert answer.code == "unknown_schedule", answer
            return ABSENT
        return (answer.body["payload"], answer.body["note"] or "")

    def check_retired(self) -> None:
        """Checks the registers retired since the last call, and adds violations to `faults`."""
        retired, self._retired = self._retired, []
        for register in retired:
            if register.under_way:  # an operation in flight may explain the others
                self._retired.append(register)
            else:
                self._check(register)

    def check_all(self) -> None:
        """Checks all remaining registers. The clients must have stopped."""
        self._retired += self._live
        self._live = []
        self.check_retired()

    def _check(self, register: Register) -> None:
        self.checked += 1
        try:
            verdict = check(register.history, ABSENT, self.model)
        except TooHardError:
            self.too_hard += 1
            return
        self.reads_judged += sum(_is_read(one) for one in register.history)
        if not verdict.holds:
            self.faults.append(f"register {register.key} is not linearizable: {verdict}")
