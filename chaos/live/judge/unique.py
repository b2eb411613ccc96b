"""Checks that at most one job per task and unique key is unfinished at a time."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from chaos.live.judge.history import Fault, History, Row

RULE = "unique"


def judge(history: History) -> Iterator[Fault]:
    by_key: dict[tuple[str, str], list[Row]] = defaultdict(list)
    jobs = history.jobs
    for row in jobs.values():
        if row["unique_key"]:
            by_key[row["name"], row["unique_key"]].append(row)
    for (_, key), rows in by_key.items():
        rows.sort(key=lambda row: int(row["job_id"]))
        for older, newer in pairwise(rows):
            # Both times are the cluster's own, in one format: they compare as text.
            if older["finished_at"] is None or newer["created_at"] < older["finished_at"]:
                ids = f"{older['job_id']} and {newer['job_id']}"
                text = f"jobs {ids} held the unique key {key} at the same time"
                yield Fault(RULE, text, newer["job_id"])
    for one in history.told.submissions:
        for job_id in one.ids if one.unique_key else ():
            found = jobs[job_id]["unique_key"] if job_id in jobs else one.unique_key
            if found != one.unique_key:
                text = f"{one.key} sent unique key {one.unique_key}, but job {job_id} has {found}"
                yield Fault(RULE, text, job_id)
