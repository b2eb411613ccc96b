"""Tests that the outbox judge finds each kind of violation in altered evidence."""

from collections.abc import Callable
from typing import Any

import pytest

from chaos.live.outbox import plan
from chaos.live.outbox.judge import Evidence, differences, summary
from quorate.contrib.drill.worker_attempt_log import Run

SEED, WRITTEN_MS = 3, 1_800_000_000_000
AT = "2027-01-15T08:00:02+00:00"  # two seconds later


def honest() -> Evidence:
    """Returns the evidence of fifty orders without any violation."""
    found = Evidence(SEED, {}, set(), {}, [], [], [])
    for number in range(50):
        order = plan.order(SEED, number)
        committed = order.end == "commit"
        found.told[number] = "committed" if committed else "rolled back"
        if not committed:
            continue
        found.orders.add(number)
        for part in order.parts:
            if part.savepoint != "rolled back":
                found.parts[number, part.number] = WRITTEN_MS
                add_job(found, part)
    return found


def add_job(found: Evidence, part: plan.Part) -> None:
    job_id, options = str(len(found.jobs) + 1), part.options
    job: dict[str, Any] = {
        "job_id": job_id, "name": "ship", "status": "completed", "scheduled_at": AT,
        "payload": {"order": part.order, "part": part.number, "remark": part.note},
        "timeout_seconds": options["timeout"], "unique_key": options.get("key"),
        "keys": options.get("keys"),
        **{name: options[name] for name in ("priority", "max_retries", "tags", "queue")},
    }  # fmt: skip
    found.jobs.append(job)
    note = plan.NOTES.index(part.note)
    found.runs.append(Run(job_id, 1, "w", 0.0, 1.0, f"{part.mark} {note}"))


def a_part(found: Evidence) -> plan.Part:
    order, number = max(found.parts)
    return plan.order(SEED, order).parts[number]


def lose_job(found: Evidence) -> None:
    found.jobs.pop()


def lose_run(found: Evidence) -> None:
    found.runs.pop()


def double(found: Evidence) -> None:
    add_job(found, a_part(found))


def undo_order(found: Evidence) -> None:
    number = max(found.orders)
    found.orders.remove(number)
    found.told[number] = "failed"
    found.parts = {key: ms for key, ms in found.parts.items() if key[0] != number}


def change_option(found: Evidence) -> None:
    found.jobs[0]["priority"] = 11


def hurry(found: Evidence) -> None:
    """Makes a job due before its delay is over."""
    key = next(
        key for key in found.parts if "delay" in plan.order(SEED, key[0]).parts[key[1]].options
    )
    found.parts[key] += 60_000


def leave_row(found: Evidence) -> None:
    found.left.append((1, "a job"))


def test_without_faults_there_is_no_difference() -> None:
    found = honest()
    assert len(found.parts) > 30
    assert list(differences(found)) == []
    assert summary(found)[1] == 0


@pytest.mark.parametrize(
    ("doctor", "rules"),
    [
        (lose_job, {"committed without a job"}),
        (lose_run, {"never ran"}),
        (double, {"a job twice", "ran as two jobs"}),
        (undo_order, {"a job without a committed order", "ran without a committed order"}),
        (change_option, {"an option was changed"}),
        (hurry, {"an option was changed"}),
        (leave_row, {"left in the outbox"}),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_each_difference_is_found(doctor: Callable[[Evidence], None], rules: set[str]) -> None:
    found = honest()
    doctor(found)
    assert {rule for rule, _ in differences(found)} == rules
    assert summary(found)[1] > 0
