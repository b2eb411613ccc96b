"""Judges the ledger after all jobs have ended."""

from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import NamedTuple

from chaos.long_waits import ledger
from chaos.long_waits.plan import Deposit, Item, Load, Order
from chaos.long_waits.services import AMOUNT


class Violation(NamedTuple):
    rule: str
    text: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.text}"


def violations_of(plan: Sequence[Item], statuses: Mapping[str, str]) -> Iterator[Violation]:
    """`statuses` has the final status of each item that has ended, by name."""
    deposits = {each.name: each for each in plan if isinstance(each, Deposit)}
    for account in sorted({each.account for each in deposits.values()}):
        yield from _lost_updates(account, deposits)
    for item in plan:
        if (status := statuses.get(item.name)) is None:
            continue
        if status not in _possible_statuses(item):
            yield Violation("wrong status", f"{status}: {item}")
        match item:
            case Deposit():
                yield from _missing_deposit(item, status)
            case Order():
                yield from _unbalanced_order(item, status)
            case Load():
                yield from _missing_rows(item)


def _possible_statuses(item: Item) -> set[str]:
    if isinstance(item, Deposit) and item.cancel_after_s is not None:
        return {"completed", "cancelled"}
    if not isinstance(item, Order) or item.ending == "complete":
        return {"completed"}
    ended = "cancelled" if item.ending.startswith("cancel") else "failed"
    return {ended} if item.ending == "fail" or item.must_not_ship else {ended, "completed"}


def _lost_updates(account: str, deposits: Mapping[str, Deposit]) -> Iterator[Violation]:
    """Each write must add to the balance that the write before it has left."""
    balance = 0
    read_at_s: dict[str, float] = {}
    for entry in ledger.entries(account):
        if entry.kind == "read":
            read_at_s[entry.who] = entry.at_s
            continue
        deposit = deposits[entry.who]
        # The lease of `app.lock` ends with its worker, and a replay keeps the saved balance.
        may_be_stale = (
            deposit.guard == "app.lock"
            and deposit.has_steps
            and ledger.was_worker_killed(read_at_s[entry.who], entry.at_s)
        )
        if entry.amount != balance + AMOUNT and not may_be_stale:
            text = f"a deposit of {AMOUNT} changed the balance from {balance} to {entry.amount}"
            yield Violation("lost update", f"{text}: {deposit}")
        balance = entry.amount


def _missing_deposit(deposit: Deposit, status: str) -> Iterator[Violation]:
    writers = [each.who for each in ledger.entries(deposit.account, "write")]
    if status == "completed" and deposit.name not in writers:
        yield Violation("lost update", f"it has completed without a write: {deposit}")


def _unbalanced_order(order: Order, status: str) -> Iterator[Violation]:
    """A completed order is charged and shipped. Any other order has each effect undone once.

    A repeated effect with the same key counts once, as it does for a payment provider."""
    entries = ledger.entries(order.name)
    kinds = [each.kind for each in entries]
    story = f"{status} after {kinds}: {order}"
    for effect, undo in (("charge", "refund"), ("ship", "recall")):
        done = len({each.who for each in entries if each.kind == effect})
        undone = len({each.who for each in entries if each.kind == undo})
        allowed = [(1, 0)] if status == "completed" else [(0, 0), (1, 1)]
        is_after_undo = undone and effect in kinds[kinds.index(undo) :]
        if (done, undone) not in allowed or is_after_undo:
            yield Violation("money", f"{effect} {done}, {undo} {undone}; {story}")
    if order.must_not_ship and "ship" in kinds:
        yield Violation("shipped after its end", story)


def _missing_rows(load: Load) -> Iterator[Violation]:
    """Only a crash may roll back rows that a checkpoint has passed."""
    rows = sum(each.amount for each in ledger.entries(load.name, "commit"))
    begins = ledger.entries(load.name, "begin")
    from_s = begins[0].at_s if begins else inf
    if rows != load.rows and not (begins and ledger.was_worker_killed(from_s, begins[-1].at_s)):
        yield Violation("lost rows", f"{rows} rows were committed: {load}")
