"""Checks that a job is cancelled only if a client asked for that."""

from collections.abc import Iterator

from chaos.live.judge.history import Fault, History

RULE = "cancelled"


def judge(history: History) -> Iterator[Fault]:
    wanted = {act.job_id for act in history.told.acts if act.kind == "cancel"}
    for name, row in history.rows():
        if row["status"] == "cancelled" and row["job_id"] not in wanted:
            text = f"{name}: job {row['job_id']} was cancelled without a request"
            yield Fault(RULE, text, row["job_id"])
