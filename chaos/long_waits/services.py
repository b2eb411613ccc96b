"""The outside systems that the tasks use: a bank, a carrier, and services that make a job wait."""

from chaos.long_waits import ledger
from chaos.long_waits.plan import Deposit, Order, Wait
from quorate import RetryLater, current

AMOUNT = 10
RETRY_LATER_S = 3


class Busy(Exception):
    """An error that is no outage, and that sets the backoff."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self.retry_after_seconds = seconds


def balance_of(account: str) -> int:
    writes = ledger.entries(account, "write")
    return writes[-1].amount if writes else 0


def read_balance(deposit: Deposit) -> int:
    balance = balance_of(deposit.account)
    ledger.add(deposit.account, "read", deposit.name, balance)
    return balance


def write_balance(deposit: Deposit, balance: int) -> None:
    """The bank ignores a repeated write, and does not check whether the balance is current."""
    if all(each.who != deposit.name for each in ledger.entries(deposit.account, "write")):
        ledger.add(deposit.account, "write", deposit.name, balance + AMOUNT)


def perform(order: Order, effect: str) -> Order:
    """A step that has read its key is finished before the undos run, even after a crash."""
    ledger.add(order.name, effect, current().step_key)
    return order


def refund(order: Order, by: str) -> None:
    if order.before_refund is not None:
        request(order.before_refund)
    ledger.add(order.name, "refund", by)


def refund_step(order: Order) -> None:
    refund(order, "step")


def recall_step(order: Order) -> None:
    ledger.add(order.name, "recall", "step")


def note_wait(wait: Wait) -> None:
    """Tells the workload which job waits."""
    if not ledger.entries(wait.name, "began"):
        ledger.add(wait.name, "began", current().job_id)


def is_first_try(wait: Wait) -> bool:
    ledger.add(wait.name, "try")
    return len(ledger.entries(wait.name, "try")) == 1


def request(wait: Wait) -> None:
    """Raises the error that causes this wait, until the wait is over."""
    if wait.kind == "backoff":
        if is_first_try(wait):
            raise Busy(wait.seconds)
    elif not ledger.entries(wait.name, "opened"):
        if wait.kind == "breaker":
            raise ConnectionError(f"{wait.name} is down")
        raise RetryLater(max(RETRY_LATER_S, wait.seconds / 4), f"{wait.name} has no stock")
