"""The checks of the long waits' ledger notice each wrong outcome, and accept the right ones."""

from pathlib import Path

import pytest

from chaos.long_waits import ledger, services
from chaos.long_waits.checks import violations_of
from chaos.long_waits.plan import Deposit, Item, Load, Order, Wait


@pytest.fixture(autouse=True)
def empty_ledger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ledger.FOLDER_VARIABLE, str(tmp_path))


def broken_rules(status: str, *plan: Item) -> set[str]:
    return {each.rule for each in violations_of(plan, {item.name: status for item in plan})}


def kill_worker() -> None:
    ledger.add(ledger.WORKERS, "killing")
    ledger.add(ledger.WORKERS, "killed")


@pytest.mark.parametrize(
    ("guard", "is_killed", "rules"),
    [
        ("locks", False, {"lost update"}),
        ("locks", True, {"lost update"}),
        ("app.lock", False, {"lost update"}),
        ("app.lock", True, set()),
    ],
)
def test_only_a_crash_inside_a_lock_block_excuses_a_stale_write(
    guard: str, is_killed: bool, rules: set[str]
) -> None:
    first, second = (Deposit(name, 0, "async", "account", guard, True) for name in "ab")
    stale = services.read_balance(first)
    if is_killed:
        kill_worker()
    services.write_balance(second, services.read_balance(second))
    services.write_balance(first, stale)
    assert broken_rules("completed", first, second) == rules


def test_a_completed_deposit_must_have_written() -> None:
    deposit = Deposit("a", 0, "async", "account", "locks", True)
    assert broken_rules("completed", deposit) == {"lost update"}


@pytest.mark.parametrize(
    ("ending", "status", "effects", "rules"),
    [
        ("complete", "completed", "charge charge ship", set()),
        ("complete", "completed", "charge", {"money"}),
        ("complete", "completed", "charge ship refund", {"money"}),
        ("complete", "completed", "charge/1 charge/2 ship", {"money"}),
        ("complete", "failed", "charge refund", {"wrong status"}),
        ("fail", "failed", "charge ship recall refund", set()),
        ("fail", "failed", "charge ship refund", {"money"}),
        ("cancel", "cancelled", "", set()),
        ("cancel", "cancelled", "charge refund", set()),
        ("cancel", "cancelled", "charge", {"money"}),
        ("cancel", "cancelled", "refund", {"money"}),
        ("cancel", "cancelled", "charge refund/step refund/job", {"money"}),
        ("cancel", "cancelled", "charge refund charge", {"money"}),
        ("cancel", "cancelled", "charge ship recall refund", {"shipped after its end"}),
    ],
)
def test_the_effects_of_an_order(ending: str, status: str, effects: str, rules: set[str]) -> None:
    approval = Wait("approval", "question", 1)
    order = Order("order", 0, "async", "async", "calls", ending, 1, None, approval)
    for effect in effects.split():
        ledger.add(order.name, *effect.split("/"))
    assert broken_rules(status, order) == rules


@pytest.mark.parametrize(("is_killed", "rules"), [(False, {"lost rows"}), (True, set())])
def test_only_a_crash_excuses_missing_rows(is_killed: bool, rules: set[str]) -> None:
    load = Load("load", 0, "plain", rows=60)
    ledger.add(load.name, "begin")
    if is_killed:
        kill_worker()
    ledger.add(load.name, "begin")
    ledger.add(load.name, "commit", amount=22)
    assert broken_rules("completed", load) == rules
