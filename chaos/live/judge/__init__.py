"""Checks the history of a run. Each rule must detect the violation that tests plant for it.

`guarantees.py` has the rules that every harness checks. The other rules, one per file, need the
complete history of a run.
"""

from dataclasses import replace

from chaos.live.clients.request_log import WHOLE
from chaos.live.judge import (
    attempts,
    cancelled,
    early,
    ended,
    fenced,
    limits,
    occurrences,
    order,
    overlap,
    replicas,
    unique,
)
from chaos.live.judge.guarantees import Life, Scene, broken
from chaos.live.judge.history import Fault, History
from chaos.live.judge.observed_state import of_rows

RULES = (
    ended, attempts, fenced, cancelled, unique, early, order, limits,
    occurrences, overlap, replicas,
)  # fmt: skip


def judge(history: History) -> list[Fault]:
    """Returns all violations in the history."""
    faults = []
    for name, rows in history.nodes.items():
        life, is_partial = Life(history.told, WHOLE), name in history.replaced
        for fault in broken(Scene([life], of_rows(rows.values()), is_partial)):
            faults.append(replace(fault, text=f"{name}: {fault.text}"))
    return faults + [fault for rule in RULES for fault in rule.judge(history)]
