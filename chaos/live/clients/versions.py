"""Uses schedules as versioned registers, to check compare-and-set and no-op writes.

A program declares its schedules at every start, resumes schedules that are not paused, and changes
a version that it has read. A deposed leader could wrongly answer these requests from its stale
state. To detect that, some clients stay with one node and repeat what it last returned, while other
clients make changes through any node.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field
from random import Random

from chaos.linearizable import IMPOSSIBLE, Operation
from chaos.live.clients.registers import ABSENT, CENTURY_S, Register, Registers
from chaos.live.clients.request import Asker, NotApplied, Unknown

PAYLOADS = "abc"  # few values, so that many writes are no-ops
ANSWER_S = 4.0  # a node reports a lost quorum within 2 s, and may then ask the next leader
DONE, MISSING, MISMATCH = "done", "missing", "mismatch"

# (payload, version, paused), or ABSENT with the highest version so far. If no client has seen the
# version, only a lower bound is known: see `_above`.
State = tuple[str, int, bool]


def version_model(state: Hashable, one: Operation) -> Hashable:
    """An operation is (kind, payload, version to match or 0)."""
    assert isinstance(state, tuple) and isinstance(one.what, tuple)
    if state[:1] == ABSENT:
        return _while_absent(state, one)
    kind, payload, match = one.what
    stored, version, paused = state
    if kind == "read":
        return _read(state, one)
    if match and one.answer == MISMATCH:
        return IMPOSSIBLE if version == match else state
    if match and not _may_be(version, match):
        return IMPOSSIBLE  # an unanswered mismatch has no effect
    if kind in ("put", "patch"):
        version = _later(match or version, payload != stored)
        if one.is_open:
            return payload, version, paused
        is_right = isinstance(one.answer, tuple) and one.answer[1] == payload
        if not is_right or not _may_be(version, one.answer[0]):  # type: ignore[index]
            return IMPOSSIBLE
        return payload, one.answer[0], paused  # type: ignore[index]
    if not one.is_open and one.answer != DONE:
        return IMPOSSIBLE
    if kind == "delete":
        return *ABSENT, version if version > 0 else -version
    return stored, version, kind == "pause"


def _while_absent(state: tuple[Hashable, ...], one: Operation) -> Hashable:
    """The model of an absent schedule. Recreating it must give a higher version than before."""
    kind, payload, match = one.what  # type: ignore[misc]
    highest = state[1] if len(state) > 1 else 0
    assert isinstance(highest, int)
    if kind == "put" and not match:
        if one.is_open:
            return payload, _above(highest), False
        if isinstance(one.answer, tuple) and one.answer[1] == payload and one.answer[0] > highest:
            return payload, one.answer[0], False
        return IMPOSSIBLE
    expected = ABSENT if kind == "read" else MISMATCH if match else MISSING
    return state if one.answer == expected else IMPOSSIBLE


def _read(state: State, one: Operation) -> Hashable:
    if one.is_open:
        return state
    stored, version, paused = state
    if not isinstance(one.answer, tuple) or len(one.answer) != len(state):
        return IMPOSSIBLE
    is_right = (one.answer[0], one.answer[2]) == (stored, paused)
    return one.answer if is_right and _may_be(version, one.answer[1]) else IMPOSSIBLE


def _above(version: int) -> int:
    """Encodes "some version greater than `version`" as a negative number."""
    return -version - 1


def _later(version: int, steps: int) -> int:
    return version + steps if version > 0 else version - steps


def _may_be(version: int, number: int) -> bool:
    return number == version if version > 0 else number >= -version


@dataclass
class Habit:
    """A client's state: whether it stays with one node, its index among the clients that do, and
    the last result of its writes to each register."""

    stays: bool
    place: int
    told: dict[str, tuple[int, str]] = field(default_factory=dict)


class Versions(Registers):
    """Every second client stays with one node for the lifetime of a register. With enough clients,
    each node has one."""

    model = staticmethod(version_model)

    def __init__(self, asker: Asker, seed: int) -> None:
        super().__init__(asker, seed, width=2, reads=True, prefix="v")
        self._habits: dict[str, Habit] = {}
        self._newest: dict[str, int] = {}  # the last version returned to any client

    async def _operate(self, register: Register, rng: Random, who: str, value: str) -> None:
        urls = self._asker.urls
        place, stays = divmod(len(self._habits), 2)
        habit = self._habits.setdefault(who, Habit(bool(stays), place))
        choose = self._again if habit.stays else self._anything
        what = choose(register.key, rng, habit)
        home = urls[(habit.place + self._made) % len(urls)]
        url = home if habit.stays else rng.choice(urls)
        answer = await self._record(register, who, what, self._send_for(url, register.key, what))
        if isinstance(answer, tuple) and what[0] in ("put", "patch"):
            habit.told[register.key] = answer
            self._newest[register.key] = answer[0]

    def _anything(self, key: str, rng: Random, habit: Habit) -> tuple[str, str, int]:
        kinds = ("put", "patch", "pause", "resume", "delete", "read")
        kind = rng.choices(kinds, (6, 8, 2, 2, 1, 4))[0]
        if kind not in ("put", "patch"):
            return kind, "", 0
        match = self._newest.get(key, 0) if kind == "patch" or rng.random() < 0.3 else 0
        return kind, rng.choice(PAYLOADS), match

    def _again(self, key: str, rng: Random, habit: Habit) -> tuple[str, str, int]:
        """Chooses an operation that is a no-op if this client's node is up to date."""
        version, payload = habit.told.get(key, (0, "a"))
        return rng.choices(
            [
                ("put", payload, 0),
                ("patch", payload, version),
                ("patch", payload, self._newest.get(key, 0)),
                ("resume", "", 0),
            ],
            (4, 2, 2, 2),
        )[0]

    async def _send_for(self, url: str, key: str, what: tuple[str, str, int]) -> Hashable:
        kind, payload, match = what
        path = f"/v1/schedules/{key}"
        method, place, body = {
            "put": ("PUT", path, {"name": "never", "every_seconds": CENTURY_S, "payload": payload}),
            "patch": ("PATCH", path, {"payload": payload}),
            "delete": ("DELETE", path, None),
            "read": ("GET", f"{path}?consistency=linearizable", None),
        }.get(kind, ("POST", f"{path}/{kind}", None))
        answer = await self._asker.ask(url, method, place, body, answer_s=ANSWER_S, version=match)
        if answer.code == "conflict":
            raise NotApplied("others were faster every time")
        if answer.code == "unknown_schedule" and (match or kind == "put"):
            raise Unknown("stored, and deleted again before its answer was made")
        if answer.code:
            refusals = {"unknown_schedule": MISSING, "version_mismatch": MISMATCH}
            return ABSENT if kind == "read" else refusals[answer.code]
        if kind in ("put", "patch"):
            return answer.body["version"], answer.body["payload"]
        if kind == "read":
            return answer.body["payload"], answer.body["version"], answer.body["paused"]
        return DONE
