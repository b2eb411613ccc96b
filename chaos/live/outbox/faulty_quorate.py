"""The `quorate` command, patched so that its relays die or pause at a chosen step.

Each file in the folder that ORDERS_VARIABLE names is a fault order. For example, a file `claimed`
with the text `kill` kills the first relay that reaches that step, and `stop` sends it SIGSTOP. The
relay removes the file and records the hit. MUTANT_VARIABLE plants a bug that the judge must find.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import quorate.contrib.outbox.relay as relay_module
import quorate.contrib.outbox.row_claims as claims_module
from quorate.cli import main
from quorate.contrib.outbox.row_claims import ClaimedBatch, RowClaimer
from quorate.contrib.outbox.table import TABLE

ORDERS_VARIABLE = "QUORATE_OUTBOX_ORDERS"
MUTANT_VARIABLE = "QUORATE_OUTBOX_MUTANT"
HITS = "hits"
# A relay's steps, in order. `claiming` and `deleting` come just before the respective commit.
STEPS = ("claiming", "claimed", "submitting", "submitted", "deleting", "deleted", "taken over")
SENDING_S = 0.002  # a request is probably still in flight after this time
CLAIM_SECONDS, POLL_SECONDS = 3, 0.5  # short, so that a run has many takeovers


def come_to(step: str, after_s: float = 0.0) -> None:
    """Kills or stops this process if there is an order for this step."""
    folder = Path(os.environ[ORDERS_VARIABLE])
    order = folder / step
    try:
        what = order.read_text()
        order.unlink()  # succeeds in only one relay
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
    turn, take_over, do = RowClaimer.turn, RowClaimer.take_over, RowClaimer._execute
    hand_over = relay_module.hand_over

    def watched_turn(self: RowClaimer, outcome: Any, *rest: Any) -> ClaimedBatch | None:
        if outcome is not None:
            come_to("submitted")
        claim = turn(self, outcome, *rest)
        if outcome is not None:
            come_to("deleted")
        if claim is not None:
            come_to("claimed")
        return claim

    def watched_take_over(self: RowClaimer) -> ClaimedBatch | None:
        claim = take_over(self)
        if claim is not None:
            come_to("taken over")
        return claim

    def watched_do(self: RowClaimer, statement: str, *values: Any) -> int:
        count = do(self, statement, *values)
        if count and statement.startswith("DELETE"):
            come_to("deleting")
        elif count and statement.startswith("UPDATE") and "error = NULL WHERE id IN" in statement:
            come_to("claiming")
        return count

    async def watched_hand_over(*arguments: Any) -> Any:
        come_to("submitting", SENDING_S)
        return await hand_over(*arguments)

    RowClaimer.turn = watched_turn  # type: ignore[method-assign]
    RowClaimer.take_over = watched_take_over  # type: ignore[method-assign]
    RowClaimer._execute = watched_do  # type: ignore[method-assign]
    relay_module.hand_over = watched_hand_over


def deletes_first() -> None:
    """Mutant: rows are deleted before the cluster has their jobs."""
    claim = RowClaimer._claim

    def claim_and_delete(self: RowClaimer, batch: str, *rest: Any) -> Any:
        claimed = claim(self, batch, *rest)
        self._execute(f"DELETE FROM {TABLE} WHERE batch = {self._dialect.mark}", batch)
        return claimed

    RowClaimer._claim = claim_and_delete  # type: ignore[method-assign]


def new_names() -> None:
    """Mutant: a relay that takes over a batch submits it under a new batch id."""
    take_over = RowClaimer.take_over

    def rename(self: RowClaimer) -> ClaimedBatch | None:
        claim = take_over(self)
        if claim is None:
            return None
        batch, mark = uuid4().hex, self._dialect.mark
        self._execute(f"UPDATE {TABLE} SET batch = {mark} WHERE batch = {mark}", batch, claim.batch)
        return claim._replace(batch=batch)

    RowClaimer.take_over = rename  # type: ignore[method-assign]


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
