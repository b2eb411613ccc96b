"""The recorded Python calls of one job, which a test compares with those of the current code."""

import json
from pathlib import Path

from bench.cost.conductor import measure, total

FILE = Path(__file__).with_name("recorded_calls.json")
SCENARIOS = ("4", "4-options-key", "4-options-quotas")


def count_calls() -> dict[str, float]:
    return {
        f"{role}, scenario {scenario}": round(total(cost, "calls"), 1)
        for scenario, costs, _ in measure("calls", SCENARIOS)
        for role, cost in costs.items()
    }


def record() -> None:
    FILE.write_text(json.dumps(count_calls(), indent=2) + "\n", encoding="utf-8")


def recorded_calls() -> dict[str, float]:
    calls: dict[str, float] = json.loads(FILE.read_text(encoding="utf-8"))
    return calls
