"""Checks that every job ended exactly once, with an outcome that its task allows."""

from collections.abc import Iterator

from chaos.live.judge.history import ENDED, Fault, History, Row

RULE = "ended once"
DOOMED = "doomed"  # the word in a payload whose task always fails


def judge(history: History) -> Iterator[Fault]:
    for name, row in history.rows():
        if complaint := _complaint(row):
            yield Fault(RULE, f"{name}: job {row['job_id']} {complaint}", row["job_id"])
    for job_id, events in history.timelines.items():
        ends = [event["event"] for event in events if event["event"] in (*ENDED, "dead_letter")]
        if len(ends) != len(set(ends)):
            yield Fault(RULE, f"job {job_id} ended more than once: {', '.join(ends)}", job_id)


def _complaint(row: Row) -> str:
    status, attempt, payload = row["status"], row["attempt"], row["payload"]
    if status not in ENDED:
        return f"has not ended: {status}, {row['reason']}"
    if status == "cancelled":
        return ""  # cancelled.py checks this case
    if DOOMED in str(payload).split():
        return "" if status == "failed" else f"should have failed, but is {status}"
    if status == "failed":
        return f"failed permanently: {row['error_type']}: {row['error_message']}"
    if row["output"] != f"by {attempt}":
        return f"ended in attempt {attempt} with another attempt's output {row['output']!r}"
    return ""
