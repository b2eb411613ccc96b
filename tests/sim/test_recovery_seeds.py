"""Failovers of cells, with emptied disks and two recoveries: see `chaos/sim/splits/failover.py`."""

from typing import Any

import pytest

from chaos.sim.splits.failover import FailoverWorld
from chaos.sim.splits.world import run_seed
from cluster.machine.reducers.durable import step_and_wait_reducers
from cluster.machine.reducers.imports import decisions, receipts
from cluster.recovery import stored_items
from tests.nightly import first


@pytest.mark.in_ci
@pytest.mark.oracle
@pytest.mark.parametrize("seed", first(3, dict.fromkeys([3, 7, 9, *range(1, 1_001)])))
def test_all_acknowledged_work_is_accounted_for_once(seed: int) -> None:
    report = run_seed(seed, kind=FailoverWorld)
    replay = f"replay: python -m chaos.sim --world splits --failover --seed {seed}"
    assert not report.failures, replay
    assert report.acknowledged and report.outcome == "recovered"


def drop_message(state: Any, command: Any, item: Any, effects: Any) -> int:
    return int(item.origin.id)


# Each has the text of the failure, and the seed at which the search begins.
MUTANTS = {
    "no receipts": (receipts, "write_receipt", lambda *_, **__: None, "differs|not recovered", 2),
    "steps are dropped": (
        stored_items,
        "_with_known_events",
        lambda function, _: type(function)(function.job_id, tenant=function.tenant),
        "twice|ran again",
        2,
    ),
    "messages are dropped": (decisions, "_import_message", drop_message, "messages: sent", 9),
    "a function outlives its steps": (
        step_and_wait_reducers,
        "_may_be_ahead",
        lambda *_: False,
        "TimeoutError|messages: sent",
        5,
    ),
}


@pytest.mark.in_ci
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_recovery_is_noticed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, broken, texts, begin = MUTANTS[name]
    monkeypatch.setattr(owner, attribute, broken)
    failures = ("".join(run_seed(seed, kind=FailoverWorld).failures) for seed in range(begin, 40))
    assert any(text in found for found in failures for text in texts.split("|"))
