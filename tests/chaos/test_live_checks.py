"""Tests that the register model of the live fault tests detects lost writes and stale reads."""

from functools import partial
from typing import Any, cast

import pytest

from chaos.linearizable import Operation, check, unanswered
from chaos.live.clients.registers import ABSENT, Registers, schedule_model
from chaos.live.clients.request import Asker


def did(kind: str, value: str, answer: object, called: float, returned: float) -> Operation:
    return Operation(called, returned, (kind, value), answer)


def fits(*history: Operation) -> bool:
    return check(history, ABSENT, schedule_model).holds


def test_a_schedule_is_a_register() -> None:
    assert fits(
        did("create", "a", "done", 1, 2),
        did("create", "b", "exists", 3, 4),
        did("write", "n", "done", 5, 6),
        did("read", "", ("a", "n"), 7, 8),
        did("delete", "", "done", 9, 10),
        did("write", "m", "missing", 11, 12),
        did("read", "", ABSENT, 13, 14),
    )


@pytest.mark.parametrize(
    "lie",
    [
        did("create", "b", "done", 5, 6),  # the acknowledged first create was lost
        did("delete", "", "missing", 5, 6),
        did("write", "m", "missing", 5, 6),
        did("read", "", ABSENT, 5, 6),
        did("read", "", ("a", ""), 5, 6),  # stale: the note was acknowledged before
        did("read", "", ("a", "never written"), 5, 6),
    ],
)
def test_a_lost_or_stale_register_is_found(lie: Operation) -> None:
    history = (did("create", "a", "done", 1, 2), did("write", "n", "done", 3, 4))
    assert fits(*history)
    assert not fits(*history, lie)


def test_an_unanswered_create_may_have_happened_or_not() -> None:
    lost = unanswered(1, ("create", "a"))
    assert fits(lost, did("create", "b", "done", 5, 6))
    assert fits(lost, did("create", "b", "exists", 5, 6), did("read", "", ("a", ""), 7, 8))


@pytest.mark.parametrize(("states_max", "reads", "given_up"), [(1_000, 1, 0), (0, 0, 1)])
def test_reads_are_counted_only_where_they_were_judged(
    states_max: int, reads: int, given_up: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chaos.live.clients.registers.check", partial(check, states_max=states_max))
    registers = Registers(Asker(cast(Any, None), []), 1, 1, reads=True)  # type: ignore[arg-type]
    history = registers._live[0].history
    history += [did("create", "a", "done", 1, 2), did("read", "", ("a", ""), 3, 4)]
    registers.check_all()
    assert (registers.reads_judged, registers.too_hard) == (reads, given_up)
    assert not registers.faults
