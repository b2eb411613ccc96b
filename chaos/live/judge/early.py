"""Checks that no job starts early, apart from clock jumps small enough for nodes to accept.

Times come from the monotonic clock that clients and workers share.
"""

from collections.abc import Iterator

from chaos.live.judge.history import Fault, History

RULE = "not early"
TOLERANCE_S = 0.05  # delays are rounded to milliseconds, and clocks are slewed


def judge(history: History) -> Iterator[Fault]:
    due_ms = {
        job_id: one.window.sent + one.delay_s * 1000
        for one in history.told.submissions
        for job_id in one.ids
        if one.delay_s and not one.existed
    }
    for run in history.told.runs:
        early_s = (due_ms.get(run.job_id, 0.0) - history.told.begun_ms(run)) / 1000
        if early_s > TOLERANCE_S + history.clocks_apart_s:
            yield Fault(RULE, f"job {run.job_id} began {early_s:.3f} s early", run.job_id)
