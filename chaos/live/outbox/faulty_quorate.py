"""The command `quorate` whose relays die or stand still at a step of their work, once told to.

A file in the folder that the environment names is an order: `claimed` with the text `kill` ends the
first relay that comes to that step, with `stop` it gets SIGSTOP. It takes the file away and writes
down that it was hit. Another variable plants a fault, which the judge must find.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import quorate.outbox.claims as claims_module
import quorate.outbox.relay as relay_module
from quorate.cli import main
from quorate.outbox.claims import Claim, Claims
from quorate.outbox.table import TABLE

ORDERS_VARIABLE = "QUORATE_OUTBOX_ORDERS"
MUTANT_VARIABLE = "QUORATE_OUTBOX_MUTANT"
HITS = "hits"
# In the order of a relay's work. `claiming` and `deleting`: before the commit of that.
STEPS = ("claiming", "claimed", "submitting", "submitted", "deleting", "deleted", "taken over")
SENDING_S = 0.002  # in which a request is probably still on its way
CLAIM_SECONDS, POLL_SECONDS = 3, 0.5  # so that a run sees many taken over


def come_to(step: str, after_s: float = 0.0) -> None:
    """Obeys the order for this step, if there is one."""
    folder = Path(os.environ[ORDERS_VARIABLE])
    order = folder / step
    try:
        what = order.read_text()
        order.unlink()  # one relay only can do this
    except FileNotFoundError:
        return
    with (folder / HITS).open("a") as file:
        file.write(f"{what} {os.getpid()} {step}\n")
    number = signal.SIGKILL if what == "kill" else signal.SIGSTOP
    if after_s:
        threading.Timer(after_s, os.kill, (os.getpid(), number)).start()
    else:
        os.kill(os.getpid(), number)


def watch_steps() -> None:
    turn, take_over, do = Claims.turn, Claims.take_over, Claims._execute
    hand_over = relay_module.hand_over

    def watched_turn(self: Claims, outcome: Any, *rest: Any) -> Claim | None:
        if outcome is not None:
            come_to("submitted")
        claim = turn(self, outcome, *rest)
        if outcome is not None:
            come_to("deleted")
        if claim is not None:
            come_to("claimed")
        return claim

    def watched_take_over(self: Claims) -> Claim | None:
        claim = take_over(self)
        if claim is not None:
            come_to("taken over")
        return claim

    def watched_do(self: Claims, statement: str, *values: Any) -> int:
        count = do(self, statement, *values)
        if count and statement.startswith("DELETE"):
            come_to("deleting")
        elif count and statement.startswith("UPDATE") and "error = NULL WHERE id IN" in statement:
            come_to("claiming")
        return count

    async def watched_hand_over(*arguments: Any) -> Any:
        come_to("submitting", SENDING_S)
        return await hand_over(*arguments)

    Claims.turn = watched_turn  # type: ignore[method-assign]
    Claims.take_over = watched_take_over  # type: ignore[method-assign]
    Claims._execute = watched_do  # type: ignore[method-assign]
    relay_module.hand_over = watched_hand_over


def deletes_first() -> None:
    """Rows are gone before the cluster has their jobs."""
    claim = Claims._claim

    def claim_and_delete(self: Claims, batch: str, *rest: Any) -> Any:
        claimed = claim(self, batch, *rest)
        self._execute(f"DELETE FROM {TABLE} WHERE batch = {self._dialect.mark}", batch)
        return claimed

    Claims._claim = claim_and_delete  # type: ignore[method-assign]


def new_names() -> None:
    """Who takes over a batch submits it under a name of his own."""
    take_over = Claims.take_over

    def rename(self: Claims) -> Claim | None:
        claim = take_over(self)
        if claim is None:
            return None
        batch, mark = uuid4().hex, self._dialect.mark
        self._execute(f"UPDATE {TABLE} SET batch = {mark} WHERE batch = {mark}", batch, claim.batch)
        return claim._replace(batch=batch)

    Claims.take_over = rename  # type: ignore[method-assign]


MUTANTS: dict[str, Callable[[], None]] = {
    mutant.__name__: mutant for mutant in (deletes_first, new_names)
}

if __name__ == "__main__":
    claims_module.CLAIM_SECONDS = CLAIM_SECONDS
    relay_module.POLL_SECONDS = POLL_SECONDS
    if mutant := os.environ.get(MUTANT_VARIABLE):
        MUTANTS[mutant]()
    watch_steps()
    sys.exit(main())
