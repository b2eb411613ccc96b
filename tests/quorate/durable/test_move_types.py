"""Tests that each type of move converts to its released wire value, and back."""

import random
from types import SimpleNamespace
from typing import Any, get_args

import pytest
from msgspec import UNSET, Raw, json
from msgspec.structs import replace

from quorate.executors.durable_step_relay import PipeStepStore, ProcessStepRelay
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire import moves
from quorate.wire.durable import Kind, Move
from quorate.wire.moves import AnyMove, MoveId, from_wire, to_wire
from quorate.wire.questions import Asked

VALUE = {"value": "value", "types": "types"}
SLEEP = {**VALUE, "began": "began", "seconds": "seconds"}
STEP = {**SLEEP, "facts": "events"}
FAILURE = {**STEP, "failures": "known", "pause": "pause"}
WAIT = {"wait_number": "wait", "began": "began", "timeout_seconds": "seconds"}
# For each kind: its type, and the field of `Move` that carries each field of that type.
RELEASED: dict[Kind, tuple[type[AnyMove], dict[str, str]]] = {
    "completed": (moves.CompletedMove, {**STEP, "result_mark": "known"}),
    "failed": (moves.FailedMove, FAILURE),
    "tried": (moves.TriedMove, FAILURE),
    "sleep": (moves.SleepMove, SLEEP),
    "slept": (moves.SleptMove, SLEEP),
    "wait": (moves.WaitMove, {**WAIT, "events": "events", "question": "question"}),
    "call": (moves.CallMove, {**WAIT, **VALUE, "stops_for_locks": "known"}),
    "missed": (moves.MissedMove, {"wait_number": "wait", "began": "began", "seconds": "seconds"}),
    "close": (moves.CloseMove, {"wait_number": "wait"}),
    "leave": (moves.LeaveMove, {**VALUE, "idle_seconds": "seconds", "ended_waits": "known"}),
    "again": (moves.AgainMove, VALUE),
    "clean_up": (moves.CleanUpMove, STEP),
    "begin": (moves.BeginMove, VALUE),
    "token": (moves.TokenMove, {}),
    "receive": (moves.ReceiveMove, {**WAIT, "topics": "events"}),
    "reply": (moves.ReplyMove, {**VALUE, "message_id": "wait"}),
    "reject": (moves.RejectMove, {**VALUE, "message_id": "wait"}),
    "give_back": (moves.GiveBackMove, {"message_id": "wait", "event_record": "known"}),
    "publish": (moves.PublishMove, {**VALUE, "state_name": "events"}),
    "close_mailbox": (moves.CloseMailboxMove, {}),
}
MOVE_ID = MoveId(job_id=7, attempt=2, number=3)


def sample(rng: random.Random, field: str, wire_field: str) -> tuple[Any, Any]:
    """Returns a value for the field of a type, and that value on the wire."""
    number = rng.randrange(1, 1_000)
    if field == "stops_for_locks":
        return True, 1
    if field == "state_name":
        return f"state{number}", [f"state{number}"]
    if wire_field == "events":
        names = [f"name{each}" for each in range(number % 4)]
        return tuple(names), names
    choices: dict[str, list[Any]] = {
        "value": [UNSET, Raw(b"null"), Raw(b'{"a": %d}' % number)],
        "types": ['["Decimal"]'],
        "seconds": [0.0, number / 8],
        "pause": [None, 0.0, number / 8],
        "question": [Asked(f"Pay {number}?", Raw(b"{}"))],
    }
    value = rng.choice(choices.get(wire_field, [number]))
    return value, value


@pytest.mark.parametrize("kind", get_args(Kind))
def test_a_move_converts_to_its_released_wire_value_and_back(kind: Kind) -> None:
    move_type, carriers = RELEASED[kind]
    rng = random.Random(kind)
    for _ in range(100):
        name = json.encode(["mail", rng.randrange(10)])
        fields: dict[str, Any] = {"name": name}
        wire_fields: dict[str, Any] = {"name": Raw(name)}
        for field in rng.sample([*carriers], rng.randint(0, len(carriers))):
            fields[field], wire_fields[carriers[field]] = sample(rng, field, carriers[field])
        if kind == "publish":  # It always names a state.
            fields["state_name"], wire_fields["events"] = sample(rng, "state_name", "events")
        move = move_type(**fields)
        received = json.decode(json.encode(to_wire(MOVE_ID, move)), type=Move)
        assert received == Move("7", 2, 3, kind, **wire_fields)
        assert from_wire(received) == move
        assert json.decode(json.encode(move), type=AnyMove) == move  # as from a pool process


def test_only_the_worker_learns_that_a_result_belongs_to_an_undo() -> None:
    undo = moves.CompletedMove(name=b'"a"', value=Raw(b"1"), is_undo=True)
    assert to_wire(MOVE_ID, undo) == to_wire(MOVE_ID, replace(undo, is_undo=False))
    assert json.decode(json.encode(undo), type=AnyMove) == undo


async def test_a_pool_process_passes_its_release_and_its_moves_to_the_worker() -> None:
    releases: list[str] = []

    class Recording(MemoryStepStore):
        async def begin(self, release: str = "") -> None:
            releases.append(release)

    store = Recording()
    context: Any = SimpleNamespace(key=(1, 1), step_store=lambda: store, sending=None)
    context.is_stopped = False
    context._while_paused = lambda work: work
    process: Any = SimpleNamespace()
    pipe = PipeStepStore(context, ProcessStepRelay(context, process).ask)
    process.send = pipe.handle
    await pipe.begin()
    await pipe.begin("v2")
    step = moves.CompletedMove(name=b'"a"', value=Raw(b"1"))
    assert (await pipe.send_move(step)).number == 1
    assert releases == ["", "v2"]
    assert store.moves == [step]
    assert context.has_saved_step
