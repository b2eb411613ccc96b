"""Tests that common asyncio patterns give the same result after any interruption or suspension."""

from typing import Any

import pytest
from attempts import Attempts
from functions_of_users import MAY_REPEAT, RETURNS, Function
from users_function_job import job

from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.durable import MoveAnswer
from quorate.wire.moves import AnyMove

each = pytest.mark.parametrize(
    ("function", "returned"), RETURNS, ids=[function.__name__ for function, _ in RETURNS]
)


class Interrupting(MemoryStepStore):
    """A store that takes the job away from its worker after `after` moves."""

    def __init__(self, after: int, **options: Any) -> None:
        super().__init__(**options)
        self.after = after
        self.attempts: Attempts | None = None
        self.saved: set[bytes] = set()  # The step results saved before the interruption.

    async def send_move(self, said: AnyMove) -> MoveAnswer:
        answer = await super().send_move(said)
        if len(self.moves) == self.after:
            assert self.attempts is not None
            self.attempts.runner.drop([self.attempts.run.key])
            self.saved = {bytes(item.result) for item in self.ended if item.kind == "step"}
        return answer


@each
async def test_a_function_may_be_suspended_at_every_wait(function: Function, returned: Any) -> None:
    attempts, step = job(function, MemoryStepStore(idle="leave"))
    assert await attempts.result() == returned
    once = dict.fromkeys(step.done, 1) | MAY_REPEAT.get(function, {})
    assert step.done == once


@pytest.mark.in_ci
@pytest.mark.parametrize("idle", ["jump", "leave"])
@each
async def test_a_function_may_be_interrupted_after_every_move(
    function: Function, returned: Any, idle: Any
) -> None:
    """Only steps whose results were not saved run again."""
    after, is_over = 0, False
    while not is_over:
        after += 1
        store = Interrupting(after, idle=idle)
        attempts, step = job(function, store)
        store.attempts = attempts
        assert await attempts.result() == returned, after
        is_over = len(store.moves) < after
        allowed = MAY_REPEAT.get(function, {})
        again = [n for n, count in step.done.items() if count > allowed.get(n, 1)]
        assert not store.saved & {b"%d" % number for number in again}, after
    assert after >= 3
